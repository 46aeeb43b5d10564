/* Committed entries change the state, in order, each once, in slices that leave the loop free. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "node/node_internal.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum {
    SLICE_US = 1000,
    READ_BYTES_MAX = 1 << 20,
};

void apply_close(struct node *n)
{
    store_read_close(&n->apply.read);
    buffer_close(&n->apply.result);
    if (n->apply.recent != NULL) {
        for (int i = 0; i < RECENT_RESULTS; i++) {
            slice_close(&n->apply.recent[i].result);
        }
        free(n->apply.recent);
        n->apply.recent = NULL;
    }
}

/* ---- one entry ------------------------------------------------------------------------------ */

/* The newest leadership's token is part of the state, so that snapshots carry it. */
static void open_scope(struct node *n, raft_index index)
{
    static const uint8_t key[] = {MACHINES_KEY_SYSTEM, 'f'};
    struct buffer value = {0};
    write_u64(&value, index);
    enum err e = state_set(n->state, bytes_of(key, sizeof key), buffer_bytes(&value));
    ASSERT(e == ERR_OK);
    buffer_close(&value);
    n->apply.scope_index = index;
}

void apply_find_scope(struct node *n)
{
    static const uint8_t key[] = {MACHINES_KEY_SYSTEM, 'f'};
    struct bytes value;
    if (state_get(n->state, bytes_of(key, sizeof key), &value)) {
        struct reader r = reader_of(value);
        n->apply.scope_index = read_u64(&r);
    }
}

void apply_replaced(struct node *n, raft_index last_applied, const struct snapshot_about *about)
{
    sessions_replaced(&n->sessions);
    rules_replaced(n);
    quota_load(n);
    users_machine_changed(n, (struct bytes){0});
    n->apply.last_applied = last_applied;
    history_replaced(n);
    n->apply.elapsed_ms = about->elapsed_ms;
    n->apply.wall_ms = about->wall_ms;
    n->apply.scope_index = 0;
    apply_find_scope(n);
}

static struct machine_at machine_at(struct raft_pos pos, const struct entry *e)
{
    return (struct machine_at){
        .index = pos.index, .term = pos.term, .elapsed_ms = e->elapsed_ms, .wall_ms = e->wall_ms};
}

#define REFUSED "an operator had this entry of the log refused, because no node could apply it"

static enum err run_command(struct node *n, struct raft_pos pos, const struct entry *e,
                            struct why *why)
{
    struct machine_command command = {
        .machine = e->machine,
        .at = machine_at(pos, e),
    };
    struct entry_origin origin;
    command.payload = entry_command(e->payload, &origin);
    command.fence = origin.fence;
    command.user = origin.is_admin ? (struct bytes){0} : origin.user;
    command.admin = origin.is_admin ? origin.user : (struct bytes){0};
    if (command.fence != 0 && command.fence != n->apply.scope_index) {
        return err_why(why, ERR_FENCED, "the fencing token is not that of the newest leadership");
    }
    if (bytes_is(e->machine, RIGHTS_QUOTA_MACHINE)) {
        return quota_apply(n, command.payload, why);
    }
    /* User administration must work at the quota. That machine bounds its own size. */
    bool changes_users = bytes_is(e->machine, RIGHTS_USERS_MACHINE);
    command.quota = changes_users ? NULL : &n->quota.limits;
    struct state_hash before = state_hash(n->state);
    enum err err = machines_apply(n->machines, &command, &n->apply.result, why);
    state_compare_changed(n, e->machine, before);
    users_machine_changed(n, e->machine);
    if (err == ERR_OK) {
        users_log_change(n, &command, origin.user);
    }
    machine_timers_applied(n, &command, err, why);
    if (changes_users && err == ERR_OK) {
        return users_update_leases(n, &command, why);
    }
    return err;
}

/* No session is asked: a source that comes twice changes nothing the second time. */
static void install_machine(struct node *n, struct raft_pos pos, const struct entry *e,
                            struct outcome *outcome, struct why *why)
{
    struct machine_at at = machine_at(pos, e);
    struct machine_info info = {0};
    struct state_hash before = state_hash(n->state);
    outcome->err = skip_of(n, pos.index) == SKIP_REFUSED
                       ? err_why(why, ERR_REJECTED, REFUSED)
                       : machines_install(n->machines, &at, e->payload, &info, why);
    outcome->message = bytes_of_string(why->text);
    if (outcome->err == ERR_OK) {
        state_compare_changed(n, bytes_of_string(info.name), before);
        users_machine_changed(n, bytes_of_string(info.name));
        write_map(&n->apply.result, 2);
        write_text(&n->apply.result, "name");
        write_text(&n->apply.result, info.name);
        write_text(&n->apply.result, "version");
        write_u64(&n->apply.result, info.version);
        outcome->result = buffer_bytes(&n->apply.result);
    } else if (outcome->err != ERR_IO) {
        log_warn(n->ports.log, "a state machine was not installed", log_text("why", why->text),
                 log_u64("index", pos.index));
    }
}

