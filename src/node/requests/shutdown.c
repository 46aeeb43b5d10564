/* Leadership transfer and graceful shutdown.
 *
 * Shutdown runs these stages under a single deadline, which is extended by the grace periods that
 * scripts have requested and by the timeouts of pending demotions:
 *
 *   transfer  stop leader-only work and transfer leadership (thesis §3.10)
 *   hooks     run shutdown hooks, which can still commit writes
 *   drain     finish pending requests and reject new ones; transfer again if reelected */
#include <stdlib.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/min.h"
#include "node/node_internal.h"
#include "wire/writer.h"

enum { POLL_US = 5000 };
/* Nodes that stop at the same time would otherwise pass the leadership around without a pause. */
enum { RETRANSFER_US = 5000000 };
/* Minimum length of the hooks stage, so that the script host has time to extend the deadline. */
enum { HOOKS_MIN_US = 1000000 };
enum { LONG_GRACE_US = 10000000 }; /* See transfer_begin(). */

/* ---- transfer ------------------------------------------------------------------------------- */

static bool has_leader_work(const struct node *n)
{
    return n->scripts != NULL && script_host_has_leader_work(n->scripts);
}

uint64_t transfer_grace_us(const struct node *n)
{
    return n->scripts != NULL ? script_host_grace_us(n->scripts) : 0;
}

static bool is_connected_voter(struct node *n, const struct membership_member *m)
{
    const struct peer_link *link = peers_find(n, m->id);
    return m->voter && link != NULL && link->up;
}

/* Returns true if the target is a connected voter or, if it is 0, if any other voter is. */
static bool has_successor(struct node *n, raft_id target)
{
    const struct membership *members = members_current(n);
    for (uint32_t i = 0; i < members->count; i++) {
        if ((target == 0 || members->at[i].id == target) &&
            is_connected_voter(n, &members->at[i])) {
            return true;
        }
    }
    return false;
}

raft_id transfer_next_voter(struct node *n, raft_id after, bool (*accepts)(struct node *, raft_id))
{
    const struct membership *members = members_current(n);
    uint32_t first = 0;
    for (uint32_t i = 0; i < members->count; i++) {
        if (members->at[i].id == after) {
            first = i + 1;
        }
    }
    for (uint32_t i = 0; i < members->count; i++) {
        const struct membership_member *m = &members->at[(first + i) % members->count];
        if (is_connected_voter(n, m) && !peers_has_withdrawn(n, m->id) &&
            (accepts == NULL || accepts(n, m->id))) {
            return m->id;
        }
    }
    return 0;
}

/* Ends the active transfer, if any, and replies to its caller. After a failure, the leader-only
 * work resumes unless the node is stopping. */
static void complete_transfer(struct node *n, enum err err, const char *message)
{
    struct transfer *t = &n->transfer;
    if (!t->active) {
        return;
    }
    t->active = false;
    t->waiting_for_work = false;
    struct buffer result = {0};
    if (err == ERR_OK) {
        write_text(&result, members_name(n, raft_leader(n->raft)));
    } else if (n->scripts != NULL && n->shutdown.stage == SHUTDOWN_NONE) {
        script_host_resume_leader_work(n->scripts);
    }
    node_reply_later(
        n, t->reply, t->ctx,
        &(struct node_reply){.err = err, .message = message, .result = buffer_bytes(&result)});
    buffer_close(&result);
}

/* Starts the transfer in the core. Leader-only work must already have stopped. */
static void start_core_transfer(struct node *n)
{
    struct transfer *t = &n->transfer;
    ASSERT(t->active);
    t->waiting_for_work = false;
    t->deadline_us = min_u64(t->deadline_us, node_now(n) + t->timeout_us);
    struct raft_event event = {
        .type = RAFT_EVENT_TRANSFER, .now_us = node_now(n), .transfer = {.target = t->target}};
    node_turn(n, &event);
    if (n->turn_result == ERR_NOT_FOUND) {
        complete_transfer(n, ERR_NOT_FOUND, "cannot transfer leadership: no such voter");
    } else if (n->turn_result != ERR_OK) {
        complete_transfer(n, n->turn_result, NULL);
    }
}

struct leader_check {
    struct node *n;
    raft_term term;
    node_reply_fn reply;
    void *ctx;
};

