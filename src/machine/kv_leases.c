/* The fast path for keep_leases() in kv.sm.lua; see kv.h. */
#include "base/assert.h"
#include "base/hex.h"
#include "machine/internal.h"
#include "machine/kv.h"
#include "machine/st_inline.h"
#include "machine/st_path.h"
#include "state/state.h"
#include "wire/view.h"
#include "wire/writer.h"

enum { RENEWALS_MAX = 32 }; /* so few that Lua cannot reach its instruction limit */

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

/* Parses {ids}. Returns the number of IDs, or 0 for any other arguments. */
static uint32_t read_ids(struct bytes args, int64_t out[RENEWALS_MAX])
{
    struct reader r = reader_of(args);
    if (read_map(&r) != 1 || !bytes_is(read_str(&r, SIZE_MAX), "ids")) {
        return 0;
    }
    const uint32_t count = read_array(&r);
    if (count > RENEWALS_MAX) {
        return 0;
    }
    for (uint32_t i = 0; i < count; i++) {
        out[i] = read_i64(&r);
    }
    return reader_end(&r) == ERR_OK ? count : 0;
}

static struct value_key make_key(struct bytes text)
{
    return (struct value_key){.kind = VALUE_KEY_STRING, .string = text};
}

/* Returns true if the proposer owns the lease. The account must match as well as the name, so that
 * a user does not own the leases of a removed user with the same name. path is scratch space. */
static bool is_owner(const struct machine_kv_call *call, struct bytes lease, struct buffer *path)
{
    struct reader owner = reader_of(view_get(lease, "owner"));
    struct bytes account;
    return bytes_equal(read_str_or_bin(&owner, SIZE_MAX), call->user) &&
           state_get(call->state, build_path("accounts", make_key(call->user), path), &account) &&
           bytes_equal(view_get(account, "id"), view_get(lease, "account"));
}

/* Returns true if the lease is live and the proposer may renew it. The deadline of a missing lease
 * reads as 0. */
static bool can_extend(struct machine_kv *kv, const struct machine_kv_call *call, int64_t id)
{
    const struct bytes lease = find_lease(call->state, id, &kv->lease_path);
    return view_u64(lease, "deadline") > (uint64_t)call->cluster_time_ms &&
           (call->user.size == 0 || is_owner(call, lease, &kv->lease_path));
}

/* Builds the state key of a lease's entry in st.deadlines, like deadline_key() in kv.sm.lua. */
static struct bytes build_deadline_path(uint64_t deadline_ms, int64_t id, struct buffer *path)
{
    char text[2 * HEX_U64_DIGITS];
    hex_format_u64(deadline_ms, text);
    hex_format_u64((uint64_t)id, text + HEX_U64_DIGITS);
    return build_path("deadlines", make_key(bytes_of(text, sizeof text)), path);
}

static void store(struct state *state, struct bytes path, const struct buffer *value)
{
    const enum err e = state_set(state, path, buffer_bytes(value));
    ASSERT(e == ERR_OK); /* The key and the value are small. */
}

/* Sets the deadline of a lease to one TTL from now, both in its record and in st.deadlines. Returns
 * the TTL. */
static uint64_t extend_lease(struct machine_kv *kv, const struct machine_kv_call *call, int64_t id)
{
    struct buffer *path = &kv->lease_path, *number = &kv->lease_number;
    const struct bytes lease = find_lease(call->state, id, path);
    const uint64_t ttl_ms = view_u64(lease, "ttl_ms");
    const uint64_t old_ms = view_u64(lease, "deadline");
    const uint64_t new_ms = (uint64_t)call->cluster_time_ms + ttl_ms;
    const struct value_key field = make_key(bytes_of_string("deadline"));
    buffer_clear(number);
    write_u64(number, new_ms);
    buffer_clear(&kv->record);
    st_inline_put(lease, &field, buffer_bytes(number), &kv->record);
    store(call->state, buffer_bytes(path), &kv->record);

    state_delete(call->state, build_deadline_path(old_ms, id, path));
    buffer_clear(number);
    write_i64(number, id);
    store(call->state, build_deadline_path(new_ms, id, path), number);
    return ttl_ms;
}

bool machine_kv_keep_leases(struct machine_kv *kv, const struct machine_kv_call *call,
                            struct buffer *result)
{
    int64_t ids[RENEWALS_MAX];
    const uint32_t count = read_ids(call->args, ids);
    if (count == 0 || call->version < MACHINE_KV_OPTIONAL_TTLS_VERSION) {
        return false;
    }
    /* There is no transaction to roll back, so all checks precede the first change. */
    for (uint32_t i = 0; i < count; i++) {
        if (!can_extend(kv, call, ids[i])) {
            return false;
        }
    }
    write_map(result, 3);
    write_u64_field(result, "index", call->index);
    write_text(result, "missing");
    write_array(result, 0);
    write_text(result, "ttls_ms");
    write_array(result, count);
    for (uint32_t i = 0; i < count; i++) {
        write_u64(result, extend_lease(kv, call, ids[i]));
    }
    return true;
}
