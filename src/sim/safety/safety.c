#include "sim/safety/safety.h"

#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "sim/safety/internal.h"

enum { DECODED_FRAME_MAX = 1024 }; /* larger frames cannot be votes or acknowledgments */

uint64_t safety_hash(uint64_t a, uint64_t b)
{
    uint64_t h = (a ^ (a >> 32)) * UINT64_C(0x9e3779b97f4a7c15) + b;
    h = (h ^ (h >> 29)) * UINT64_C(0xbf58476d1ce4e5b9);
    return h ^ (h >> 32);
}

void safety_fail(struct safety *s, uint32_t host, const char *rule, const char *format, ...)
{
    world_stop(s->world);
    if (s->failed) {
        return;
    }
    s->failed = true;
    s->violation =
        (struct safety_violation){.time_us = world_now_us(s->world), .host = host, .rule = rule};
    va_list arguments;
    va_start(arguments, format);
    vsnprintf(s->violation.text, sizeof s->violation.text, format, arguments);
    va_end(arguments);
}

/* ---- process events -------------------------------------------------------------------------- */

/* Records a vote, and checks that the host has cast no other in the term. */
static void check_vote(struct safety *s, uint32_t host, raft_term term, raft_id candidate)
{
    uint64_t first =
        pair_map_put(&s->votes, (struct pair_key){.a = s->options.ids[host], .b = term}, candidate);
    if (first != candidate) {
        safety_fail(s, host, "one vote per term",
                    "in term %llu, voted for %016llx after voting for %016llx",
                    (unsigned long long)term, (unsigned long long)candidate,
                    (unsigned long long)first);
    }
}

static void record_leader(struct safety *s, uint32_t host)
{
    struct host_model *h = &s->hosts[host];
    const uint64_t number = (uint64_t)host + 1; /* as in the node's name */
    uint64_t first = pair_map_put(&s->leaders, (struct pair_key){.a = h->term, .b = 0}, number);
    if (first != number) {
        safety_fail(s, host, "election safety",
                    "n%u is leader of term %llu, which already had leader n%llu", host + 1,
                    (unsigned long long)h->term, (unsigned long long)first);
    }
    h->leader_since = h->term;
    s->stats.elections++;
}

/* Checks that the term and commit index have not decreased, and updates the host's model. */
static void track_step(struct safety *s, uint32_t host, const struct raft *core)
{
    struct host_model *h = &s->hosts[host];
    enum raft_role role = raft_role(core);
    raft_term term = raft_current_term(core);
    raft_index commit = raft_commit_index(core);
    if (term < h->term) {
        safety_fail(s, host, "monotonic term", "term decreased from %llu to %llu",
                    (unsigned long long)h->term, (unsigned long long)term);
    }
    if (commit < h->commit_index) {
        safety_fail(s, host, "monotonic commit index", "commit index decreased from %llu to %llu",
                    (unsigned long long)h->commit_index, (unsigned long long)commit);
    }
    bool new_leader = role == RAFT_LEADER && (h->role != RAFT_LEADER || term != h->term);
    h->role = role;
    h->term = term;
    h->commit_index = commit;
    if (new_leader) {
        record_leader(s, host);
    }
    if (term > s->stats.term_max) {
        s->stats.term_max = term;
    }
}

static void on_started(void *ctx, uint32_t host, const struct node *n)
{
    struct safety *s = ctx;
    struct host_model *h = &s->hosts[host];
    const struct raft *core = node_raft(n);
    s->stats.restarts++;
    h->node = n;
    h->role = raft_role(core);
    h->term = raft_current_term(core);
    h->commit_index = raft_commit_index(core);
    h->last_applied = node_last_applied(n);
    h->applied_cluster_time_ms = 0;
    h->leader_since = 0;
    h->updated_peers = 0;
    timeline_note(s->timeline, safety_timeline_position(s, host),
                  "started: term %llu, last entry %llu", (unsigned long long)h->term,
                  (unsigned long long)raft_last_index(core));
    node_marks_add_up(s->options.marks, safety_mark_position(s, host));
    safety_log_started(s, host);
    safety_durable_started(s, host);
    safety_promises_started(s, host);
    safety_hooks_started(s, host);
}

