#include "node/health/margins.h"

#include <inttypes.h>

#include "node/node_internal.h"
#include "wire/problem.h"

enum { STOP_NOTICE_US = 20000 }; /* Leader-only work is stopped this long before the lease ends. */

/* Returns how long the acknowledgment of a heartbeat may take before leader-only work stops. */
static uint64_t compute_margin_us(const struct raft_options *o)
{
    uint64_t lease_us = raft_effective_lease_us(o), used_us = o->heartbeat_us + STOP_NOTICE_US;
    return lease_us > used_us ? lease_us - used_us : 0;
}

/* Uses the transport's ping times if possible, because every node measures them and they do not
 * include disk latency. */
static uint64_t get_round_trip_us(struct node *n, const struct raft_peer_status *peer)
{
    uint64_t ping_us = transport_round_trip_us(n->ports.transport, peer->id);
    return ping_us == 0 && node_is_leader(n) ? peer->round_trip_us : ping_us;
}

static void check_round_trips(struct node *n, uint64_t margin_us, struct problems *out)
{
    for (uint32_t i = 0; i < raft_peers_count(n->raft); i++) {
        const struct raft_peer_status peer = raft_peer_status(n->raft, i);
        const struct peer_link *link = peers_find(n, peer.id);
        uint64_t round_trip_us = get_round_trip_us(n, &peer);
        if (peer.voter && link != NULL && link->up && round_trip_us > margin_us / 2) {
            const char *name = members_name(n, peer.id);
            problems_add(out, PROBLEM_SLOW_NETWORK, name,
                         "a round trip to %s takes %" PRIu64
                         " ms, and election_ms leaves a margin of %" PRIu64 " ms",
                         name, round_trip_us / 1000, margin_us / 1000);
        }
    }
}

void margins_check_health(struct node *n, struct problems *out)
{
    uint64_t margin_us = compute_margin_us(&n->options.raft);
    check_round_trips(n, margin_us, out);
    uint64_t write_us = disk_stall_write_time_us(n);
    if (write_us > margin_us / 2) {
        problems_add(out, PROBLEM_SLOW_DISK, "",
                     "a disk sync takes %" PRIu64 " ms, and election_ms leaves a margin of %" PRIu64
                     " ms",
                     write_us / 1000, margin_us / 1000);
    }
}
