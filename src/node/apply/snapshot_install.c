/* Receives and installs a snapshot.
 *
 *   1. Store the chunks and verify the complete file.
 *   2. LOADING: build the new state while the old state serves reads.
 *   3. FETCHING: copy the kv history from the leader, if that is possible.
 *   4. PUBLISHING: replace the previous snapshot and the log on disk.
 *   5. Switch all in-memory state in one step and notify the core.
 *
 * A crash before step 4 leaves the old data intact; afterward, recovery loads the new snapshot.
 * During installation, the core accepts no entries but still handles votes and heartbeats, so
 * leadership may change.
 *
 * A resync or a rollback (stuck.h) replaces only the state. It loads a snapshot as in step 2 and
 * switches to it, but keeps the log and the snapshot on disk, and does not involve the core. */
#include <stdlib.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "node/node_internal.h"

enum {
    SLICE_US = 1000,
    PAIRS_PER_CLOCK_CHECK = 64,
    /* The cluster may need this node for a quorum, which matters more than its kv history. */
    FETCH_SILENCE_US_MAX = 1000000,
    FETCH_US_MAX = 10000000,
    FETCH_RETRY_US = 20000,
};

void snapshot_install_init(struct node *n)
{
    STAILQ_INIT(&n->snapshot_install.chunks);
}

void snapshot_install_close(struct node *n)
{
    struct snapshot_install *in = &n->snapshot_install;
    struct incoming_chunk *chunk;
    while ((chunk = STAILQ_FIRST(&in->chunks)) != NULL) {
        STAILQ_REMOVE_HEAD(&in->chunks, link);
        slice_close(&chunk->receive.bytes);
        free(chunk);
    }
    store_load_close(&in->load);
}

/* ---- Failure handling ------------------------------------------------------------------------ */

/* Warns only about the first failure, because the leader retries indefinitely. */
static void log_failure(struct node *n, const char *message, enum err err,
                        const struct errmsg *errmsg)
{
    struct snapshot_install *in = &n->snapshot_install;
    LOG_AT(n->ports.log, in->warned ? LOG_LEVEL_DEBUG : LOG_LEVEL_WARN, message,
           log_text("err", err_name(err)), log_text("reason", errmsg->text));
    in->warned = true;
}

/* Tells the core that the installation has failed, so that it requests a new transfer. */
static void report_failure(struct node *n, struct raft_pos last)
{
    struct raft_event event = {.type = RAFT_EVENT_SNAPSHOT_INSTALLED,
                               .now_us = node_now(n),
                               .snapshot_installed = {.last = last, .ok = false}};
    node_turn(n, &event);
}

/* Aborts an installation that has not been published, keeping the old state. */
static void abort_install(struct node *n, enum err err, const struct errmsg *errmsg)
{
    struct snapshot_install *in = &n->snapshot_install;
    log_failure(n, "cannot install snapshot", err, errmsg);
    state_restore_cancel(n->state);
    kv_history_import_close(n);
    store_load_close(&in->load);
    const bool is_rollback = in->state_only && !in->load.incoming;
    if (!is_rollback) {
        store_drop_incoming(n->store);
    }
    in->stage = INSTALL_NONE;
    in->block_ready = false;
    if (!in->state_only) {
        report_failure(n, in->last);
    }
    node_request_round(n);
}

/* ---- Switching to the new state -------------------------------------------------------------- */

/* Switches to the state that has been built. Errors: see machines_reload(). The switch is complete
 * even then, and the caller must stop the node. */
static enum err switch_state(struct node *n, struct errmsg *errmsg)
{
    const struct snapshot_install *in = &n->snapshot_install;
    enum err e = state_restore_end(n->state, NULL); /* on_load_done() verified the hash. */
    ASSERT(e == ERR_OK);
    hash_check_restore_end(n);
    e = machines_reload(n->machines, errmsg);
    apply_on_state_replaced(n, in->last.index, &in->meta);
    return e;
}

static void notify_observer(struct node *n)
{
    if (n->options.observer.restored != NULL) {
        n->options.observer.restored(n->options.observer.ctx, n->snapshot_install.last);
    }
}

/* Tells the core that its log now begins after the snapshot. */
static void report_success(struct node *n)
{
    const struct snapshot_install *in = &n->snapshot_install;
    struct raft_members members;
    membership_to_raft(&in->meta.members, &members);
    struct raft_event event = {
        .type = RAFT_EVENT_SNAPSHOT_INSTALLED,
        .now_us = node_now(n),
        .snapshot_installed = {.last = in->last, .members = &members, .ok = true}};
    node_turn(n, &event);
}