static void on_exited(void *ctx, uint32_t host, const struct node *n, enum sim_end how)
{
    struct safety *s = ctx;
    ASSERT(s->hosts[host].node == n);
    s->hosts[host].node = NULL;
    s->hosts[host].role = RAFT_FOLLOWER;
    s->stats.ends[how]++;
    timeline_note(s->timeline, safety_timeline_position(s, host), "%s", sim_end_name(how));
    node_marks_add_down(s->options.marks, safety_mark_position(s, host), sim_end_name(how));
}

static void on_start_failed(void *ctx, uint32_t host, enum err err, const char *errmsg)
{
    struct safety *s = ctx;
    s->stats.rejected[err]++;
    timeline_note(s->timeline, safety_timeline_position(s, host), "failed to start: %s", errmsg);
    /* Startup may fail on a full, failing or corrupt disk, but must succeed after a plain crash. */
    bool corrupted = sim_fs_was_flipped(sim_process_disk(s->options.all[host]));
    bool is_expected = err == ERR_NO_SPACE || err == ERR_IO || (err == ERR_CORRUPT && corrupted);
    if (!is_expected) {
        safety_fail(s, host, "crash recovery", "%s: %s", err_name(err), errmsg);
    }
    if (s->options.rejected != NULL) {
        s->options.rejected(s->options.observer_ctx, host, err, errmsg);
    }
}

/* Returns true if the step takes, sends or installs a snapshot. */
static bool is_snapshot_step(const struct raft_event *event, const struct raft_effects *effects)
{
    return event->type == RAFT_EVENT_SNAPSHOT_TAKEN || event->type == RAFT_EVENT_SNAPSHOT_SEND ||
           event->type == RAFT_EVENT_SNAPSHOT_CHUNK_STORED ||
           event->type == RAFT_EVENT_SNAPSHOT_INSTALLED || effects->snapshot_store;
}

static void track_snapshots(struct safety *s, uint32_t host, const struct raft_event *event,
                            const struct raft_effects *effects)
{
    if (event->type == RAFT_EVENT_SNAPSHOT_TAKEN) {
        s->stats.snapshots++;
    }
    if (event->type == RAFT_EVENT_SNAPSHOT_INSTALLED && event->snapshot_installed.ok) {
        s->stats.installs++;
        safety_log_replaced(s, host, event->snapshot_installed.last);
        safety_durable_replaced(s, host, event->snapshot_installed.last.index);
    }
    if (s->options.in_transfer != NULL && is_snapshot_step(event, effects)) {
        s->options.in_transfer(s->options.in_transfer_ctx, host);
    }
}

/* The state of a host before a step of its Raft core. */
struct before_step {
    enum raft_role role;
    raft_term term;
    raft_index commit_index;
};

static void check_truncation(struct safety *s, uint32_t host, struct before_step before,
                             raft_index from)
{
    const struct host_model *h = &s->hosts[host];
    if (before.role == RAFT_LEADER && h->role == RAFT_LEADER && before.term == h->term) {
        safety_fail(s, host, "leader append-only", "leader truncated its log at index %llu",
                    (unsigned long long)from);
    }
    if (from <= before.commit_index) {
        safety_fail(s, host, "committed entries stay",
                    "log truncated at index %llu, but the commit index is %llu",
                    (unsigned long long)from, (unsigned long long)before.commit_index);
    }
}

static void count_step(struct safety_stats *stats, const struct raft_event *event)
{
    stats->steps++;
    if (event->type == RAFT_EVENT_EXIT_PROOF) {
        stats->exit_proofs++;
    } else if (event->type == RAFT_EVENT_RECEIVE) {
        stats->received[event->receive.message->type]++;
    }
}

