#include "node/node.h"

#include <sha2.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "node/node_internal.h"

/* ---- the turn ------------------------------------------------------------------------------- */

/* Adds this step's entries to the log cache. They come from a proposal or a received append, or are
 * a new leader's no-op. */
static void add_to_log(struct node *n, const struct raft_event *event, raft_index lo, raft_index hi)
{
    if (event->type == RAFT_EVENT_RECEIVE && event->receive.message->type == RAFT_MESSAGE_APPEND) {
        const struct raft_append *append = &event->receive.message->append;
        for (raft_index i = lo; i < hi; i++) {
            uint32_t at = (uint32_t)(i - append->prev.index - 1);
            struct slice body = raft_decoded_body(&n->decoded, at);
            log_cache_add_take(&n->log, append->entries[at].term, body);
            if (append->entries[at].is_config) {
                members_append_received(n, i, slice_bytes(body));
            }
            skip_appended(n, i, slice_bytes(body));
        }
        return;
    }
    raft_term term = raft_current_term(n->raft);
    if (event->type == RAFT_EVENT_PROPOSE) {
        batch_append_to_log(n, term, lo, hi);
        return;
    }
    ASSERT(hi == lo + 1);
    struct entry noop = {.kind = ENTRY_NOOP};
    node_stamp_entry(n, event->now_us, &noop); /* Must not exceed the message's cluster time. */
    struct buffer body = {0};
    entry_encode(&noop, &body);
    log_cache_add_take(&n->log, term, slice_copy(buffer_bytes(&body)));
    buffer_close(&body);
}

static void persist(struct node *n, const struct raft_event *event, const struct raft_effects *fx)
{
    if (fx->persist.write_seq == 0) {
        return;
    }
    if (fx->persist.truncate_from != 0) {
        log_cache_truncate(&n->log, fx->persist.truncate_from);
        members_truncate(n, fx->persist.truncate_from);
        skip_truncate(n, fx->persist.truncate_from);
    }
    raft_index lo = fx->persist.lo;
    raft_index hi = fx->persist.hi;
    if (lo < hi) {
        ASSERT(log_cache_last(&n->log) + 1 == lo);
        add_to_log(n, event, lo, hi);
        ASSERT(log_cache_last(&n->log) + 1 == hi);
    }
    struct store_entry *entries = peers_store_entries(n, lo, hi);
    struct store_write write = {.write_seq = fx->persist.write_seq,
                                .hard_state = fx->persist.hard_state,
                                .term = fx->persist.term,
                                .vote = fx->persist.vote,
                                .truncate_from = fx->persist.truncate_from,
                                .lo = lo,
                                .count = (uint32_t)(hi - lo),
                                .entries = entries};
    store_write(n->store, &write);
}

void node_turn(struct node *n, const struct raft_event *event)
{
    ASSERT(!n->in_turn);
    n->in_turn = true;
    struct raft_effects fx;
    raft_step(n->raft, event, &fx);
    if (n->options.observer.stepped != NULL) {
        n->options.observer.stepped(n->options.observer.ctx, event, &fx);
    }

    persist(n, event, &fx);
    if (fx.promise != NULL) {
        guardian_page_write_promise(n->ports.page, fx.promise);
    }
    for (uint32_t i = 0; i < fx.messages_count; i++) {
        peers_send(n, &fx.messages[i]);
    }
    if (fx.commit_index > n->commit_index) {
        n->commit_index = fx.commit_index;
        n->proposals.blocked = false;
        n->view_stale = true;
        node_request_round(n);
    }
    rollback_record_progress(n);
    for (uint32_t i = 0; i < fx.reads_count; i++) {
        reads_on_result(n, &fx.reads[i]);
    }
    for (uint32_t i = 0; i < fx.notes_count; i++) {
        hook_events_note(n, &fx.notes[i]);
    }
    n->turn_result = fx.result;
    hook_events_check_lease(n, event->now_us);
    if (fx.snapshot_needed_by != 0) {
        snapshot_send_needed(n, fx.snapshot_needed_by);
    }
    if (fx.snapshot_store) {
        snapshot_install_chunk(n, &event->receive.message->install_snapshot);
    }
    n->in_turn = false;
}

/* ---- events --------------------------------------------------------------------------------- */

uint64_t node_now(const struct node *n)
{
    return clock_now_us(n->ports.clock);
}

uint64_t node_cluster_time_us(const struct node *n)
{
    return raft_cluster_time_us(n->raft, node_now(n));
}

int64_t node_cluster_time_ms(const struct node *n)
{
    return (int64_t)(node_cluster_time_us(n) / 1000);
}