static void on_leadership_confirmed(void *ctx, const struct node_reply *reply)
{
    struct leader_check c = *(struct leader_check *)ctx;
    free(ctx);
    bool is_leader = node_is_leader(c.n) && raft_current_term(c.n->raft) == c.term;
    struct buffer name = {0};
    write_text(&name, c.n->name);
    struct node_reply response = {.result = buffer_bytes(&name)};
    if (reply->err != ERR_OK) {
        response = (struct node_reply){.err = reply->err};
    } else if (!is_leader) {
        response = (struct node_reply){.err = ERR_NOT_LEADER};
    }
    node_reply(c.n, c.reply, c.ctx, &response);
    buffer_close(&name);
}

/* Handles a transfer to this node by confirming its leadership with a quorum. */
static void confirm_leadership(struct node *n, uint64_t timeout_us, node_reply_fn reply, void *ctx)
{
    struct leader_check *c = NEW(struct leader_check);
    *c = (struct leader_check){
        .n = n, .term = raft_current_term(n->raft), .reply = reply, .ctx = ctx};
    reads_add(n, &(struct read_request){.kind = READ_INDEX,
                                        .level = READ_LINEARIZABLE,
                                        .timeout_us = timeout_us,
                                        .caller = {.reply = on_leadership_confirmed, .ctx = c}});
}

static void reject_transfer(struct node *n, node_reply_fn reply, void *ctx, enum err err,
                            const char *message)
{
    node_reply_later(n, reply, ctx, &(struct node_reply){.err = err, .message = message});
}

void transfer_begin(struct node *n, raft_id target, uint64_t timeout_us, node_reply_fn reply,
                    void *ctx)
{
    struct transfer *t = &n->transfer;
    if (t->active) {
        reject_transfer(n, reply, ctx, ERR_BUSY, "a leadership transfer is in progress");
        return;
    }
    if (!node_is_leader(n)) {
        reject_transfer(n, reply, ctx, ERR_NOT_LEADER, NULL);
        return;
    }
    if (target == n->id) {
        confirm_leadership(n, timeout_us, reply, ctx);
        return;
    }
    if (peers_has_withdrawn(n, target)) {
        reject_transfer(n, reply, ctx, ERR_REJECTED,
                        "cannot transfer leadership: the state of the target has diverged. "
                        "Run moonkeeper status for the remedy");
        return;
    }
    /* The leader-only work stops before the core looks for the target. If that is quick, a target
     * that is not connected yet gets its chance. Work that is slow to stop is not interrupted for a
     * transfer that will probably fail. */
    if (has_leader_work(n) && transfer_grace_us(n) > LONG_GRACE_US && !has_successor(n, target)) {
        reject_transfer(n, reply, ctx, ERR_NOT_FOUND,
                        "cannot transfer leadership: the target must be a connected voter");
        return;
    }
    *t = (struct transfer){
        .active = true,
        .target = target,
        .term = raft_current_term(n->raft),
        .timeout_us = timeout_us,
        .deadline_us = node_now(n) + timeout_us + (has_leader_work(n) ? transfer_grace_us(n) : 0),
        .reply = reply,
        .ctx = ctx,
    };
    if (has_leader_work(n)) {
        t->waiting_for_work = true;
        script_host_end_leader_work(n->scripts); /* The script host reports when it is idle. */
        return;
    }
    start_core_transfer(n);
}

static bool can_hurry(const struct transfer *t)
{
    return t->waiting_for_work && !t->is_urgent;
}

void transfer_hurry(struct node *n)
{
    struct transfer *t = &n->transfer;
    if (can_hurry(t)) {
        t->is_urgent = true;
        t->deadline_us =
            min_u64(t->deadline_us, node_now(n) + SCRIPT_URGENT_GRACE_US + t->timeout_us);
        script_host_hurry_leader_work(n->scripts);
    }
}

bool transfer_can_evacuate(const struct node *n)
{
    return node_is_leader(n) &&
           (n->transfer.active ? can_hurry(&n->transfer) : n->shutdown.stage == SHUTDOWN_NONE);
}

void transfer_evacuate(struct node *n, raft_id target, uint64_t timeout_us, node_reply_fn reply,
                       void *ctx)
{
    ASSERT(transfer_can_evacuate(n));
    if (!n->transfer.active) {
        transfer_begin(n, target, timeout_us, reply, ctx);
    }
    transfer_hurry(n);
}

void transfer_leader_idle(struct node *n)
{
    if (n->transfer.waiting_for_work) {
        start_core_transfer(n);
    }
}

void transfer_leader_changed(struct node *n)
{
    struct transfer *t = &n->transfer;
    if (!t->active || n->leader == 0) {
        return;
    }
    if (n->leader != n->id) {
        complete_transfer(n, ERR_OK, NULL);
    } else if (n->leader_term != t->term) {
        complete_transfer(n, ERR_CONFLICT, "this node was elected again");
    }
}

