/* Invariants that hold for the pending proposals and reads between two events of a node.
 *
 * A *call* is a struct pending. It is in exactly one of these places:
 *
 *   waiting    in the list of its send window
 *   queued     in proposals.queued
 *   sent       in proposals.sent
 *   duplicate  chained to a queued or sent call that has the same idempotency key
 *
 * A read is in a batch, which is in one of the queues of struct reads or in a lane. */
#include <string.h>

#include "base/assert.h"
#include "base/min.h"
#include "node/node_internal.h"
#include "node/requests/read_queues.h"

/* Returns true if this node's subsystems have been notified of the core's term and leader. */
static bool is_leader_current(const struct node *n)
{
    return n->leader == raft_leader(n->raft) && n->leader_term == raft_current_term(n->raft);
}

/* ---- Proposals ------------------------------------------------------------------------------- */

/* Sums over the calls in all four places. */
struct call_totals {
    uint32_t calls, renewals, bare, unforwarded, waiting, admitted;
    uint64_t bytes, instructions, claimed_bytes, claimed_renewals, admitted_weight, admitted_bytes;
};

static void add_call(const struct pending *x, struct call_totals *sum)
{
    sum->calls++;
    sum->bare += x->arrival != 0;
    sum->unforwarded += x->leader_term != 0;
    sum->bytes += x->counted_bytes;
    sum->instructions += x->instructions;
    if (x->is_renewal) {
        sum->renewals++;
        sum->claimed_renewals += x->bytes_claim.amount;
    } else {
        sum->claimed_bytes += x->bytes_claim.amount;
    }
    if (x->slot.is_waiting) {
        sum->waiting++;
    } else if (x->slot.window != NULL) {
        sum->admitted++;
        sum->admitted_weight += x->slot.weight;
        sum->admitted_bytes += x->slot.bytes;
    }
}

static void add_calls(const struct pending_list *list, struct call_totals *sum)
{
    const struct pending *first;
    TAILQ_FOREACH (first, list, link) {
        for (const struct pending *x = first; x != NULL; x = x->next_same_key) {
            add_call(x, sum);
        }
    }
}

static struct call_totals sum_calls(const struct proposals *p)
{
    struct call_totals sum = {0};
    add_calls(&p->sent, &sum);
    add_calls(&p->queued, &sum);
    const struct send_window *w;
    TAILQ_FOREACH (w, &p->windows.list, link) {
        add_calls(&w->waiting, &sum);
    }
    return sum;
}

/* The counters that limit admission describe exactly the pending calls, each of which has a
 * deadline. */
static void check_call_accounting(const struct proposals *p, const struct call_totals *sum)
{
    ASSERT(p->count == sum->calls);
    ASSERT(p->deadlines.count == sum->calls);
    ASSERT(p->renewals_count == sum->renewals);
    ASSERT(p->bytes == sum->bytes);
    ASSERT(p->instructions == sum->instructions);
    ASSERT(p->bytes_pool.used == sum->claimed_bytes);
    ASSERT(p->renewals_pool.used == sum->claimed_renewals);
}

/* A window exists only while it has calls, and is charged for exactly the calls that it has
 * admitted. */
static void check_window_accounting(const struct send_windows *all, const struct call_totals *sum)
{
    uint64_t count = 0, weight = 0, bytes = 0;
    const struct send_window *w;
    TAILQ_FOREACH (w, &all->list, link) {
        ASSERT(w->sent_count > 0 || !TAILQ_EMPTY(&w->waiting));
        count += w->sent_count;
        weight += w->sent_weight;
        bytes += w->sent_bytes;
    }
    ASSERT(count == sum->admitted);
    ASSERT(weight == sum->admitted_weight);
    ASSERT(bytes == sum->admitted_bytes);
    ASSERT(all->sent_bytes == sum->admitted_bytes);
    ASSERT(all->waiting_count == sum->waiting);
}

/* A waiting call is unknown to the session and the log, and a completion or a round will admit it. */
static void check_waiting_calls(const struct node *n, const struct call_totals *sum)
{
    const struct send_window *w;
    TAILQ_FOREACH (w, &n->proposals.windows.list, link) {
        const struct pending *x;
        TAILQ_FOREACH (x, &w->waiting, link) {
            ASSERT(x->slot.is_waiting);
            ASSERT(x->slot.window == w);
            ASSERT(x->seq == 0);
            ASSERT(x->sends == 0);
            ASSERT(x->next_same_key == NULL);
            ASSERT(sum->admitted > 0 || n->round_wanted);
        }
    }
}

