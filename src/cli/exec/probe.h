/* Health check of one node, for the proxy of `moonkeeper run`. It requests /readyz on a dedicated
 * connection, because a hung process still accepts TCP connections. */
#ifndef MK_CLI_EXEC_PROBE_H
#define MK_CLI_EXEC_PROBE_H

#include "base/bytes.h"
#include "cli/exec/upstream.h"

struct probe {
    struct upstream upstream;
    uint64_t next_us;             /* next probe time */
    uint64_t unanswered_since_us; /* time of the oldest unanswered probe, or 0 */
    uint64_t unready_since_us;    /* time since which the node has reported 503, or 0 */
    bool is_sent;                 /* a probe is pending on this connection */
};

/* In order of preference. */
enum node_health { NODE_READY, NODE_UNREADY, NODE_HUNG };

/* Advances the health check of a node: connects if necessary, reads a reply, and sends a probe if
 * one is due. A probe counts as unanswered from the time at which it is due, so a node that cannot
 * be reached becomes hung too. */
void probe_step(struct probe *probe, struct tls *tls, uint64_t now_us, bool has_events);
enum node_health probe_health(const struct probe *probe, uint64_t now_us);
/* Detects the 503 response of a partitioned or starting node. */
bool is_unavailable_response(struct bytes data);

#endif
