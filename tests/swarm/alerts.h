/* Checks in the operations mode that the last messages of bundled:notify are true.
 *
 * The receiver keeps the last message about each problem and about each node's quorum. It counts the
 * events within summaries, and ignores those of a deposed leader. Like the cluster, it has outages,
 * and an isolated host may be unable to reach it. */
#ifndef MK_SWARM_ALERTS_H
#define MK_SWARM_ALERTS_H

#include "sim/cluster.h"
#include "wire/problem.h"

/* The entry of notify in the list of apps. */
#define ALERTS_APP                                                                               \
    "{ name = 'notify', script = 'bundled:notify', config = { url = 'http://alerts.example/',\n" \
    "  timeout_ms = 1000, retry_ms = 250, retry_max_ms = 2000, resolve_ms = 2000,\n"             \
    "  rate_limit = 4, window_ms = 4000 } }"

/* With those settings, a message that is on its way arrives within this time. */
enum { ALERTS_DELAY_US = 8000000 };
enum { ALERTS_MAX = 256, ALERT_SUBJECT_MAX = 128 };

/* The last message about a problem. */
struct alert {
    enum problem_code code;
    char subject[ALERT_SUBJECT_MAX];
    uint32_t host; /* named in the message */
    bool is_resolved;
};

struct alerts {
    struct cluster *cluster;
    struct rng rng;
    bool shares_network; /* an isolated host cannot reach the receiver */
    bool is_faulty;      /* the receiver has outages and failures; set by the owner */
    bool is_down;
    uint64_t requests_read;
    int64_t token; /* highest fencing token so far */
    bool has_lost_quorum[SIM_NET_HOSTS_MAX];
    struct alert last[ALERTS_MAX];
    uint32_t count;
    uint64_t messages; /* events that were received, for the statistics */
};

void alerts_init(struct alerts *a, struct cluster *c, uint64_t seed);
/* Updates the faults of the receiver. Call it ten times per second. */
void alerts_poll(struct alerts *a);
/* Returns true if the cluster has a leader, and the last messages agree with the status of the nodes.
 * Otherwise describes one exception in out. */
bool alerts_are_true(struct alerts *a, struct buffer *out);

#endif