/* Replaces the state and the log. */
static void finish_install(struct node *n)
{
    struct snapshot_install *in = &n->snapshot_install;
    raft_index applied_before = n->apply.last_applied;
    struct errmsg errmsg = {""};
    const enum err reload_err = switch_state(n, &errmsg);
    n->snapshot_take.log_bytes = 0;
    n->snapshot_take.apply_us = 0;
    n->compacted_index = in->last.index;
    log_cache_reset(&n->log, in->last.index + 1);
    skip_truncate(n, 0); /* The log is now empty. */
    members_replace(n, in->last.index, &in->meta.members);
    in->stage = INSTALL_NONE;
    notify_observer(n);
    report_success(n);
    if (reload_err != ERR_OK) {
        apply_stop(n, reload_err, errmsg.text);
        return;
    }
    divergence_on_state_replaced(n, true);
    stuck_clear(n);
    proposals_on_snapshot_installed(n);
    change_on_snapshot_installed(n);
    log_info(n->ports.log, "snapshot installed", log_u64("index", in->last.index),
             log_u64("before", applied_before), log_u64("bytes", in->bytes),
             log_u64("took_ms", (node_now(n) - in->start_us) / 1000));
    hook_events_snapshot(n, "installed", store_snapshot(n->store), raft_leader(n->raft));
    n->view_stale = true;
    node_request_round(n);
}

/* Replaces only the state. The node then resumes applying its existing log, starting after the
 * snapshot's last entry. */
static void finish_state_only(struct node *n)
{
    struct snapshot_install *in = &n->snapshot_install;
    raft_index applied_before = n->apply.last_applied;
    struct errmsg errmsg = {""};
    const enum err reload_err = switch_state(n, &errmsg);
    members_apply_through(n, in->last.index);
    in->stage = INSTALL_NONE;
    notify_observer(n);
    if (reload_err != ERR_OK) {
        apply_stop(n, reload_err, errmsg.text);
        return;
    }
    if (in->load.incoming) {
        divergence_on_state_replaced(n, false);
    }
    if (in->last.index > applied_before) {
        snapshot_take_renew(n, in->last.index); /* The new state must survive a restart. */
    } else { /* The state has not advanced, so the log is replayed up to applied_before. */
        n->snapshot_take.not_before_index = applied_before;
        reads_on_rollback(n);
    }
    log_info(n->ports.log, "state resynchronized", log_u64("index", in->last.index),
             log_u64("before", applied_before));
    stuck_clear(n);
    proposals_on_snapshot_installed(n);
    change_on_snapshot_installed(n);
    /* A leader becomes ready by applying its no-op, which will not happen if the snapshot covers
     * it. */
    raft_status(n->raft, &n->status);
    if (node_is_leader(n) && n->status.noop_index <= in->last.index) {
        hook_events_leader_ready(n, n->status.noop_index);
    }
    n->view_stale = true;
    node_request_round(n);
}

static void on_published(struct store_install *install)
{
    struct node *n = install->ctx;
    struct snapshot_install *in = &n->snapshot_install;
    ASSERT(in->stage == INSTALL_PUBLISHING);
    if (install->err != ERR_OK) {
        /* The store has already reported a fatal error. */
        state_restore_cancel(n->state);
        in->stage = INSTALL_NONE;
        report_failure(n, in->last);
        return;
    }
    in->warned = false;
    finish_install(n);
}

/* ---- Fetching the kv history ----------------------------------------------------------------- */

/* Starts step 4. on_published() continues. */
static void publish(struct node *n)
{
    struct snapshot_install *in = &n->snapshot_install;
    ASSERT(in->stage == INSTALL_FETCHING);
    in->stage = INSTALL_PUBLISHING;
    in->install = (struct store_install){.done = on_published, .ctx = n};
    store_install(n->store, &in->install);
}

static void publish_without_history(struct node *n, enum err cause)
{
    log_info(n->ports.log, "cannot fetch the key history; it begins at the snapshot",
             log_text("err", err_name(cause)));
    kv_history_import_give_up(n);
    publish(n);
}

static void fetch_history(struct node *n);

