/* Compares the local clock with the clocks that the peers report (links.c).
 *
 * Clocks are compared by their origins: the wall-clock time minus the local monotonic time. See
 * base/majority_clock.h, which also defines a dispute. */
#include <math.h>
#include <stdlib.h>

#include "node/node_internal.h"

/* Scripts check the clock once a second, so their work is delayed by at most 30 s. */
enum { DISPUTE_US_MAX = 29000000 };

static int compare_origins(const void *left, const void *right)
{
    const int64_t *a = left, *b = right;
    return (*a > *b) - (*a < *b);
}

/* Returns the range of the sorted origins that belong to a majority of the voters. Several
 * overlapping majorities may agree. The result covers all of them. */
static struct majority_clock find_majority(struct node *n, const int64_t *origins_ms, size_t count)
{
    struct majority_clock majority = {0};
    const uint32_t voters = membership_count_voters(members_current(n));
    /* Each window [first, last] has the size of the smallest majority. */
    for (size_t first = 0, last = voters / 2; last < count; first++, last++) {
        if (origins_ms[last] - origins_ms[first] > MAJORITY_CLOCK_TOLERANCE_MS) {
            continue;
        }
        if (!majority.is_known) {
            majority.is_known = true;
            majority.earliest_ms = origins_ms[first];
        }
        majority.latest_ms = origins_ms[last];
    }
    return majority;
}

/* Returns the median of the sorted origins, which include the local one. If two are in the middle,
 * the leader's clock decides between them. */
static int64_t find_median_origin_ms(struct node *n, const int64_t *origins_ms, size_t count,
                                     int64_t own_ms)
{
    const struct peer_link *leader = peers_find(n, raft_leader(n->raft));
    const int64_t leader_ms =
        leader != NULL && leader->health.has_report ? leader->health.clock_origin_ms : own_ms;
    const int64_t lower_ms = origins_ms[(count - 1) / 2], upper_ms = origins_ms[count / 2];
    return leader_ms <= lower_ms ? lower_ms : upper_ms;
}

/* After a power cut, a node can be elected before enough voters have returned to tell whose clock
 * is wrong. A dispute, once begun, ends only when a majority agrees or its time is up. */
static void update_dispute(struct node *n, bool is_contradicted, bool has_majority)
{
    struct clock_dispute *dispute = &n->health.clock_dispute;
    const uint64_t now_us = node_now(n);
    if (!node_is_leader(n) || now_us >= n->health.dispute_limit_us) {
        return;
    }
    if (node_is_clock_disputed(n) && has_majority) {
        dispute->until_us = now_us;
    } else if (!node_is_clock_disputed(n) && is_contradicted && !has_majority) {
        if (dispute->until_us == 0) { /* This is the first dispute of the term. */
            dispute->from_us = now_us;
        }
        dispute->until_us = n->health.dispute_limit_us;
    } else {
        return;
    }
    n->view_stale = true;
    node_request_round(n);
}

void health_round(struct node *n)
{
    if (!node_is_leader(n) || n->health.led_term == raft_current_term(n->raft)) {
        return;
    }
    n->health.led_term = raft_current_term(n->raft);
    n->health.clock_dispute = (struct clock_dispute){0};
    n->health.dispute_limit_us = node_now(n) + DISPUTE_US_MAX;
    health_compare_clocks(n);
}

/* The last report of an unreachable voter still counts, so that a wrong clock does not become
 * acceptable when another node fails. */
void health_compare_clocks(struct node *n)
{
    int64_t origins_ms[RAFT_MEMBERS_MAX + 1]; /* the other voters, and later this node */
    size_t count = 0, connected = 0, contradicting = 0;
    const int64_t own_ms = node_wall_ms(n) - (int64_t)(node_now(n) / 1000);
    const struct membership *members = members_current(n);
    for (uint32_t i = 0; i < members->count; i++) {
        const struct peer_link *link = peers_find(n, members->at[i].id);
        if (!members->at[i].voter || link == NULL || !link->health.has_report) {
            continue;
        }
        const int64_t origin_ms = link->health.clock_origin_ms;
        origins_ms[count++] = origin_ms;
        if (!silence_has_failed(n, link)) {
            connected++;
            if (llabs(origin_ms - own_ms) > MAJORITY_CLOCK_TOLERANCE_MS) {
                contradicting++;
            }
        }
    }
    /* The local clock is judged against this majority, so it must not be a part of it. */
    qsort(origins_ms, count, sizeof origins_ms[0], compare_origins);
    struct majority_clock majority = find_majority(n, origins_ms, count);

    /* The median and the end of a dispute do take the local clock into account. */
    origins_ms[count++] = own_ms;
    qsort(origins_ms, count, sizeof origins_ms[0], compare_origins);
    if (count > 1) {
        majority.has_median = true;
        majority.median_ms = find_median_origin_ms(n, origins_ms, count, own_ms);
    }
    n->health.majority_clock = majority;
    n->health.earliest_origin_ms = origins_ms[0];
    const bool is_contradicted = connected > 0 && contradicting == connected;
    const bool has_majority = find_majority(n, origins_ms, count).is_known;
    update_dispute(n, is_contradicted, has_majority);
}

void health_check_clock(struct node *n, struct problems *out)
{
    if (node_is_clock_disputed(n)) {
        problems_add(out, PROBLEM_LEADER_CLOCK_DISPUTED, "",
                     "scheduled work is delayed: the connected voters contradict the leader's "
                     "clock, and no majority agrees on the time");
    }
    unsigned peers = 0, skewed = 0;
    double offset_ms = 0;
    for (uint32_t i = 0; i < n->peers.links_count; i++) {
        const struct peer_link *link = n->peers.links[i];
        if (!link->health.has_report || silence_has_failed(n, link)) {
            continue;
        }
        peers++;
        if (fabs(link->health.clock_offset_ms) > (double)HEALTH_CLOCK_SKEW_MS_MAX) {
            skewed++;
            offset_ms = link->health.clock_offset_ms;
        }
    }
    if (skewed > peers / 2) { /* If most peers differ, the local clock is the likely culprit. */
        problems_add(out, PROBLEM_CLOCK_SKEW, "", "clock is %.0f s %s the other nodes",
                     fabs(offset_ms) / 1000, offset_ms < 0 ? "ahead of" : "behind");
    }
}