void transfer_aborted(struct node *n)
{
    /* Retry proposals blocked by the transfer, because there may be no commit to unblock them. */
    n->proposals.blocked = false;
    node_request_round(n);
    if (node_is_leader(n)) {
        complete_transfer(n, ERR_TIMEOUT,
                          "leadership transfer timed out; this node is still the leader");
    } else if (n->shutdown.stage == SHUTDOWN_NONE) {
        complete_transfer(n, ERR_TIMEOUT,
                          "leadership transfer timed out; an election is in progress");
    }
    /* A stopping node waits for the next leader, so transfer_leader_changed() ends its transfer. */
}

/* ---- Graceful shutdown ----------------------------------------------------------------------- */

/* Returns true if this node has been removed, or if the cluster has other members but no voter is
 * connected. */
static bool is_isolated(struct node *n)
{
    return n->is_removed || (members_current(n)->count > 1 && !has_successor(n, 0));
}

bool shutdown_rejects_requests(struct node *n)
{
    return n->shutdown.stage >= SHUTDOWN_DRAIN ||
           (n->shutdown.stage == SHUTDOWN_HOOKS && is_isolated(n));
}

static bool is_stopping(const struct node *n)
{
    return n->shutdown.stage != SHUTDOWN_NONE && n->shutdown.stage != SHUTDOWN_DONE;
}

/* Sets the deadline of the shutdown, and publishes it to the guardian. */
static void set_deadline(struct node *n, uint64_t deadline_us)
{
    n->shutdown.deadline_us = deadline_us;
    atomic_store(&n->ports.page->stop_until_us, deadline_us);
}

void node_shutdown(struct node *n, uint64_t timeout_us, void (*done)(void *ctx), void *ctx)
{
    if (n->shutdown.stage != SHUTDOWN_NONE) {
        return;
    }
    log_info(n->ports.log, "stopping");
    n->view_stale = true;
    n->shutdown = (struct node_shutdown_state){
        .stage = SHUTDOWN_TRANSFER, .timeout_us = timeout_us, .done = done, .ctx = ctx};
    set_deadline(n, node_now(n) + timeout_us + (has_leader_work(n) ? transfer_grace_us(n) : 0));
    node_request_round(n);
}

/* Starts a transfer if this node leads. Returns true if the shutdown need not wait for one. */
static bool poll_transfer(struct node *n, raft_id target)
{
    if (n->is_removed || !has_successor(n, 0)) {
        return true;
    }
    if (!node_is_leader(n)) {
        /* Wait for the next leader so that pending commands can be sent to it. After a failed
         * transfer, the next leader may be this node. Do not wait if the quorum has been lost, for
         * example because all nodes are stopping at once. */
        enum raft_step_down_reason reason = n->hook_events.last_reason;
        bool transferring = n->transfer.active || reason == RAFT_STEP_DOWN_TRANSFER;
        bool awaits_leader = n->leader == 0 && transferring && reason != RAFT_STEP_DOWN_QUORUM_LOST;
        return !awaits_leader;
    }
    if (!n->transfer.active) {
        uint64_t now = node_now(n);
        uint64_t left_us = n->shutdown.deadline_us > now ? n->shutdown.deadline_us - now : 0;
        transfer_begin(n, target, left_us, NULL, NULL); /* Retried after POLL_US on failure. */
    }
    return false;
}

/* Transfers leadership again if this node was reelected. Returns true while that is pending. */
static bool transfer_if_reelected(struct node *n)
{
    return (node_is_leader(n) || n->transfer.active) && !poll_transfer(n, 0);
}

static void advance_transfer(struct node *n)
{
    struct node_shutdown_state *s = &n->shutdown;
    if (!has_leader_work(n)) { /* The unused part of the grace period is not needed. */
        set_deadline(n, min_u64(s->deadline_us, node_now(n) + s->timeout_us));
    }
    /* Work that does not depend on the leadership must be stopped even if the transfer fails. */
    bool has_failed = n->scripts != NULL && node_now(n) >= s->deadline_us;
    if (has_failed || poll_transfer(n, 0)) {
        s->stage = SHUTDOWN_HOOKS;
        s->next_transfer_us = node_now(n) + RETRANSFER_US;
        if (n->scripts != NULL) {
            set_deadline(n, max_u64(s->deadline_us, node_now(n) + HOOKS_MIN_US));
            hook_events_stop(n);
            script_host_shutdown_begin(n->scripts, s->deadline_us);
        }
    }
}