static void on_history_reply(void *ctx, const struct node_reply *reply)
{
    struct node *n = ctx;
    if (n->shutdown.stage == SHUTDOWN_DONE || n->failed) {
        return; /* The store accepts no further work. */
    }
    bool is_end = false;
    enum err e = reply->err;
    if (e == ERR_OK) {
        e = kv_history_import_reply(n, reply->result, &is_end);
    }
    if (e == ERR_TIMEOUT || e == ERR_UNREACHABLE) {
        fetch_history(n);
    } else if (e != ERR_OK) {
        publish_without_history(n, e);
    } else if (is_end) {
        publish(n);
    } else {
        n->snapshot_install.fetch_reply_us = node_now(n);
        fetch_history(n);
    }
}

/* Requests the next part of the history from the current leader, or gives up at a time limit. All
 * members record the same changes, so a new leader can continue the transfer. */
static void fetch_history(struct node *n)
{
    const struct snapshot_install *in = &n->snapshot_install;
    const uint64_t now_us = node_now(n), silence_us = now_us - in->fetch_reply_us;
    if (n->shutdown.stage >= SHUTDOWN_DRAIN) {
        publish_without_history(n, ERR_SHUTDOWN);
        return;
    }
    if (silence_us >= FETCH_SILENCE_US_MAX || now_us - in->fetch_start_us >= FETCH_US_MAX) {
        publish_without_history(n, ERR_TIMEOUT);
        return;
    }
    const raft_id source = raft_leader(n->raft) != 0 ? raft_leader(n->raft) : in->sender;
    /* After a partition, a snapshot can arrive before the link in the other direction is up. A
     * request is lost until then, so it gets a short timeout and is repeated. */
    const struct peer_link *link = peers_find(n, source);
    const uint64_t timeout_us =
        link != NULL && link->up ? FETCH_SILENCE_US_MAX - silence_us : FETCH_RETRY_US;
    struct buffer params = {0};
    kv_history_write_request(n, &params);
    peer_rpc_request(n, source, "history_read", buffer_bytes(&params), timeout_us, on_history_reply,
                     n);
    buffer_close(&params);
}

/* ---- building the state --------------------------------------------------------------------- */

static void on_load_done(struct node *n)
{
    struct snapshot_install *in = &n->snapshot_install;
    if (!state_hash_equal(state_restore_hash(n->state), in->hash)) {
        struct errmsg errmsg = {""};
        err_format(&errmsg, ERR_CORRUPT, "state hash mismatch");
        abort_install(n, ERR_CORRUPT, &errmsg);
        return;
    }
    store_load_close(&in->load);
    if (in->state_only) {
        if (in->load.incoming) {
            store_drop_incoming(n->store);
        }
        finish_state_only(n);
        return;
    }
    in->stage = INSTALL_FETCHING;
    in->fetch_start_us = in->fetch_reply_us = node_now(n);
    fetch_history(n);
}

static void on_block_read(struct store_load *load)
{
    struct node *n = load->ctx;
    struct snapshot_install *in = &n->snapshot_install;
    ASSERT(in->stage == INSTALL_LOADING);
    if (load->err != ERR_OK) {
        abort_install(n, load->err, &load->errmsg);
    } else if (load->end) {
        on_load_done(n);
    } else {
        in->block_ready = true;
        node_request_round(n);
    }
}

bool snapshot_install_slice(struct node *n)
{
    struct snapshot_install *in = &n->snapshot_install;
    if (in->stage != INSTALL_LOADING || !in->block_ready) {
        return false;
    }
    uint64_t start_us = node_now(n);
    struct bytes key, value;
    for (uint32_t pairs = 1; store_load_pair(&in->load, &key, &value); pairs++) {
        struct state_hash before = state_restore_hash(n->state);
        enum err e = state_restore_add(n->state, key, value);
        hash_check_restore_pair(n, key, before);
        if (e != ERR_OK) {
            struct errmsg errmsg = {""};
            err_format(&errmsg, e, "cannot load a key-value pair: %s", err_message(e));
            abort_install(n, e, &errmsg);
            return false;
        }
        if (pairs % PAIRS_PER_CLOCK_CHECK == 0 && node_now(n) - start_us > SLICE_US) {
            return true;
        }
    }
    in->block_ready = false;
    store_load(n->store, &in->load);
    return false;
}

/* Starts step 2 with the received snapshot if incoming is set, and otherwise with the local one. */
static void begin_loading(struct node *n, bool incoming)
{
    struct snapshot_install *in = &n->snapshot_install;
    in->load = (struct store_load){.incoming = incoming, .done = on_block_read, .ctx = n};
    const struct store_snapshot *s = incoming ? store_incoming(n->store) : store_snapshot(n->store);
    ASSERT(s != NULL);
    in->hash = s->hash;
    in->bytes = s->bytes;
    enum err e = snapshot_meta_decode(s->meta, &in->meta);
    kv_history_import_begin(n, s->last.index, in->meta.last_changes);
    in->stage = INSTALL_LOADING;
    state_restore_begin(n->state);
    hash_check_restore_begin(n);
    if (e != ERR_OK) {
        struct errmsg errmsg = {""};
        err_format(&errmsg, e, "cannot decode the metadata: %s", err_message(e));
        abort_install(n, e, &errmsg);
        return;
    }
    store_load(n->store, &in->load);
}