int64_t node_wall_ms(const struct node *n)
{
    int64_t wall_ms = clock_wall_ms(n->ports.clock);
    if (wall_ms < 0) {
        return 0;
    }
    return wall_ms < ENTRY_TIME_MS_MAX ? wall_ms : ENTRY_TIME_MS_MAX;
}

void node_stamp_entry(const struct node *n, uint64_t now_us, struct entry *e)
{
    e->cluster_time_ms = (int64_t)(raft_cluster_time_us(n->raft, now_us) / 1000);
    e->wall_ms = node_wall_ms(n);
}

bool node_is_leader(const struct node *n)
{
    return raft_role(n->raft) == RAFT_LEADER;
}

void node_request_round(struct node *n)
{
    if (n->started && !n->round_wanted && n->ports.want_round_end != NULL) {
        n->round_wanted = true;
        n->ports.want_round_end(n->ports.ctx);
    }
}

void node_fail(struct node *n, enum err err, const char *message)
{
    if (n->failed) {
        return;
    }
    n->failed = true;
    log_error(n->ports.log, message, log_text("err", err_name(err)));
    if (n->ports.stopped != NULL) {
        n->ports.stopped(n->ports.ctx, err, message);
    }
}

void node_on_durable(void *ctx, uint64_t write_seq, struct store_pos last)
{
    struct node *n = ctx;
    struct raft_event event = {
        .type = RAFT_EVENT_PERSISTED,
        .now_us = node_now(n),
        .persisted = {.last = {.index = last.index, .term = last.term}, .write_seq = write_seq},
    };
    node_turn(n, &event);
    log_cache_trim(&n->log, event.persisted.last);
    if (!STAILQ_EMPTY(&n->snapshot_take.waiters)) {
        node_request_round(n); /* A snapshot may be waiting for this write. */
    }
}

void node_on_disk_failed(void *ctx, enum err err, const struct errmsg *errmsg)
{
    struct node *n = ctx;
    struct raft_event event = {.type = RAFT_EVENT_STEP_DOWN,
                               .now_us = node_now(n),
                               .step_down = {.reason = RAFT_STEP_DOWN_DISK}};
    node_turn(n, &event);
    node_fail(n, err, errmsg->text);
}

static void hash_exit_proof(struct raft_exit_proof *proof)
{
    SHA2_CTX sha;
    SHA256Init(&sha);
    SHA256Update(&sha, proof->secret, sizeof proof->secret);
    SHA256Final(proof->incarnation.hash, &sha);
}

void node_on_exit_proof(struct node *n, raft_id peer, const uint8_t secret[16])
{
    struct raft_event event = {
        .type = RAFT_EVENT_EXIT_PROOF, .now_us = node_now(n), .exit_proof = {.node_id = peer}};
    memcpy(event.exit_proof.secret, secret, 16);
    hash_exit_proof(&event.exit_proof);
    node_turn(n, &event);
}

void node_log_dropped_frame(struct node *n, raft_id peer, const char *reason, enum err e)
{
    if (log_limit_allows(&n->warnings, node_now(n))) {
        log_warn(n->ports.log, "dropped peer frame", log_text("reason", reason),
                 log_text("peer", members_name(n, peer)), log_text("err", err_name(e)),
                 log_u64("suppressed", n->warnings.last_suppressed));
    }
}

/* Handles a Raft frame. Returns false if its values are implausible. */
static bool receive_raft(struct node *n, raft_id peer, const uint8_t incarnation[32],
                         struct slice frame)
{
    enum err e = raft_message_decode(frame, &n->decoded);
    if (e != ERR_OK) {
        node_log_dropped_frame(n, peer, "malformed Raft message", e);
        return true;
    }
    struct raft_message *m = &n->decoded.message;
    if (!raft_message_plausible(n->raft, m)) {
        node_log_dropped_frame(n, peer,
                               "implausible term or cluster time; the peer is faulty or malicious",
                               ERR_INVALID);
        return false;
    }
    m->from = peer;
    m->to = n->id;
    if (m->type == RAFT_MESSAGE_APPEND && m->append.count > 0 && disk_full_locally(n)) {
        return true; /* Drop entries while the disk is full. The leader retransmits them. */
    }
    if (m->type == RAFT_MESSAGE_VOTE && m->vote.exit_proof.node_id != 0) {
        hash_exit_proof(&m->vote.exit_proof);
    }
    struct raft_event event = {.type = RAFT_EVENT_RECEIVE,
                               .now_us = node_now(n),
                               .receive = {.message = m,
                                           .configs = n->decoded.configs,
                                           .configs_count = n->decoded.configs_count}};
    memcpy(event.receive.sender.hash, incarnation, sizeof event.receive.sender.hash);
    node_turn(n, &event);
    struct peer_link *link = peers_find(n, peer);
    if (link != NULL) {
        memcpy(link->incarnation, incarnation, sizeof link->incarnation);
    }
    leader_contact_on_message(n, m);
    catch_up_on_message(n, m);
    snapshot_send_on_message(n, m);
    return true;
}