/* Returns true while damaged files are being repaired or verified. A node that abandoned a repair
 * could not start again. The verification is needed too, because the repair of the log may have
 * relied on a snapshot that is also damaged. */
static bool awaits_repair(const struct node *n)
{
    return (n->repair.stage != REPAIR_NONE || store_is_damaged(n->store)) &&
           n->quarantine.reason == QUARANTINE_NONE;
}

static void advance_hooks(struct node *n)
{
    struct node_shutdown_state *s = &n->shutdown;
    if (n->scripts == NULL || script_host_shutdown_finished(n->scripts)) {
        s->stage = SHUTDOWN_DRAIN;
        set_deadline(n, min_u64(s->deadline_us, node_now(n) + s->timeout_us));
        if (!awaits_repair(n)) {
            store_cancel(n->store); /* Abort any snapshot in progress. */
        }
        node_drained(n); /* Do not wait for callers that are not reading. */
        return;
    }
    const uint64_t deadline_us = script_host_shutdown_deadline_us(n->scripts);
    if (deadline_us != 0) {
        set_deadline(n, deadline_us);
    }
    if (is_isolated(n)) { /* The hooks' requests cannot complete. */
        proposals_fail_all(n);
        reads_fail_all(n);
    } else if (node_is_leader(n) && node_now(n) >= s->next_transfer_us) {
        /* This stage can take minutes, and a stopping leader runs no leader-only work. The most
         * up-to-date voter may also be stopping and would hand the leadership back, so the voters
         * take turns. */
        s->next_transfer_us = node_now(n) + RETRANSFER_US;
        s->last_target = transfer_next_voter(n, s->last_target != 0 ? s->last_target : n->id, NULL);
        poll_transfer(n, s->last_target);
    }
}

static void finish_shutdown(struct node *n)
{
    if (node_is_leader(n)) {
        struct raft_event event = {.type = RAFT_EVENT_STEP_DOWN,
                                   .now_us = node_now(n),
                                   .step_down = {.reason = RAFT_STEP_DOWN_SHUTDOWN}};
        node_turn(n, &event);
    }
    if (store_is_damaged(n->store)) {
        log_error(n->ports.log,
                  "stopping with a damaged file; the node may be unable to start again",
                  log_text("reason", store_damage(n->store)->cause.text));
    }
    store_record_stop(n->store, node_durable_commit(n));
    n->shutdown.stage = SHUTDOWN_DONE;
    node_flush_replies(n);
    n->shutdown.done(n->shutdown.ctx);
}

void shutdown_advance(struct node *n)
{
    struct node_shutdown_state *s = &n->shutdown;
    if (!is_stopping(n)) {
        return;
    }
    if (s->stage == SHUTDOWN_TRANSFER) {
        advance_transfer(n);
    }
    /* At the deadline, the script host reports that it has finished even if scripts were
     * interrupted. The warning below must therefore depend on the stage before advance_hooks(). */
    const bool awaits_scripts = s->stage == SHUTDOWN_HOOKS;
    if (awaits_scripts) {
        advance_hooks(n);
    }
    if (s->stage == SHUTDOWN_DRAIN) {
        reads_fail_blocked(n);
    }
    bool drained = (n->proposals.count == 0 && n->reads.count == 0) || is_isolated(n);
    bool finished =
        s->stage == SHUTDOWN_DRAIN && drained && !transfer_if_reelected(n) && !awaits_repair(n);
    const bool is_overdue = node_now(n) >= s->deadline_us;
    if (is_overdue && awaits_scripts) {
        log_warn(n->ports.log, "stopping before the apps have finished; raise stop_ms, or the "
                               "timeout_ms of a shutdown hook");
    }
    if (finished || is_overdue) {
        finish_shutdown(n);
    }
}

void shutdown_tick(struct node *n, uint64_t now_us)
{
    struct transfer *t = &n->transfer;
    if (t->active && now_us >= t->deadline_us) {
        complete_transfer(n, ERR_TIMEOUT, "leadership transfer timed out");
    }
    if (is_stopping(n)) {
        n->shutdown.poll_us = now_us + POLL_US;
        node_request_round(n);
    }
}

uint64_t shutdown_deadline(const struct node *n)
{
    uint64_t at = n->transfer.active ? n->transfer.deadline_us : UINT64_MAX;
    if (is_stopping(n)) {
        at = min_u64(at, n->shutdown.poll_us);
    }
    return at;
}

void shutdown_close(struct node *n)
{
    complete_transfer(n, ERR_SHUTDOWN, NULL);
}