/* A quarantine means that a node's data may be a clone, an older copy or damaged. No simulated
 * fault should cause one, unless a test has corrupted the host's state. */
static void check_quarantine(struct safety *s, uint32_t host)
{
    const struct host_model *h = &s->hosts[host];
    if (node_quarantine(h->node) != NULL && !safety_is_corrupted(s, host)) {
        safety_fail(s, host, "no false quarantine", "%s", node_quarantine(h->node));
    }
}

/* Makes the next check_progress() examine the leader's match index for this peer. */
static void mark_peer_updated(struct safety *s, uint32_t leader, raft_id peer)
{
    for (uint32_t i = 0; i < s->options.hosts; i++) {
        if (s->options.ids[i] == peer) {
            s->hosts[leader].updated_peers |= UINT64_C(1) << i;
        }
    }
}

static void on_stepped(void *ctx, uint32_t host, const struct raft_event *event,
                       const struct raft_effects *effects)
{
    struct safety *s = ctx;
    struct host_model *h = &s->hosts[host];
    const struct raft *core = node_raft(h->node);
    count_step(&s->stats, event);
    timeline_step(s->timeline, safety_timeline_position(s, host), event, effects, core);
    world_mix(s->world, (uint64_t)event->type << 32 | effects->messages_count,
              raft_current_term(core) << 32 ^ effects->commit_index);
    const struct before_step before = {
        .role = h->role, .term = h->term, .commit_index = h->commit_index};
    track_step(s, host, core);
    track_snapshots(s, host, event, effects);
    raft_check(core);
    check_quarantine(s, host);
    safety_time_check(s, host);
    safety_promises_stepped(s, host, event, effects);
    if (effects->persist.write_seq != 0) {
        if (effects->persist.truncate_from != 0) {
            check_truncation(s, host, before, effects->persist.truncate_from);
            safety_log_truncated(s, host, effects->persist.truncate_from);
        }
        safety_durable_record_write(s, host, effects);
    }
    if (event->type == RAFT_EVENT_RECEIVE && h->role == RAFT_LEADER) {
        mark_peer_updated(s, host, event->receive.message->from);
    }
}

static void on_applied(void *ctx, uint32_t host, struct raft_pos pos, const struct entry *entry,
                       enum err outcome, bool duplicate)
{
    struct safety *s = ctx;
    struct host_model *h = &s->hosts[host];
    s->stats.applied++;
    if (pos.index != h->last_applied + 1 || pos.index > h->commit_index) {
        safety_fail(s, host, "monotonic applied index",
                    "applied index %llu after %llu, with commit index %llu",
                    (unsigned long long)pos.index, (unsigned long long)h->last_applied,
                    (unsigned long long)h->commit_index);
    }
    h->last_applied = pos.index;
    if (entry->cluster_time_ms < h->applied_cluster_time_ms) {
        safety_fail(s, host, "monotonic cluster time",
                    "entry %llu is %lld ms older than its predecessor",
                    (unsigned long long)pos.index,
                    (long long)(h->applied_cluster_time_ms - entry->cluster_time_ms));
    }
    h->applied_cluster_time_ms = entry->cluster_time_ms;
    safety_log_applied(s, host, pos, entry, outcome, duplicate);
    const bool took_effect = outcome == ERR_OK && !duplicate;
    safety_hooks_applied(h, pos.index, entry, took_effect);
    safety_fencing_applied(s, host, pos.index, entry, took_effect);
    if (s->options.applied != NULL) {
        s->options.applied(s->options.observer_ctx, host, pos, entry, outcome, duplicate);
    }
}

static void on_restored(void *ctx, uint32_t host, struct raft_pos last)
{
    struct safety *s = ctx;
    struct host_model *h = &s->hosts[host];
    const bool is_rollback = last.index < h->last_applied;
    if (is_rollback && !safety_log_is_disputed(s, h->last_applied)) {
        safety_fail(s, host, "monotonic applied index",
                    "snapshot moved the applied index back from %llu to %llu",
                    (unsigned long long)h->last_applied, (unsigned long long)last.index);
    }
    if (is_rollback) {
        h->applied_cluster_time_ms = 0; /* A rollback applies earlier entries again. */
    }
    h->last_applied = last.index;
    safety_log_restored(s, host, last.index);
}