/* A queued or sent call is the one that its entry will find, by either a key or a sequence number. */
static void check_call_is_indexed(const struct proposals *p, const struct pending *x)
{
    ASSERT(!x->slot.is_waiting);
    ASSERT(x->keyed == (x->seq == 0));
    ASSERT(pending_find(p, x->session, x->seq) == x);
}

/* Duplicates share the key of the first call, which alone is sent. */
static void check_duplicates(const struct pending *first)
{
    ASSERT(first->previous_same_key == NULL);
    for (const struct pending *x = first; x->next_same_key != NULL; x = x->next_same_key) {
        const struct pending *duplicate = x->next_same_key;
        ASSERT(duplicate->previous_same_key == x);
        ASSERT(duplicate->keyed);
        ASSERT(memcmp(duplicate->session, first->session, sizeof first->session) == 0);
        ASSERT(!duplicate->slot.is_waiting);
        ASSERT(duplicate->sends == 0);
    }
}

/* The flag `sent` names the list of a call, and the sent list is in the order of retransmission. */
static void check_send_lists(const struct proposals *p)
{
    const struct pending *x;
    TAILQ_FOREACH (x, &p->queued, link) {
        ASSERT(!x->sent);
    }
    uint64_t previous_us = 0;
    TAILQ_FOREACH (x, &p->sent, link) {
        ASSERT(x->sent);
        ASSERT(x->sends > 0);
        ASSERT(x->sent_us >= previous_us);
        previous_us = x->sent_us;
    }
}

/* The ring starts at the oldest pending sequence number, and commands are first sent in the order
 * of their numbers. */
static void check_sequence_numbers(const struct proposals *p)
{
    uint64_t lowest = p->next_seq, highest = 0;
    const struct pending_list *const lists[] = {&p->sent, &p->queued};
    for (size_t i = 0; i < sizeof lists / sizeof lists[0]; i++) {
        const struct pending *x;
        TAILQ_FOREACH (x, lists[i], link) {
            if (!x->keyed) {
                ASSERT(x->sends > 0 || x->seq > highest);
                lowest = min_u64(lowest, x->seq);
                highest = max_u64(highest, x->seq);
            }
        }
    }
    ASSERT(p->ring_low == lowest);
    ASSERT(p->next_seq - p->ring_low <= p->ring_capacity);
}

/* Only an existing session is used, and the leader appends its opening entry before its commands. */
static void check_local_session(const struct node *n)
{
    const struct proposals *p = &n->proposals;
    const bool is_announced = p->open || p->opening_sent;
    ASSERT((p->opened_ms == 0) == (p->next_seq == 0));
    ASSERT(p->opened_ms != 0 || !is_announced);
    if (node_is_leader(n) && is_leader_current(n)) {
        const struct pending *x;
        TAILQ_FOREACH (x, &p->sent, link) {
            ASSERT(x->keyed || is_announced);
        }
    }
}

/* The cached session record has been written to the state, and a gap precedes each of its ranges. */
static void check_session_cache(const struct sessions *s)
{
    ASSERT(!s->dirty);
    if (!s->has_latest) {
        return;
    }
    ASSERT(s->latest.ranges_count <= SESSIONS_RANGES_MAX);
    uint64_t missing = s->latest.low + 1;
    for (uint32_t i = 0; i < s->latest.ranges_count; i++) {
        const struct seq_range *range = &s->latest.ranges[i];
        ASSERT(range->from > missing);
        ASSERT(range->to > range->from);
        missing = range->to;
    }
}

/* Calls with a bare token are listed in the order of arrival, so a barrier needs only the first. */
static void check_bare_calls(const struct proposals *p, const struct call_totals *sum)
{
    uint32_t count = 0;
    uint64_t previous = 0;
    const struct pending *x;
    TAILQ_FOREACH (x, &p->bare, bare_link) {
        ASSERT(x->is_fenced);
        ASSERT(x->arrival > previous);
        previous = x->arrival;
        count++;
    }
    ASSERT(previous <= p->arrivals);
    ASSERT(count == sum->bare);
}

/* Calls that must not be forwarded are listed by term, and none survives into a later leadership. */
static void check_unforwarded_calls(const struct node *n, const struct call_totals *sum)
{
    uint32_t count = 0;
    raft_term previous = 0;
    const struct pending *x;
    TAILQ_FOREACH (x, &n->proposals.unforwarded, unforwarded_link) {
        ASSERT(x->leader_term >= previous);
        if (n->leader != 0 && is_leader_current(n)) {
            ASSERT(n->leader == n->id);
            ASSERT(x->leader_term == n->leader_term);
        }
        previous = x->leader_term;
        count++;
    }
    ASSERT(count == sum->unforwarded);
}

