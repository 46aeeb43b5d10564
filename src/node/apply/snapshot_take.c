/* Decides when a snapshot is due, and has the disk thread save a copy-on-write root of the
 * state. */
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/min.h"
#include "node/node_internal.h"
#include "store/snapshot/format.h"
#include "wire/writer.h"

enum {
    /* Pause after a snapshot, as a multiple of its duration. Limits snapshots to 20% of disk
     * time. */
    PAUSE_FACTOR = 4,
    RETRY_MIN_US = 1000000,
    RETRY_MAX_US = 60000000,
    WAITERS_MAX = 1024, /* The list is scanned on every request and round. */
};

void snapshot_take_init(struct node *n)
{
    STAILQ_INIT(&n->snapshot_take.waiters);
}

static void complete_waiter(struct node *n, struct snapshot_waiter *w,
                            const struct node_reply *reply)
{
    STAILQ_REMOVE(&n->snapshot_take.waiters, w, snapshot_waiter, link);
    n->snapshot_take.waiters_count--;
    node_reply_later(n, w->reply, w->ctx, reply);
    free(w);
}

/* Replies to the waiters that need no entry after upto. */
static void complete_waiters(struct node *n, raft_index upto, const struct node_reply *reply)
{
    struct snapshot_take *t = &n->snapshot_take;
    struct snapshot_waiter *w = STAILQ_FIRST(&t->waiters);
    while (w != NULL) {
        struct snapshot_waiter *next = STAILQ_NEXT(w, link);
        if (w->min_index <= upto) {
            complete_waiter(n, w, reply);
        }
        w = next;
    }
}

void snapshot_take_close(struct node *n)
{
    struct snapshot_take *t = &n->snapshot_take;
    complete_waiters(n, UINT64_MAX, &(struct node_reply){.err = ERR_SHUTDOWN});
    if (t->root != NULL) {
        state_snapshot_release(n->state, t->root);
        t->root = NULL;
    }
}

/* Replies to the waiters that the current snapshot satisfies. */
static void reply_with_snapshot(struct node *n)
{
    const struct store_snapshot *s = store_snapshot(n->store);
    struct buffer result = {0};
    write_map(&result, 3);
    write_u64_field(&result, "index", s->last.index);
    write_u64_field(&result, "term", s->last.term);
    write_u64_field(&result, "bytes", s->bytes);
    complete_waiters(n, s->last.index,
                     &(struct node_reply){.err = ERR_OK, .result = buffer_bytes(&result)});
    buffer_close(&result);
}

/* ---- Scheduling ------------------------------------------------------------------------------ */

static bool is_due(const struct node *n)
{
    const struct snapshot_take *t = &n->snapshot_take;
    const struct node_snapshot_options *o = &n->options.snapshot;
    uint64_t entries = n->apply.last_applied - store_snapshot(n->store)->last.index;
    bool has_grown = (o->entries != 0 && entries >= o->entries) ||
                     (o->bytes != 0 && t->log_bytes >= o->bytes) ||
                     (o->apply_ms != 0 && t->apply_us >= o->apply_ms * 1000);
    /* The log is deleted in whole segments, so a snapshot that covers little of it frees
     * nothing. */
    bool frees_space =
        store_is_space_low(n->store) && t->log_bytes >= store_segment_bytes(n->store) / 2;
    /* The pause after a successful snapshot must not let the log grow without bound. */
    bool is_overdue =
        (o->bytes != 0 && t->log_bytes >= 2 * o->bytes) || (frees_space && refusal_is_disk_full(n));
    bool repairs = repair_needs_snapshot(n);
    if ((is_overdue || repairs) && t->failures == 0) {
        return true;
    }
    return (has_grown || frees_space || repairs) && node_now(n) >= t->not_before_us;
}

bool snapshot_is_state_complete(const struct node *n)
{
    return !node_is_installing_snapshot(n) && !n->apply.failed &&
           n->apply.last_applied >= n->snapshot_take.not_before_index;
}

/* Returns true if a save of the snapshot or of the kv history can start. From SHUTDOWN_DRAIN on,
 * that is possible only during a repair. */
static bool can_save(const struct node *n)
{
    return !n->snapshot_take.saving && snapshot_is_state_complete(n) && !n->failed &&
           (n->shutdown.stage < SHUTDOWN_DRAIN || node_is_repairing(n)) &&
           store_probe_error(n->store) == NULL;
}