/* ---- outgoing messages ----------------------------------------------------------------------- */

static bool is_prevote(const struct raft_message *m)
{
    return (m->type == RAFT_MESSAGE_VOTE && m->vote.prevote) ||
           (m->type == RAFT_MESSAGE_VOTE_REPLY && m->vote_reply.prevote);
}

/* Returns true if the message grants a vote, or acknowledges entries or a snapshot. */
static bool is_promise(const struct raft_message *m)
{
    return (m->type == RAFT_MESSAGE_VOTE_REPLY && m->vote_reply.granted) ||
           (m->type == RAFT_MESSAGE_APPEND_REPLY && !m->append_reply.rejected) ||
           (m->type == RAFT_MESSAGE_INSTALL_SNAPSHOT_REPLY && m->install_snapshot_reply.installed);
}

static void on_sent(void *ctx, uint32_t host, uint32_t to, struct slice frame)
{
    struct safety *s = ctx;
    if (frame.size > DECODED_FRAME_MAX ||
        peer_frame_classify(slice_bytes(frame)) != PEER_FRAME_RAFT) {
        return;
    }
    enum err e = raft_message_decode(frame, &s->decoded);
    if (e != ERR_OK) {
        safety_fail(s, host, "well-formed messages", "to n%u: %s", to + 1, err_message(e));
        return;
    }
    const struct raft_message *m = &s->decoded.message;
    if (is_prevote(m)) {
        return; /* A pre-vote is not binding, and its term need not be durable. */
    }
    if (m->type == RAFT_MESSAGE_VOTE) {
        check_vote(s, host, m->term, s->options.ids[host]);
    } else if (m->type == RAFT_MESSAGE_VOTE_REPLY && m->vote_reply.granted) {
        check_vote(s, host, m->term, m->to);
    }
    safety_durable_check_message(s, host, m);
    safety_promises_check_message(s, host, m);
    if (is_promise(m) && s->options.promised != NULL) {
        s->options.promised(s->options.promised_ctx, host);
    }
}

static void on_job_done(void *ctx, uint32_t host, uint64_t ordinal, bool synced)
{
    safety_promises_job_done(ctx, host);
    if (synced) {
        safety_durable_synced(ctx, host, ordinal);
    }
}

/* ---- checks after each event ----------------------------------------------------------------- */

static uint64_t local_now_us(const struct safety *s, uint32_t host)
{
    return sim_clock_now_us(sim_process_clock(s->options.all[host]));
}

static bool has_lease(const struct safety *s, uint32_t host)
{
    return raft_has_lease(node_raft(s->hosts[host].node), local_now_us(s, host));
}

static void check_lease(struct safety *s, uint32_t host)
{
    const struct host_model *h = &s->hosts[host];
    if (h->role != RAFT_LEADER) {
        return;
    }
    for (uint32_t i = 0; i < s->options.hosts; i++) {
        const struct host_model *other = &s->hosts[i];
        if (i != host && other->role == RAFT_LEADER && has_lease(s, host) && has_lease(s, i)) {
            safety_fail(s, host, "lease", "n%u (term %llu) and n%u (term %llu) both hold the lease",
                        host + 1, (unsigned long long)h->term, i + 1,
                        (unsigned long long)other->term);
        }
    }
}

static void check_match(struct safety *s, uint32_t leader, uint32_t follower, raft_index match)
{
    const raft_index durable = s->hosts[follower].durable_index;
    if (match > durable ||
        safety_log_hash(s, follower, match) != safety_log_hash(s, leader, match)) {
        safety_fail(s, leader, "the match index is durable on the follower",
                    "the match index is %llu for n%u, but its durable log matches only up "
                    "to %llu at most",
                    (unsigned long long)match, follower + 1, (unsigned long long)durable);
    }
}