/* Forwarded commands are counted and in the order of arrival, and a follower keeps none. */
static void check_forwarded_commands(const struct node *n)
{
    const struct proposals *p = &n->proposals;
    uint64_t count = 0, bytes = 0, previous = 0;
    const struct forwarded *f;
    STAILQ_FOREACH (f, &p->forwarded, link) {
        ASSERT(f->arrival > previous);
        ASSERT(n->leader == n->id || n->leader == 0 || !is_leader_current(n));
        previous = f->arrival;
        bytes += f->body.size;
        count++;
    }
    ASSERT(previous <= p->arrivals);
    ASSERT(p->forwarded_count == count);
    ASSERT(p->forwarded_bytes == bytes);
}

/* Only a leader is blocked by the core or installs kv. */
static void check_leader_state(const struct node *n)
{
    const struct proposals *p = &n->proposals;
    if (n->leader != n->id) {
        ASSERT(!p->blocked);
        ASSERT(p->kv == KV_SETTLED);
        ASSERT(p->install_index == 0);
    }
}

/* A stuck node has no calls, because only applying an entry could complete them. */
static void check_stuck_node(const struct node *n)
{
    ASSERT(n->stuck.at == 0 || n->proposals.count == 0);
}

static void check_commands(const struct proposals *p, const struct pending_list *list)
{
    const struct pending *x;
    TAILQ_FOREACH (x, list, link) {
        check_call_is_indexed(p, x);
        check_duplicates(x);
    }
}

static void check_proposals(const struct node *n)
{
    const struct proposals *p = &n->proposals;
    const struct call_totals sum = sum_calls(p);
    check_call_accounting(p, &sum);
    check_window_accounting(&p->windows, &sum);
    check_waiting_calls(n, &sum);
    check_commands(p, &p->sent);
    check_commands(p, &p->queued);
    check_send_lists(p);
    check_sequence_numbers(p);
    check_local_session(n);
    check_session_cache(&n->sessions);
    check_bare_calls(p, &sum);
    check_unforwarded_calls(n, &sum);
    check_forwarded_commands(n);
    check_leader_state(n);
    check_stuck_node(n);
}

/* ---- Reads ----------------------------------------------------------------------------------- */

/* No batch is empty, and batches and reads point to their containers. Returns the number of reads. */
static uint32_t check_queue_links(const struct read_queue *queue)
{
    uint32_t count = 0;
    const struct read_batch *b;
    TAILQ_FOREACH (b, queue, link) {
        ASSERT(b->queue == queue);
        ASSERT(!TAILQ_EMPTY(&b->reads));
        const struct pending_read *x;
        TAILQ_FOREACH (x, &b->reads, link) {
            ASSERT(x->batch == b);
            count++;
        }
    }
    return count;
}

/* A lane holds only the reads of its owner and its kind. Returns the number of reads. */
static uint32_t check_lanes(const struct read_lanes *lanes)
{
    uint32_t count = 0;
    const struct read_lane *lane;
    TAILQ_FOREACH (lane, lanes, link) {
        count += check_queue_links(&lane->ready);
        const bool is_for_budget =
            lane->kind == READ_LANE_OVER_BUDGET || lane->kind == READ_LANE_HARD_LIMIT;
        const struct read_batch *b;
        TAILQ_FOREACH (b, &lane->ready, link) {
            const struct pending_read *x;
            TAILQ_FOREACH (x, &b->reads, link) {
                ASSERT(lane->user == (is_for_budget ? budget_user(x->caller.account) : x->owner));
                ASSERT(is_for_budget || x->wanted_bytes == 0);
                ASSERT(lane->kind != READ_LANE_WOKEN_AGAIN || x->was_woken);
            }
        }
    }
    return count;
}

/* Every read is in a queue or a lane. */
static void check_reads_are_queued(const struct reads *r)
{
    const uint32_t in_queues = check_queue_links(&r->fresh) + check_queue_links(&r->requested) +
                               check_queue_links(&r->indexed) + check_queue_links(&r->starting) +
                               check_queue_links(&r->ready) + check_queue_links(&r->held) +
                               check_queue_links(&r->unchanged);
    const uint32_t in_lanes = check_lanes(&r->lanes) + check_lanes(&r->paused_lanes);
    ASSERT(r->count == in_queues + in_lanes);
}

/* The counters that limit admission describe exactly the pending reads, each of which has a
 * deadline. */