/* A snapshot needs newer entries than the current one has, unless it replaces a damaged one. */
static bool can_take_snapshot(const struct node *n)
{
    const bool overwrites = node_is_repairing(n) && store_damage(n->store)->in_snapshot;
    return can_save(n) &&
           (overwrites || n->apply.last_applied > store_snapshot(n->store)->last.index);
}

/* ---- Saving ---------------------------------------------------------------------------------- */

static void on_save_failed(struct node *n, const struct store_save *save)
{
    struct snapshot_take *t = &n->snapshot_take;
    uint64_t wait_us = RETRY_MIN_US;
    for (uint32_t i = 0; i < t->failures && wait_us < RETRY_MAX_US; i++) {
        wait_us *= 2;
    }
    t->retry_us = node_now(n) + min_u64(wait_us, RETRY_MAX_US);
    t->not_before_us = t->retry_us;
    t->failures++;
    if (t->failures == 1 && save->err != ERR_CANCELED) {
        log_warn(n->ports.log, "cannot save snapshot; the log will grow until a snapshot succeeds",
                 log_text("err", err_name(save->err)), log_text("reason", save->errmsg.text));
    }
    complete_waiters(n, save->last.index,
                     &(struct node_reply){.err = save->err, .message = save->errmsg.text});
}

/* Undoes start_save(). A save without a snapshot needs no other callback. */
static void end_save(struct store_save *save)
{
    struct node *n = save->ctx;
    n->snapshot_take.saving = false;
    kv_history_export_close(&save->changes);
    node_request_round(n);
}

static void on_save_done(struct store_save *save)
{
    struct node *n = save->ctx;
    struct snapshot_take *t = &n->snapshot_take;
    end_save(save);
    state_snapshot_release(n->state, t->root);
    t->root = NULL;
    /* ERR_EXISTS means that the store already has a snapshot that is at least as new. */
    if (save->err != ERR_OK && save->err != ERR_EXISTS) {
        on_save_failed(n, save);
        return;
    }
    t->failures = 0;
    uint64_t now_us = node_now(n);
    t->not_before_us = now_us + PAUSE_FACTOR * (now_us - t->start_us);
    if (save->err == ERR_OK) {
        const struct store_snapshot *s = store_snapshot(n->store);
        t->log_bytes -= t->root_log_bytes;
        t->apply_us -= t->root_apply_us;
        log_info(n->ports.log, "snapshot created", log_u64("index", s->last.index),
                 log_u64("bytes", s->bytes), log_u64("took_ms", (now_us - t->start_us) / 1000));
        hook_events_snapshot(n, "created", s, 0);
        snapshot_send_newer(n);
    }
    reply_with_snapshot(n);
    n->view_stale = true;
}

void snapshot_encode_current_meta(struct node *n, struct buffer *out)
{
    struct snapshot_meta meta = {.members = *members_at(n, n->apply.last_applied),
                                 .cluster_time_ms = n->apply.cluster_time_ms,
                                 .wall_ms = n->apply.wall_ms};
    struct buffer last_changes = {0};
    kv_history_write_last(n, &last_changes);
    meta.last_changes = buffer_bytes(&last_changes);
    snapshot_meta_encode(&meta, out);
    buffer_close(&last_changes);
}

/* Adds the outcomes and the kv history to the prepared request and submits it. */
static void start_save(struct node *n)
{
    struct snapshot_take *t = &n->snapshot_take;
    t->saving = true;
    t->is_history_unsaved = false;
    t->save.changes = (struct store_changes){.pieces = NEW(struct slice), .count = 1};
    t->save.changes.pieces[0] = outcomes_export(&n->apply.outcomes);
    kv_history_export(&n->history, &t->save.changes);
    store_save(n->store, &t->save);
}

static void take_snapshot(struct node *n)
{
    struct snapshot_take *t = &n->snapshot_take;
    struct raft_pos last = {.index = n->apply.last_applied};
    last.term = raft_term_at(n->raft, last.index);
    struct buffer encoded = {0};
    snapshot_encode_current_meta(n, &encoded);
    t->root = state_snapshot_take(n->state);
    t->start_us = node_now(n);
    t->root_log_bytes = t->log_bytes;
    t->root_apply_us = t->apply_us;
    t->save = (struct store_save){
        .last = {.index = last.index, .term = last.term},
        .meta = buffer_bytes(&encoded),
        .root = t->root,
        .done = on_save_done,
        .ctx = n,
    };
    start_save(n);
    buffer_close(&encoded);
}