void snapshot_install_state_only(struct node *n, bool incoming)
{
    struct snapshot_install *in = &n->snapshot_install;
    ASSERT(in->stage == INSTALL_NONE);
    const struct store_snapshot *s = incoming ? store_incoming(n->store) : store_snapshot(n->store);
    in->state_only = true;
    in->start_us = node_now(n);
    in->last = (struct raft_pos){.index = s->last.index, .term = s->last.term};
    if (s->last.index > 0) {
        begin_loading(n, incoming);
        return;
    }
    /* Without a snapshot, start from an empty state. */
    in->meta = (struct snapshot_meta){0};
    kv_history_import_begin(n, 0, (struct bytes){0});
    state_restore_begin(n->state);
    hash_check_restore_begin(n);
    finish_state_only(n);
}

/* ---- chunks --------------------------------------------------------------------------------- */

/* Reports a failed write to the core. The core regards the installation as begun once it has
 * accepted the last chunk, so a failure of that chunk is a failure of the installation. */
static void report_chunk_failure(struct node *n, const struct store_receive *r,
                                 struct raft_event event)
{
    log_failure(n, "cannot store snapshot chunk", r->err, &r->errmsg);
    if (r->end) {
        report_failure(n, event.chunk_stored.last);
        return;
    }
    event.chunk_stored.failed = true;
    node_turn(n, &event);
}

static void on_chunk_stored(struct store_receive *receive)
{
    struct node *n = receive->ctx;
    struct snapshot_install *in = &n->snapshot_install;
    struct incoming_chunk *chunk = STAILQ_FIRST(&in->chunks);
    ASSERT(&chunk->receive == receive); /* Chunks complete in order. */
    STAILQ_REMOVE_HEAD(&in->chunks, link);
    struct raft_pos last = {.index = receive->last.index, .term = receive->last.term};
    struct raft_event event = {
        .type = RAFT_EVENT_SNAPSHOT_CHUNK_STORED,
        .now_us = node_now(n),
        .chunk_stored = {.last = last, .offset_bytes = receive->offset_bytes + receive->bytes.size},
    };
    if (receive->err == ERR_OK && receive->end && node_is_installing_snapshot(n)) {
        /* Only one state can be built at a time. */
        store_drop_incoming(n->store);
        receive->err =
            err_format(&receive->errmsg, ERR_BUSY, "this node is rolling back to its own snapshot");
    }
    if (receive->err != ERR_OK) {
        report_chunk_failure(n, receive, event);
    } else {
        node_turn(n, &event);
        if (receive->end) {
            in->last = last;
            in->state_only = false;
            begin_loading(n, true);
        }
    }
    slice_close(&chunk->receive.bytes);
    free(chunk);
}

void snapshot_install_chunk(struct node *n, const struct raft_install_snapshot *s)
{
    struct snapshot_install *in = &n->snapshot_install;
    resync_cancel(n); /* The store has room for only one incoming snapshot. */
    in->sender = n->decoded.message.from;
    const bool begins_transfer = s->offset_bytes == 0 || s->last.index != in->receiving.index ||
                                 s->last.term != in->receiving.term;
    if (begins_transfer) {
        in->receiving = s->last;
        in->start_us = node_now(n);
        LOG_AT(n->ports.log, in->warned ? LOG_LEVEL_DEBUG : LOG_LEVEL_INFO, "receiving a snapshot",
               log_text("peer", members_name(n, n->decoded.message.from)),
               log_u64("index", s->last.index), log_u64("from_byte", s->offset_bytes));
    }
    struct incoming_chunk *chunk = NEW(struct incoming_chunk);
    chunk->receive = (struct store_receive){
        .last = {.index = s->last.index, .term = s->last.term},
        .offset_bytes = s->offset_bytes,
        .bytes = raft_decoded_chunk(&n->decoded),
        .end = s->done,
        .done = on_chunk_stored,
        .ctx = n,
    };
    STAILQ_INSERT_TAIL(&in->chunks, chunk, link);
    store_receive(n->store, &chunk->receive);
}