static void check_read_accounting(const struct reads *r)
{
    uint32_t count = 0, standing = 0, cancelable = 0;
    uint64_t bytes = 0, claimed_bytes = 0, claimed_waiting = 0, claimed_future = 0;
    const struct pending_read *x;
    TAILQ_FOREACH (x, &r->all, review_link) {
        count++;
        standing += x->watched_only;
        cancelable += x->caller.request_id != 0;
        bytes += x->query.size;
        claimed_bytes += x->bytes_claim.amount;
        claimed_waiting += x->waiting_claim.amount;
        claimed_future += x->future_claim.amount;
    }
    ASSERT(r->count == count);
    ASSERT(r->deadlines.count == count);
    ASSERT(r->standing_count == standing);
    ASSERT(HASH_COUNT(r->by_request_id) == cancelable);
    ASSERT(r->query_bytes == bytes);
    ASSERT(r->bytes_pool.used == claimed_bytes);
    ASSERT(r->waiting_pool.used == claimed_waiting);
    ASSERT(r->future_pool.used == claimed_future);
}

/* Requests for a read index are in the order of their tokens, and a follower has only one. */
static void check_index_requests(const struct node *n)
{
    const struct reads *r = &n->reads;
    uint64_t previous = 1;
    const struct read_batch *b;
    TAILQ_FOREACH (b, &r->requested, link) {
        ASSERT(b->level != READ_LOCAL);
        ASSERT(b->token >= previous);
        ASSERT(b->token <= r->next_token);
        ASSERT(n->leader == n->id || b->token == r->request_token);
        previous = b->token;
    }
    ASSERT(n->leader != n->id || r->request_token == 0);
}

/* The indexed queue is sorted, so applying an entry releases a prefix of it. */
static void check_indexed_order(const struct reads *r)
{
    raft_index previous = 0;
    const struct read_batch *b;
    TAILQ_FOREACH (b, &r->indexed, link) {
        ASSERT(b->index >= previous);
        previous = b->index;
    }
}

/* A read that is past the indexed queue runs on a state that includes its index. Thesis §6.4. */
static void check_read_observes_index(const struct node *n, const struct pending_read *x)
{
    ASSERT(x->batch->index >= x->min_index);
    if (read_is_released(&n->reads, x)) {
        ASSERT(x->batch->index <= n->apply.last_applied);
    }
}

/* A write can wake exactly the reads in the unchanged queue. */
static void check_read_is_watched(const struct reads *r, const struct pending_read *x)
{
    const bool is_unchanged = x->batch->queue == &r->unchanged;
    ASSERT(!is_unchanged || x->long_poll || x->read_set != NULL);
    ASSERT((x->poll.group != NULL) == (is_unchanged && x->long_poll));
    if (x->read_set != NULL && x->read_set->count > 0) {
        ASSERT((x->read_set->keys[0].waiter.group != NULL) == is_unchanged);
    }
}

/* Backpressure suspends the timeout of a read, but not while the read waits for a write. */
static void check_read_timeout(const struct reads *r, const struct pending_read *x)
{
    const struct read_queue *queue = x->batch->queue;
    ASSERT(queue != &r->held || x->was_held);
    ASSERT(queue != &r->unchanged || !x->was_held);
    ASSERT(queue != &r->indexed || !x->was_held);
}

/* A read that could advance has a round coming, and so does not depend on an unrelated event. */
static void check_reads_advance(const struct node *n)
{
    const struct reads *r = &n->reads;
    if (n->round_wanted || !n->started) {
        return;
    }
    ASSERT(TAILQ_EMPTY(&r->ready));
    ASSERT(TAILQ_EMPTY(&r->lanes) || r->lanes_resume_us != 0);
    ASSERT(TAILQ_EMPTY(&r->starting) || !n->catch_up.done);
    ASSERT(TAILQ_EMPTY(&r->indexed) || TAILQ_FIRST(&r->indexed)->index > n->apply.last_applied);
    ASSERT(r->unreviewed == 0);
}

static void check_reads(const struct node *n)
{
    const struct reads *r = &n->reads;
    check_reads_are_queued(r);
    check_read_accounting(r);
    check_index_requests(n);
    check_indexed_order(r);
    check_reads_advance(n);
    const struct pending_read *x;
    TAILQ_FOREACH (x, &r->all, review_link) {
        check_read_observes_index(n, x);
        check_read_is_watched(r, x);
        check_read_timeout(r, x);
    }
}

void node_check_requests(const struct node *n)
{
    check_proposals(n);
    check_reads(n);
}
