/* The part of kv.h that concerns leases. */
#include "machine/internal.h"
#include "machine/kv.h"
#include "machine/st_path.h"
#include "state/state.h"
#include "wire/view.h"

/* Replaces path with the state key of st[table][key]. */
static struct bytes build_path(const char *table, struct value_key key, struct buffer *path)
{
    buffer_clear(path);
    machine_data_prefix(path, "kv");
    machine_kv_add_key(bytes_of_string(table), path);
    st_path_add(path, &key);
    return buffer_bytes(path);
}

/* Returns the record of a lease, which is empty if there is none. Leaves its state key in path. */
static struct bytes find_lease(const struct state *state, int64_t id, struct buffer *path)
{
    const struct value_key key = {.kind = VALUE_KEY_INTEGER, .integer = id};
    struct bytes lease;
    return state_get(state, build_path("leases", key, path), &lease) ? lease : (struct bytes){0};
}

uint64_t machine_kv_lease_ttl_ms(const struct state *state, int64_t id)
{
    struct buffer path = {0};
    const uint64_t ttl_ms = view_u64(find_lease(state, id, &path), "ttl_ms");
    buffer_close(&path);
    return ttl_ms;
}