bool node_receive(struct node *n, raft_id peer, const uint8_t incarnation[32], struct slice frame)
{
    if (n->cluster_id == 0) {
        return true; /* Intended for a previous data directory. */
    }
    switch (peer_frame_classify(slice_bytes(frame))) {
    case PEER_FRAME_RAFT:
        return quarantine_isolates(n) || receive_raft(n, peer, incarnation, frame);
    case PEER_FRAME_RPC:
        peer_rpc_receive(n, peer, frame);
        break;
    case PEER_FRAME_UNKNOWN:
        node_log_dropped_frame(n, peer, "frame of unknown type", ERR_INVALID);
        break;
    }
    return true;
}

void node_link_up(struct node *n, raft_id peer)
{
    struct peer_link *link = peers_find(n, peer);
    if (link == NULL) {
        return;
    }
    link->up = true;
    struct raft_event event = {
        .type = RAFT_EVENT_PEER_REACHABLE, .now_us = node_now(n), .peer_reachable = {.id = peer}};
    node_turn(n, &event);
    roster_send(n, peer); /* First, because the peer may not know this node yet. */
    peer_rpc_send_node_info(n, peer);
    rollback_send_evidence(n, peer);
    proposals_link_up(n, peer);
    snapshot_send_link_up(n, peer);
    presence_link_up(n, peer);
    n->view_stale = true;
    node_request_round(n);
}

void node_link_down(struct node *n, raft_id peer)
{
    struct peer_link *link = peers_find(n, peer);
    if (link == NULL) {
        return;
    }
    link->up = false;
    link->max_version = 0; /* The peer may restart with a different version. */
    peer_rpc_link_down(n, peer);
    struct raft_event event = {.type = RAFT_EVENT_PEER_UNREACHABLE,
                               .now_us = node_now(n),
                               .peer_unreachable = {.id = peer}};
    node_turn(n, &event);
    n->view_stale = true;
    node_request_round(n);
}

void node_on_rejected(struct node *n, enum err verdict)
{
    if (verdict == ERR_CORRUPT) {
        n->rollback.rejected = true;
        quarantine_review(n);
    }
    if (verdict == ERR_NOT_FOUND) { /* The removal is committed, and IDs are never reused. */
        node_fail(n, ERR_NOT_FOUND,
                  "this node was removed from the cluster; to rejoin, use an empty data directory "
                  "and a new invitation (moonkeeper invite)");
    }
}

/* Detects a peer that restarted from an outdated copy of its data directory. Only new incarnations
 * are checked, because a running process may have acknowledged entries after sending its
 * handshake. */
static bool has_lost_entries(struct node *n, const struct node_peer *peer)
{
    static const uint8_t none[32];
    const struct peer_link *o = peers_find(n, peer->id);
    if (!node_is_leader(n) || o == NULL || memcmp(o->incarnation, none, sizeof none) == 0 ||
        memcmp(o->incarnation, peer->incarnation, sizeof none) == 0 || peer->last.index == 0 ||
        peer->last.term > raft_current_term(n->raft)) {
        return false;
    }
    struct raft_status status;
    raft_status(n->raft, &status);
    for (uint32_t i = 0; i < status.peers_count; i++) {
        if (status.peers[i].id == peer->id) {
            return peer->last.index < status.peers[i].match;
        }
    }
    return false;
}

struct node_peer node_identity(const struct node *n)
{
    return (struct node_peer){.id = n->id,
                              .name = n->name,
                              .cluster_id = n->cluster_id,
                              .bootstrap_hash = n->bootstrap.bootstrap_hash,
                              .last = node_last_pos(n),
                              .key = n->options.key};
}

