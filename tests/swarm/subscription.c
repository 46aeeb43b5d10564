#include "swarm/subscription.h"

#include <inttypes.h>

#include "swarm/knobs.h"
#include "wire/reader.h"
#include "wire/view.h"

#define RULE "subscriptions: in order and without unreported loss"

static struct bytes as_string(struct bytes value)
{
    struct reader r = reader_of(value);
    return read_str_or_bin(&r, SIZE_MAX);
}

/* Returns the number of the change in a log entry, or 0 if there is none. */
static uint64_t change_number(const struct swarm_subscription *s, raft_index index)
{
    const uint64_t *number = pair_map_get(&s->numbers, (struct pair_key){.a = index});
    return number != NULL ? *number : 0;
}

/* A batch may repeat earlier changes, but it must be consecutive and must not skip any. */
static void check_receipt(struct swarm_subscription *s, uint32_t host, struct bytes receipt)
{
    struct safety *safety = cluster_safety(s->cluster);
    struct reader r = reader_of(receipt);
    uint64_t position = s->delivered;
    for (uint32_t i = 0, count = read_array(&r); i < count; i++) {
        read_array_of(&r, 2);
        raft_index index = read_u64(&r);
        bool is_gap = reader_peek(&r) == WIRE_UINT;
        struct bytes detail = read_raw(&r);
        position += is_gap ? view_as_u64(detail) : 1;
        s->gaps += is_gap;
        uint64_t number = change_number(s, index);
        position = i == 0 && number < position ? number : position;
        if (number == 0 || number != position) {
            safety_fail(safety, host, RULE,
                        "entry %" PRIu64 " was delivered as change %" PRIu64
                        ", but it is change %" PRIu64,
                        index, position, number);
        } else if (is_gap ? !s->may_drop
                          : safety_command_index(safety, as_string(detail)) != index) {
            safety_fail(safety, host, RULE, "the value of entry %" PRIu64 " was not delivered",
                        index);
        }
    }
    s->delivered = position > s->delivered ? position : s->delivered;
}

static void check_acknowledgment(struct swarm_subscription *s, uint32_t host, uint64_t sequence)
{
    if (sequence > s->delivered) {
        safety_fail(cluster_safety(s->cluster), host, RULE,
                    "change %" PRIu64 " was acknowledged, but only %" PRIu64 " were delivered",
                    sequence, s->delivered);
    }
    s->acknowledged = sequence > s->acknowledged ? sequence : s->acknowledged;
}

void swarm_subscription_on_applied(struct swarm_subscription *s, uint32_t host, struct raft_pos pos,
                                   const struct entry *entry, enum err outcome, bool duplicate)
{
    if (pos.index <= s->applied) {
        return;
    }
    s->applied = pos.index;
    if (entry->kind != ENTRY_COMMAND || outcome != ERR_OK || duplicate ||
        !bytes_is(entry->machine, "kv")) {
        return;
    }
    struct entry_origin origin;
    struct bytes payload = entry_command(entry->payload, &origin);
    struct bytes command = as_string(view_at(payload, 0)), args = view_at(payload, 1);
    struct bytes key = as_string(view_get(args, "key"));
    if (bytes_is(command, "subscribe")) {
        s->exists = true;
        s->may_drop = bytes_is(as_string(view_get(args, "on_full")), "drop");
    } else if (bytes_is(command, "acknowledge")) {
        check_acknowledgment(s, host, view_u64(args, "sequence"));
    } else if (bytes_is(key, "delivered")) {
        check_receipt(s, host, view_get(args, "value"));
    } else if (s->exists && key.size > 0 && key.data[0] == 'r') {
        pair_map_put(&s->numbers, (struct pair_key){.a = pos.index}, ++s->written);
    }
}

void swarm_subscription_finish(const struct swarm_subscription *s, uint64_t *knobs)
{
    knobs[SWARM_CHANGES_DELIVERED] = s->delivered;
    knobs[SWARM_SUBSCRIPTION_GAPS] = s->gaps;
    if (!s->exists || !cluster_has_converged(s->cluster)) {
        return;
    }
    uint32_t leader = cluster_leader(s->cluster);
    struct buffer status = {0};
    node_status(sim_process_node(cluster_host(s->cluster, leader)), &status);
    uint64_t lag = view_u64(view_at(view_get(buffer_bytes(&status), "subscriptions"), 0), "lag");
    if (lag != s->written - s->acknowledged) {
        safety_fail(cluster_safety(s->cluster), leader, RULE,
                    "the backlog has %" PRIu64 " changes instead of %" PRIu64, lag,
                    s->written - s->acknowledged);
    }
    buffer_close(&status);
}

void swarm_subscription_close(struct swarm_subscription *s)
{
    pair_map_close(&s->numbers);
}