/* Checks the leader's match indexes against the logs of followers in the same term. */
static void check_progress(struct safety *s, uint32_t leader)
{
    struct host_model *h = &s->hosts[leader];
    uint64_t updated_peers = h->updated_peers;
    h->updated_peers = 0;
    if (h->role != RAFT_LEADER || updated_peers == 0) {
        return;
    }
    const struct raft *core = node_raft(h->node);
    for (uint32_t p = 0; p < raft_peers_count(core); p++) {
        const struct raft_peer_status peer = raft_peer_status(core, p);
        if (peer.match >= peer.next) {
            safety_fail(s, leader, "match < next", "match %llu, next %llu",
                        (unsigned long long)peer.match, (unsigned long long)peer.next);
        }
        for (uint32_t i = 0; i < s->options.hosts; i++) {
            const bool is_peer = i != leader && s->options.ids[i] == peer.id;
            const bool is_updated = (updated_peers >> i & 1) != 0;
            if (is_peer && is_updated && s->hosts[i].term == h->term) {
                check_match(s, leader, i, peer.match);
            }
        }
    }
}

static void on_handled(void *ctx, uint32_t host)
{
    struct safety *s = ctx;
    if (s->failed) {
        return;
    }
    safety_log_check(s, host);
    safety_load_check(s, host);
    check_progress(s, host);
    if (s->options.leases) {
        check_lease(s, host);
    }
}

/* ---- lifecycle and accessors ----------------------------------------------------------------- */

struct safety *safety_new(struct world *w, struct timeline *timeline,
                          const struct safety_options *options)
{
    struct safety *s = NEW(struct safety);
    s->world = w;
    s->timeline = timeline;
    s->options = *options;
    s->watch = (struct sim_watch){
        .ctx = s,
        .started = on_started,
        .exited = on_exited,
        .start_failed = on_start_failed,
        .stepped = on_stepped,
        .applied = on_applied,
        .restored = on_restored,
        .sent = on_sent,
        .job_done = on_job_done,
        .handled = on_handled,
    };
    safety_scripts_watch(&s->watch);
    safety_fencing_watch(&s->watch);
    return s;
}

void safety_free(struct safety *s)
{
    if (s == NULL) {
        return;
    }
    for (uint32_t i = 0; i < SIM_NET_HOSTS_MAX; i++) {
        free(s->hosts[i].hashes);
        free(s->hosts[i].voters);
        free(s->hosts[i].writes);
        safety_hooks_close(&s->hosts[i]);
    }
    pair_map_close(&s->leaders);
    pair_map_close(&s->votes);
    pair_map_close(&s->prefixes);
    pair_map_close(&s->configs);
    pair_map_close(&s->commands);
    safety_fencing_close(&s->fencing);
    free(s->committed);
    raft_decoded_close(&s->decoded);
    free(s);
}

const struct sim_watch *safety_watch(const struct safety *s)
{
    return &s->watch;
}

const struct safety_violation *safety_violation(const struct safety *s)
{
    return s->failed ? &s->violation : NULL;
}

void safety_reset_disk(struct safety *s, uint32_t host)
{
    struct host_model *h = &s->hosts[host];
    ASSERT(h->node == NULL);
    h->promised_term = 0;
    h->promised_index = 0;
    h->promised_hash = 0;
    h->durable_term = 0;
    h->durable_vote = 0;
    h->durable_index = 0;
    h->granted_term = 0;
    h->granted_us = 0;
    h->length = 0;
}

void safety_disable_lease_checks(struct safety *s)
{
    s->options.leases = false;
    s->options.leader_work = false;
}

raft_index safety_committed(const struct safety *s)
{
    return s->committed_count;
}

const struct safety_stats *safety_stats(const struct safety *s)
{
    return &s->stats;
}