enum err node_check_peer(struct node *n, const struct node_peer *peer, struct errmsg *errmsg)
{
    if (n->cluster_id == 0) {
        bootstrap_on_peer_attempt(n, peer);
        return err_format(errmsg, ERR_NO_CLUSTER,
                          "%s has a new data directory and has not joined a cluster yet", n->name);
    }
    if (peer->cluster_id == 0) {
        return err_format(errmsg, ERR_EXISTS,
                          "%s has a new data directory, but cluster \"%s\" already exists; run "
                          "moonkeeper members add, or members replace for a former member",
                          peer->name, n->cluster);
    }
    if (peer->cluster_id != n->cluster_id) {
        return err_format(
            errmsg, ERR_WRONG_CLUSTER,
            "%s and %s belong to separately bootstrapped clusters; check their data directories",
            peer->name, n->name);
    }
    if (roster_was_removed(n, peer->id)) {
        return err_format(errmsg, ERR_NOT_FOUND, "node \"%s\" was removed from cluster \"%s\"",
                          peer->name, n->cluster);
    }
    /* Without TLS an unknown ID is accepted: it may be in a later configuration (thesis §4.1). */
    const struct membership_member *member = roster_find(n, peer->id);
    if (member == NULL && n->options.key != NULL) {
        return err_format(errmsg, ERR_WRONG_NODE, "%s does not recognize the key of node \"%s\"",
                          n->name, peer->name);
    }
    if (member != NULL && !membership_has_key(member, peer->key)) {
        return err_format(
            errmsg, ERR_WRONG_NODE,
            "node \"%s\" presented the wrong key: its key.pem changed or it is being impersonated; "
            "restore key.pem, or empty its data directory and run: moonkeeper members replace %s",
            peer->name, peer->name);
    }
    if (has_lost_entries(n, peer)) {
        return err_format(
            errmsg, ERR_CORRUPT,
            "cannot accept %s: its data directory is an older copy that lacks acknowledged "
            "entries. Restore the latest copy, or run moonkeeper transfer so that it can catch up "
            "from a new leader",
            peer->name);
    }
    return ERR_OK;
}

void node_campaign(struct node *n)
{
    struct raft_event event = {.type = RAFT_EVENT_CAMPAIGN, .now_us = node_now(n)};
    node_turn(n, &event);
}

/* ---- Timers ---------------------------------------------------------------------------------- */

static uint64_t earliest(uint64_t a, uint64_t b)
{
    return a < b ? a : b;
}

uint64_t node_deadline(const struct node *n)
{
    uint64_t at = raft_deadline(n->raft);
    at = earliest(at, proposals_deadline(n));
    at = earliest(at, reads_deadline(n));
    at = earliest(at, peer_rpc_deadline(n));
    at = earliest(at, script_messages_deadline(n));
    at = earliest(at, presence_deadline(n));
    at = earliest(at, shutdown_deadline(n));
    at = earliest(at, change_deadline(n));
    at = earliest(at, reconcile_deadline(n));
    at = earliest(at, commit_feed_deadline(n));
    at = earliest(at, machine_timers_deadline(n));
    at = earliest(at, snapshot_take_deadline(n));
    at = earliest(at, snapshot_send_deadline(n));
    at = earliest(at, stuck_deadline(n));
    at = earliest(at, resync_deadline(n));
    at = earliest(at, hash_check_deadline(n));
    at = earliest(at, quarantine_deadline(n));
    at = earliest(at, cluster_version_deadline(n));
    at = earliest(at, skip_deadline(n));
    return earliest(at, disk_full_deadline(n));
}

void node_tick(struct node *n)
{
    uint64_t now = node_now(n);
    if (now >= raft_deadline(n->raft)) {
        struct raft_event event = {.type = RAFT_EVENT_TIMEOUT, .now_us = now};
        node_turn(n, &event);
    }
    proposals_tick(n, now);
    reads_tick(n, now);
    peer_rpc_tick(n, now);
    script_messages_tick(n, now);
    if (now >= presence_deadline(n)) {
        presence_tick(n, now);
    }
    shutdown_tick(n, now);
    change_tick(n, now);
    reconcile_tick(n, now);
    commit_feed_tick(n, now);
    machine_timers_tick(n, now);
    snapshot_take_tick(n, now);
    snapshot_send_tick(n, now);
    stuck_tick(n, now);
    resync_tick(n, now);
    hash_check_tick(n, now);
    quarantine_tick(n, now);
    cluster_version_tick(n, now);
    skip_tick(n, now);
    disk_full_tick(n, now);
}

/* ---- the end of a round --------------------------------------------------------------------- */

void node_check_leader_change(struct node *n)
{
    raft_term term = raft_current_term(n->raft);
    raft_id leader = raft_leader(n->raft);
    if (term == n->leader_term && leader == n->leader) {
        return;
    }
    n->leader_term = term;
    n->leader = leader;
    n->view_stale = true;
    proposals_leader_changed(n);
    reads_leader_changed(n);
    transfer_leader_changed(n);
    snapshot_send_leader_changed(n);
    reconcile_schedule(n);
}