static enum session_verdict apply_command(struct node *n, struct raft_pos pos,
                                          const struct entry *e, struct outcome *outcome,
                                          struct why *why)
{
    bool refused = skip_of(n, pos.index) == SKIP_REFUSED;
    if (refused && e->seq == 0) { /* what is kept under its key may be what nodes died of */
        outcome->err = err_why(why, ERR_REJECTED, REFUSED);
        outcome->message = bytes_of_string(why->text);
        return SESSION_FRESH;
    }
    enum session_verdict verdict = sessions_check(&n->sessions, e, outcome);
    if (verdict == SESSION_FRESH) {
        outcome->err = refused ? err_why(why, ERR_REJECTED, REFUSED) : run_command(n, pos, e, why);
    } else if (verdict == SESSION_EXPIRED) {
        outcome->err = ERR_EXPIRED;
    } else {
        /* The kept outcome is borrowed from the state, which is about to change. */
        err_why(why, outcome->err, "%.*s", (int)outcome->message.size,
                (const char *)outcome->message.data);
        buffer_add_bytes(&n->apply.result, outcome->result);
    }
    outcome->message = bytes_of_string(why->text);
    outcome->result = buffer_bytes(&n->apply.result);
    if (verdict == SESSION_FRESH && outcome->err != ERR_IO) {
        sessions_record(&n->sessions, e, outcome);
    }
    return verdict;
}

static void forget_result(struct apply *a, raft_index index)
{
    struct recent_result *slot = &a->recent[index % RECENT_RESULTS];
    a->recent_bytes -= slot->result.size;
    slice_close(&slot->result);
    slot->index = 0;
}

static void remember_result(struct node *n, raft_index index, enum err err, bool repeated)
{
    if (n->scripts == NULL || !script_host_wants_commits(n->scripts)) {
        return;
    }
    struct apply *a = &n->apply;
    if (a->recent == NULL) {
        a->recent = alloc_zeroed(RECENT_RESULTS, sizeof *a->recent);
    }
    if (a->recent_first + RECENT_RESULTS <= index) {
        a->recent_first = index + 1 - RECENT_RESULTS;
    }
    forget_result(a, index);
    a->recent_bytes += a->result.size;
    while (a->recent_bytes > RECENT_BYTES_MAX && a->recent_first < index) {
        forget_result(a, a->recent_first++);
    }
    struct recent_result *slot = &a->recent[index % RECENT_RESULTS];
    slot->index = index;
    slot->err = err;
    slot->repeated = repeated;
    slot->result = slice_copy(buffer_bytes(&n->apply.result));
}

const struct recent_result *apply_recent_result(const struct node *n, raft_index index)
{
    if (n->apply.recent == NULL || n->apply.recent[index % RECENT_RESULTS].index != index) {
        return NULL;
    }
    return &n->apply.recent[index % RECENT_RESULTS];
}

/* This node cannot apply entries any more, so it must not lead either. */
void apply_stop(struct node *n, enum err err, const char *message)
{
    n->apply.failed = true;
    struct raft_event event = {.type = RAFT_EVENT_STEP_DOWN,
                               .now_us = node_now(n),
                               .step_down = {.reason = RAFT_STEP_DOWN_DISK}};
    node_turn(n, &event);
    node_fail(n, err, message);
}

