#include "swarm/expiry.h"

#include <inttypes.h>
#include <stdio.h>

#include "machine/kv.h"
#include "node/node_internal.h"
#include "wire/reader.h"
#include "wire/view.h"

#define RULE "keys expire at their deadline"

enum { NAME_BYTES = 16 };

static struct bytes as_string(struct bytes value)
{
    struct reader r = reader_of(value);
    return read_str_or_bin(&r, SIZE_MAX);
}

static struct bytes format_name(unsigned i, char out[NAME_BYTES])
{
    snprintf(out, NAME_BYTES, "ttl/%u", i + 1);
    return bytes_of_string(out);
}

static bool is_stored(const struct node *n, struct bytes name)
{
    struct buffer path = {0};
    struct bytes record;
    machine_kv_prefix(&path);
    machine_kv_add_key(name, &path);
    const bool exists = state_get(n->state, buffer_bytes(&path), &record);
    buffer_close(&path);
    return exists;
}

/* Applies a successful "set", "add" or "delete" of a key to its model. */
static void apply_write(struct swarm_expiring_key *key, struct bytes command, struct bytes args,
                        int64_t now_ms)
{
    const uint64_t ttl_ms = view_u64(args, "ttl_ms");
    const bool expires = key->exists && key->deadline_ms != INT64_MAX;
    const bool keeps_deadline = bytes_is(command, "add") ? expires : view_bool(args, "keep_lease");
    key->exists = !bytes_is(command, "delete");
    if (!keeps_deadline) {
        key->deadline_ms = ttl_ms != 0 ? now_ms + (int64_t)ttl_ms : INT64_MAX;
    }
}

void swarm_expiry_on_applied(struct swarm_expiry *e, uint32_t host, struct raft_pos pos,
                             const struct entry *entry, enum err outcome, bool duplicate)
{
    if (pos.index <= e->applied) {
        return;
    }
    e->applied = pos.index;
    if (entry->kind != ENTRY_COMMAND || outcome != ERR_OK || duplicate ||
        !bytes_is(entry->machine, "kv")) {
        return;
    }
    const struct node *n = sim_process_node(cluster_host(e->cluster, host));
    const int64_t now_ms = n->apply.cluster_time_ms;
    struct entry_origin origin;
    const struct bytes payload = entry_command(entry->payload, &origin);
    const struct bytes command = as_string(view_at(payload, 0)), args = view_at(payload, 1);
    for (unsigned i = 0; i < SWARM_EXPIRY_KEYS; i++) {
        struct swarm_expiring_key *key = &e->keys[i];
        char text[NAME_BYTES];
        const struct bytes name = format_name(i, text);
        if (bytes_equal(as_string(view_get(args, "key")), name)) {
            apply_write(key, command, args, now_ms);
        } else if (bytes_is(command, "wake") && key->exists && key->deadline_ms <= now_ms) {
            key->exists = false;
            e->expired++;
        }
        if (is_stored(n, name) != key->exists) {
            safety_fail(cluster_safety(e->cluster), host, RULE,
                        "%s %s at %" PRId64 " ms, and its deadline is %" PRId64 " ms", text,
                        key->exists ? "is missing" : "still exists", now_ms, key->deadline_ms);
        }
    }
}

int64_t swarm_expiry_next_deadline_ms(const struct swarm_expiry *e)
{
    int64_t earliest_ms = INT64_MAX;
    for (unsigned i = 0; i < SWARM_EXPIRY_KEYS; i++) {
        if (e->keys[i].exists && e->keys[i].deadline_ms < earliest_ms) {
            earliest_ms = e->keys[i].deadline_ms;
        }
    }
    return earliest_ms;
}