void snapshot_take_round(struct node *n)
{
    struct snapshot_take *t = &n->snapshot_take;
    /* Keep enough disk space free for a snapshot of the current state. */
    store_reserve(n->store,
                  state_bytes(n->state) + state_count(n->state) * SNAPSHOT_PAIR_HEADER_BYTES);
    if (t->is_history_unsaved && can_save(n)) { /* Without a root, only the history is saved. */
        t->save = (struct store_save){
            .last = {.index = n->apply.last_applied}, .done = end_save, .ctx = n};
        start_save(n);
    }
    bool renews =
        store_snapshot(n->store)->last.index < t->renew_index && node_now(n) >= t->retry_us;
    bool requested = !STAILQ_EMPTY(&t->waiters) || renews;
    if ((!requested && !is_due(n)) || !can_take_snapshot(n)) {
        return;
    }
    /* The store publishes a snapshot only when the log has reached it. Waiting for that here would
     * be endless on a disk that always lags behind the majority. On a full disk, however, the log
     * may never get there. */
    raft_status(n->raft, &n->status);
    if (n->apply.last_applied <= n->status.durable_index || !refusal_is_disk_full(n)) {
        take_snapshot(n);
    }
}

/* ---- on demand ------------------------------------------------------------------------------ */

void snapshot_take_request(struct node *n, uint64_t timeout_us, node_reply_fn reply, void *ctx)
{
    struct snapshot_take *t = &n->snapshot_take;
    enum err err = ERR_OK;
    const char *message = NULL;
    if (n->failed || n->shutdown.stage >= SHUTDOWN_DRAIN) {
        err = ERR_SHUTDOWN;
    } else if (node_is_installing_snapshot(n)) {
        err = ERR_BUSY;
        message = "this node is installing a snapshot from the leader";
    } else if (store_probe_error(n->store) != NULL) {
        err = ERR_NO_SPACE;
        message = refusal_local_disk_reason(n);
    } else if (t->waiters_count >= WAITERS_MAX) {
        err = ERR_BUSY;
        message = "too many pending snapshot requests";
    } else if (n->apply.last_applied == 0) {
        err = ERR_NOT_FOUND;
        message = "cannot take a snapshot: no entries have been applied";
    }
    if (err != ERR_OK) {
        node_reply_later(n, reply, ctx, &(struct node_reply){.err = err, .message = message});
        return;
    }
    struct snapshot_waiter *w = NEW(struct snapshot_waiter);
    *w = (struct snapshot_waiter){.min_index = n->apply.last_applied,
                                  .deadline_us = node_now(n) + timeout_us,
                                  .reply = reply,
                                  .ctx = ctx};
    STAILQ_INSERT_TAIL(&t->waiters, w, link);
    t->waiters_count++;
    reply_with_snapshot(n); /* The current snapshot may already be recent enough. */
    node_request_round(n);
}

void snapshot_take_renew(struct node *n, raft_index min_index)
{
    n->snapshot_take.renew_index = max_u64(n->snapshot_take.renew_index, min_index);
    node_request_round(n);
}

void snapshot_take_tick(struct node *n, uint64_t now_us)
{
    struct snapshot_take *t = &n->snapshot_take;
    struct snapshot_waiter *w = STAILQ_FIRST(&t->waiters);
    while (w != NULL) {
        struct snapshot_waiter *next = STAILQ_NEXT(w, link);
        if (now_us >= w->deadline_us) {
            complete_waiter(n, w,
                            &(struct node_reply){.err = ERR_TIMEOUT,
                                                 .message = "the snapshot is still being saved"});
        }
        w = next;
    }
    if (t->retry_us != 0 && now_us >= t->retry_us) {
        t->retry_us = 0;
        node_request_round(n);
    }
}

uint64_t snapshot_take_deadline(const struct node *n)
{
    const struct snapshot_take *t = &n->snapshot_take;
    uint64_t at = t->retry_us != 0 ? t->retry_us : UINT64_MAX;
    const struct snapshot_waiter *w;
    STAILQ_FOREACH (w, &t->waiters, link) {
        at = min_u64(at, w->deadline_us);
    }
    return at;
}