static void apply_entry(struct node *n, struct raft_pos pos, const struct entry *e,
                        size_t size_bytes)
{
    struct why why = {""};
    struct outcome outcome = {.err = ERR_OK};
    enum session_verdict verdict = SESSION_FRESH;
    buffer_clear(&n->apply.result);
    bool refused = skip_of(n, pos.index) == SKIP_REFUSED;
    bool is_ours = e->kind == ENTRY_NOOP || e->kind == ENTRY_SESSION || e->kind == ENTRY_RULES;
    switch (refused && is_ours ? ENTRY_TIME : e->kind) {
    case ENTRY_NOOP:
        open_scope(n, pos.index);
        break;
    case ENTRY_COMMAND:
        verdict = apply_command(n, pos, e, &outcome, &why);
        break;
    case ENTRY_MACHINE:
        install_machine(n, pos, e, &outcome, &why);
        break;
    case ENTRY_SESSION:
        outcome.err = sessions_open(&n->sessions, e);
        break;
    case ENTRY_CONFIG: /* in effect since it was appended */
        members_applied(n, pos.index);
        break;
    case ENTRY_RULES:
        rules_apply(n, e);
        break;
    case ENTRY_TIME: /* what has expired by it goes below */
    case ENTRY_SKIP: /* in effect since it was committed */
    case ENTRY_KIND_COUNT:
        break;
    }
    if (outcome.err == ERR_IO && (e->kind == ENTRY_COMMAND || e->kind == ENTRY_MACHINE)) {
        stuck_failed(n, pos.index, e, why.text);
        return;
    }
    if (refused) {
        skip_record(n, pos.index);
        skip_passed(n, pos.index);
    }
    sessions_expire(&n->sessions, e->elapsed_ms,
                    e->kind == ENTRY_TIME ? SESSIONS_EXPIRE_PER_TIME : SESSIONS_EXPIRE_PER_ENTRY);
    n->apply.last_applied = pos.index;
    n->apply.elapsed_ms = e->elapsed_ms;
    n->apply.wall_ms = e->wall_ms;
    n->snapshot_take.log_bytes += size_bytes;
    state_compare_applied(n, pos.index);
    remember_result(n, pos.index, outcome.err, verdict == SESSION_DUPLICATE);
    if (n->options.observer.applied != NULL) {
        sessions_settle(&n->sessions); /* it may compare states */
        n->options.observer.applied(n->options.observer.ctx, pos, e, outcome.err,
                                    verdict != SESSION_FRESH);
    }
    proposals_applied(n, e, verdict, &outcome);
    change_applied(n, pos);
    if (e->kind == ENTRY_NOOP && node_is_leader(n) && pos.term == raft_current_term(n->raft)) {
        hook_events_leader_ready(
            n, pos.index); /* §8: a leader may act once its own no-op is committed */
    }
    if (e->kind == ENTRY_MACHINE) {
        node_want_round(n); /* reads may have waited for it */
    }
}

/* ---- in order ------------------------------------------------------------------------------- */

static void read_done(struct store_read *read)
{
    struct node *n = read->ctx;
    n->apply.reading = false;
    bool failed = read->err != ERR_OK && !err_passes(read->err); /* else it is read again */
    if (failed && read->lo > n->apply.last_applied) {
        apply_stop(n, read->err, read->why.text);
        return;
    }
    node_want_round(n);
}

/* The committed entry at index: from memory, or from what was read back; else a read is begun. */
static bool entry_at(struct node *n, raft_index index, raft_term *term, struct bytes *body)
{
    if (node_log_entry(n, index, term, body)) {
        return true;
    }
    struct apply *a = &n->apply;
    if (a->reading) {
        return false;
    }
    if (a->read.entries != NULL && index >= a->read.lo && index - a->read.lo < a->read.count) {
        const struct store_entry *read = &a->read.entries[index - a->read.lo];
        /* The entry may have been replaced since it was read. */
        if (read->term == raft_term_at(n->raft, index)) {
            *term = read->term;
            *body = slice_bytes(read->body);
            return true;
        }
    }
    store_read_close(&a->read);
    a->read = (struct store_read){.lo = index,
                                  .hi = n->commit_index + 1,
                                  .bytes_max = READ_BYTES_MAX,
                                  .done = read_done,
                                  .ctx = n};
    a->reading = true;
    store_read(n->store, &a->read);
    return false;
}

bool apply_slice(struct node *n)
{
    struct apply *a = &n->apply;
    if (a->last_applied >= n->commit_index || a->failed || snapshot_install_busy(n)) {
        return false;
    }
    uint64_t began = node_now(n);
    bool stopped = false;
    page_work_begins(n, a->last_applied + 1);
    while (a->last_applied < n->commit_index && !a->failed) {
        struct raft_pos pos = {.index = a->last_applied + 1};
        struct bytes body;
        if (!entry_at(n, pos.index, &pos.term, &body)) {
            break;
        }
        struct entry e;
        if (entry_decode(body, &e) != ERR_OK) {
            apply_stop(n, ERR_CORRUPT, "an entry of the log cannot be read");
            break;
        }
        /* Mostly there is nothing to ask about. */
        bool odd = n->skips.count > 0 || pos.index == n->stuck.suspect || n->stuck.at != 0 ||
                   e.kind == ENTRY_RULES || n->rules.now > rules_known(n);
        if (odd && !stuck_passes(n, pos.index, &e)) {
            stopped = true;
            break;
        }
        page_work_goes_on(n->ports.page, pos.index);
        if (n->options.observer.applying != NULL && skip_of(n, pos.index) == SKIP_NOT &&
            !n->options.observer.applying(n->options.observer.ctx, pos, &e)) {
            a->failed = true;
            break;
        }
        apply_entry(n, pos, &e, body.size);
        if (a->last_applied != pos.index) {
            stopped = true;
            break;
        }
        if (n->stuck.at == pos.index) {
            stuck_over(n);
        }
        if (node_now(n) - began > SLICE_US) {
            break;
        }
    }
    sessions_settle(&n->sessions);
    page_work_begins(n, GUARDIAN_WORK_NONE);
    n->snapshot_take.apply_us += node_now(n) - began;
    n->view_stale = true;
    return a->last_applied < n->commit_index && !a->reading && !a->failed && !stopped;
}
