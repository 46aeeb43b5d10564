/* Graceful shutdown.
 *
 * Shutdown runs these stages under a single deadline, which is extended by the grace periods that
 * scripts have requested and by the timeouts of pending demotions:
 *
 *   transfer  stop leader-only work and transfer leadership (thesis §3.10)
 *   hooks     run shutdown hooks, which can still commit writes
 *   drain     finish pending requests and reject new ones; transfer again if reelected */
#include "base/min.h"
#include "node/node_internal.h"

enum { POLL_US = 5000 };
/* Nodes that stop at the same time would otherwise pass the leadership around without a pause. */
enum { RETRANSFER_US = 5000000 };
/* Minimum length of the hooks stage, so that the script host has time to extend the deadline. */
enum { HOOKS_MIN_US = 1000000 };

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
    const raft_index time_index = machine_timers_record_time(n);
    n->view_stale = true;
    n->shutdown = (struct node_shutdown_state){.stage = SHUTDOWN_TRANSFER,
                                               .time_index = time_index,
                                               .timeout_us = timeout_us,
                                               .done = done,
                                               .ctx = ctx};
    set_deadline(n, node_now(n) + timeout_us + transfer_leader_work_grace_us(n));
    node_request_round(n);
}

/* Returns true if this node has given up the leadership and should wait for the next leader, so that
 * pending commands can be sent to it. After a failed transfer, the next leader may be this node.
 * There is no wait if the quorum has been lost, for example because all nodes are stopping at once. */
static bool awaits_next_leader(const struct node *n)
{
    const enum raft_step_down_reason reason = n->hook_events.last_reason;
    const bool is_transferring = n->transfer.active || reason == RAFT_STEP_DOWN_TRANSFER;
    return n->leader == 0 && is_transferring && reason != RAFT_STEP_DOWN_QUORUM_LOST;
}

/* Starts a transfer if this node leads. Returns true if the shutdown need not wait for one. */
static bool try_hand_over(struct node *n, raft_id target)
{
    if (n->is_removed || !transfer_has_successor(n)) {
        return true;
    }
    if (!node_is_leader(n)) {
        return !awaits_next_leader(n);
    }
    if (!n->transfer.active) {
        uint64_t now = node_now(n);
        uint64_t left_us = n->shutdown.deadline_us > now ? n->shutdown.deadline_us - now : 0;
        transfer_begin(n, target, left_us, NULL, NULL); /* Retried after POLL_US on failure. */
    }
    return false;
}

/* Returns true if this node still leads, and has yet to store the cluster time of its shutdown. That
 * takes one sync. The wait precedes the hooks stage, so that commit hooks can pass the entry. */
static bool awaits_time_entry(const struct node *n)
{
    struct raft_status status;
    raft_status(n->raft, &status);
    return node_is_leader(n) && status.durable_index < n->shutdown.time_index;
}

static void advance_transfer(struct node *n)
{
    struct node_shutdown_state *s = &n->shutdown;
    if (!transfer_has_leader_work(n)) { /* The unused part of the grace period is not needed. */
        set_deadline(n, min_u64(s->deadline_us, node_now(n) + s->timeout_us));
    }
    /* Work that does not depend on the leadership must be stopped even if the transfer fails. */
    bool has_failed = n->scripts != NULL && node_now(n) >= s->deadline_us;
    if (has_failed || (try_hand_over(n, 0) && !awaits_time_entry(n))) {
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
    if (refusal_is_isolated(n)) { /* The hooks' requests cannot complete. */
        proposals_fail_all(n);
        reads_fail_all(n);
    } else if (node_is_leader(n) && node_now(n) >= s->next_transfer_us) {
        /* This stage can take minutes, and a stopping leader runs no leader-only work. The most
         * up-to-date voter may also be stopping and would hand the leadership back, so the voters
         * take turns. */
        s->next_transfer_us = node_now(n) + RETRANSFER_US;
        s->last_target = transfer_next_voter(n, s->last_target != 0 ? s->last_target : n->id, NULL);
        try_hand_over(n, s->last_target);
    }
}

/* Returns true once there is nothing left to wait for. */
static bool advance_drain(struct node *n)
{
    reads_fail_blocked(n);
    const bool has_requests = n->proposals.count > 0 || n->reads.count > 0;
    if (has_requests && !refusal_is_isolated(n)) {
        return false;
    }
    const bool needs_transfer = node_is_leader(n) || n->transfer.active;
    if (needs_transfer && !try_hand_over(n, 0)) {
        return false;
    }
    return !awaits_repair(n);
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
    const bool finished = s->stage == SHUTDOWN_DRAIN && advance_drain(n);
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
    transfer_tick(n, now_us);
    if (is_stopping(n)) {
        n->shutdown.poll_us = now_us + POLL_US;
        node_request_round(n);
    }
}

uint64_t shutdown_deadline(const struct node *n)
{
    uint64_t at = transfer_deadline(n);
    if (is_stopping(n)) {
        at = min_u64(at, n->shutdown.poll_us);
    }
    return at;
}

void shutdown_close(struct node *n)
{
    transfer_close(n);
}