void node_reply_later(struct node *n, node_reply_fn reply, void *ctx, const struct node_reply *r)
{
    if (reply == NULL) {
        return;
    }
    struct deferred_reply *ready = NEW(struct deferred_reply);
    ready->err = r->err;
    ready->message = r->message != NULL ? alloc_string(r->message) : NULL;
    ready->result = r->result.size > 0 ? slice_copy(r->result) : (struct slice){0};
    ready->reply = reply;
    ready->ctx = ctx;
    STAILQ_INSERT_TAIL(&n->deferred_replies, ready, link);
    node_request_round(n);
}

void node_flush_replies(struct node *n)
{
    struct deferred_reply *ready;
    while ((ready = STAILQ_FIRST(&n->deferred_replies)) != NULL) {
        STAILQ_REMOVE_HEAD(&n->deferred_replies, link);
        node_reply(n, ready->reply, ready->ctx,
                   &(struct node_reply){.err = ready->err,
                                        .message = ready->message,
                                        .result = slice_bytes(ready->result)});
        free(ready->message);
        slice_close(&ready->result);
        free(ready);
    }
}

void node_reply(struct node *n, node_reply_fn reply, void *ctx, const struct node_reply *r)
{
    struct node_reply full = *r;
    char text[160];
    if (full.err == ERR_NOT_LEADER && full.message == NULL) {
        full.message = "no leader is known to this node";
        if (n->leader != 0 && n->leader != n->id) {
            snprintf(text, sizeof text, "this node, %s, is not the leader; %s is", n->name,
                     members_name(n, n->leader));
            full.message = text;
        }
    } else if (full.err != ERR_OK && full.message == NULL) {
        full.message = err_message(full.err);
    }
    if (full.err == ERR_NOT_LEADER && full.leader == NULL) {
        full.leader = status_leader_client_address(n);
    }
    if (reply != NULL) {
        reply(ctx, &full);
    }
}

enum { RECLAIM_CHUNKS = 256 }; /* About 30 µs of work. */

static void flush(struct node *n)
{
    if (n->ports.flush != NULL) {
        n->ports.flush(n->ports.ctx);
    }
}

void node_round_end(struct node *n)
{
    n->round_wanted = false;
    if (!n->started) {
        return;
    }
    node_check_leader_change(n);
    /* Replicate before writing locally; followers are on the critical path. */
    store_cork(n->store, true);
    batch_round(n);
    change_round(n);
    roster_round(n);
    reads_round(n);
    flush(n);
    store_cork(n->store, false);
    bool more = snapshot_install_slice(n);
    more |= apply_slice(n);
    quota_log_warnings(n);
    catch_up_round(n);
    quarantine_review(n);
    stuck_round(n);
    resync_round(n);
    machine_timers_round(n);
    more |= reads_serve(n);
    node_flush_replies(n);
    flush(n); /* Send replies before doing background work. */
    more |= state_defragment(n->state);
    more |= state_reclaim(n->state, RECLAIM_CHUNKS);
    commit_feed_pump(n);
    snapshot_take_round(n);
    snapshot_compact(n);
    shutdown_advance(n);
    if (n->view_stale) {
        n->view_stale = false;
        hook_events_publish_view(n);
    }
    if (more) {
        node_request_round(n);
    }
}

/* ---- Accessors ------------------------------------------------------------------------------- */

raft_id node_id(const struct node *n)
{
    return n->id;
}

const char *node_name(const struct node *n)
{
    return n->name;
}

bool node_has_lease(const struct node *n)
{
    return raft_has_lease(n->raft, node_now(n));
}

const struct raft *node_raft(const struct node *n)
{
    return n->raft;
}

const struct state *node_state(const struct node *n)
{
    return n->state;
}

raft_index node_last_applied(const struct node *n)
{
    return n->apply.last_applied;
}

const struct membership *node_members(const struct node *n)
{
    return members_current(n);
}

struct raft_pos node_last_pos(const struct node *n)
{
    raft_index last = raft_last_index(n->raft);
    return (struct raft_pos){.index = last, .term = raft_term_at(n->raft, last)};
}

bool node_log_entry(const struct node *n, raft_index index, raft_term *term, struct bytes *body)
{
    const struct log_cache_entry *entry = log_cache_at(&n->log, index);
    if (entry == NULL) {
        return false;
    }
    *term = entry->term;
    *body = slice_bytes(entry->body);
    return true;
}

const char *node_wait_reason(struct node *n)
{
    return bootstrap_wait_reason(n);
}
