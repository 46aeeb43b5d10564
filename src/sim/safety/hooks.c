/* Invariants on the calls of commit hooks and election hooks. */
#include <stdlib.h>
#include <string.h>
#include <xxhash.h>

#include "base/alloc.h"
#include "script/hooks/commit_filter.h"
#include "sim/safety/internal.h"
#include "wire/reader.h"
#include "wire/view.h"

/* In the order of SAFETY_ELECTION_HOOKS. */
enum { TERM_CHANGE, LEADER_ELECTED, LEADER_READY, STEP_DOWN };
static const char *const election_events[ELECTION_EVENTS] = {"term_change", "leader_elected",
                                                             "leader_ready", "step_down"};

void safety_hooks_started(struct safety *s, uint32_t host)
{
    struct host_model *h = &s->hosts[host];
    /* A node with an empty log may be a new member, whose hooks have no earlier position. */
    if (raft_last_index(node_raft(h->node)) == 0) {
        h->cursors_count = 0;
    }
    /* Only the hooks with SAFETY_HOOK_PREFIX continue from their position in the last process. */
    size_t kept = 0;
    for (size_t i = 0; i < h->cursors_count; i++) {
        if (h->cursors[i].name_hash != 0) {
            h->cursors[kept] = h->cursors[i];
            h->cursors[kept++].cursor = 0;
        }
    }
    h->cursors_count = kept;
    /* The hooks of a new process must be notified of its term, if any, and that it does not
     * lead. */
    memset(h->election, 0, sizeof h->election);
    h->election[TERM_CHANGE] =
        (struct election_model){.term = h->term, .count = 1, .applies = h->term != 0};
    h->election[STEP_DOWN] = (struct election_model){.term = h->term, .count = 1, .applies = true};
}

void safety_hooks_close(struct host_model *h)
{
    free(h->cursors);
    free(h->applied);
}

/* ---- commits --------------------------------------------------------------------------------- */

/* Never returns 0, which stands for no name. */
static uint32_t hash_name(struct bytes name)
{
    return (uint32_t)XXH3_64bits(name.data, name.size) | 1;
}

void safety_hooks_applied(struct host_model *h, raft_index index, const struct entry *entry,
                          bool took_effect)
{
    while (h->applied_count <= index) {
        ARRAY_MAKE_ROOM(h->applied, h->applied_count, h->applied_capacity, 256);
        h->applied[h->applied_count++] = (struct applied_entry){0};
    }
    struct applied_entry *applied = &h->applied[index];
    *applied = (struct applied_entry){.is_known = true, .took_effect = took_effect};
    if (entry->kind == ENTRY_COMMAND) {
        struct entry_origin origin;
        struct reader r = reader_of(entry_command(entry->payload, &origin));
        read_array(&r);
        applied->command_hash = hash_name(read_str_or_bin(&r, SIZE_MAX));
        applied->machine_hash = hash_name(entry->machine);
    }
}

static bool is_applied(const struct host_model *h, raft_index index)
{
    return index < h->applied_count && h->applied[index].is_known;
}

/* Returns true if the entry, which must have been applied, passes the filter. An empty name in the
 * filter matches anything. */
static bool matches(const struct host_model *h, raft_index index,
                    const struct commit_filter *filter)
{
    const struct applied_entry *applied = &h->applied[index];
    const bool is_renewal = applied->machine_hash == hash_name(bytes_of_string("kv")) &&
                            applied->command_hash == hash_name(bytes_of_string("lease_keep"));
    if (is_renewal && filter->command[0] == 0) {
        return false; /* A hook receives lease renewals only if it asks for them by name. */
    }
    return (applied->took_effect || filter->includes_rejected) &&
           (filter->machine[0] == 0 ||
            hash_name(bytes_of_string(filter->machine)) == applied->machine_hash) &&
           (filter->command[0] == 0 ||
            hash_name(bytes_of_string(filter->command)) == applied->command_hash);
}

/* Returns the position of the hook, and creates it on the first delivery. A hook that lasts across
 * restarts is identified by its name, and any other by its subscription. */
static struct commit_cursor *get_cursor(struct host_model *h,
                                        const struct script_delivery *delivery)
{
    const bool is_lasting =
        strncmp(delivery->name, SAFETY_HOOK_PREFIX, strlen(SAFETY_HOOK_PREFIX)) == 0;
    const uint32_t name_hash = is_lasting ? hash_name(bytes_of_string(delivery->name)) : 0;
    for (size_t i = h->cursors_count; i-- > 0;) {
        if (is_lasting ? h->cursors[i].name_hash == name_hash
                       : h->cursors[i].cursor == delivery->cursor) {
            return &h->cursors[i];
        }
    }
    ARRAY_MAKE_ROOM(h->cursors, h->cursors_count, h->cursors_capacity, 4);
    h->cursors[h->cursors_count] = (struct commit_cursor){.name_hash = name_hash};
    return &h->cursors[h->cursors_count++];
}

void safety_hooks_on_delivery(void *ctx, uint32_t host, const struct script_delivery *delivery)
{
    struct safety *s = ctx;
    struct host_model *h = &s->hosts[host];
    struct commit_cursor *position = get_cursor(h, delivery);
    const unsigned long long first = delivery->first, previous = position->last;
    /* The cursor is 0 before the first delivery in a process, which may repeat entries. */
    const bool can_repeat = position->cursor == 0;
    position->cursor = delivery->cursor;
    position->last = delivery->last;
    if (delivery->is_gap) {
        s->stats.gaps_reported++;
    } else {
        s->stats.commits_delivered++;
    }
    if (!delivery->is_gap && !(is_applied(h, first) && matches(h, first, delivery->filter))) {
        safety_fail(s, host, "commit hooks receive only matching entries that were applied",
                    "hook %s received index %llu", delivery->name, first);
    } else if (first <= previous && !can_repeat) {
        safety_fail(s, host, "commit hooks receive each entry once, in order",
                    "hook %s received index %llu after %llu", delivery->name, first, previous);
    }
    if (previous == 0) {
        return; /* A new hook may begin anywhere. */
    }
    for (unsigned long long index = previous + 1; index < first; index++) {
        if (!is_applied(h, index) || matches(h, index, delivery->filter)) {
            safety_fail(s, host, "commit hooks receive every matching entry or a gap",
                        "hook %s missed index %llu between %llu and %llu", delivery->name, index,
                        previous, first);
            return;
        }
    }
}

/* ---- elections ------------------------------------------------------------------------------- */

static void record_election_event(struct host_model *h, const char *name, raft_term term,
                                  struct bytes fields)
{
    for (int i = 0; i < ELECTION_EVENTS; i++) {
        struct election_model *e = &h->election[i];
        if (strcmp(name, election_events[i]) == 0) {
            e->count = e->term == term ? e->count + 1 : 1;
            e->term = term;
            e->applies = true;
        }
    }
    if (strcmp(name, "leader_lost") == 0) {
        h->election[LEADER_ELECTED].applies = h->election[LEADER_READY].applies = false;
    } else if (strcmp(name, "leader_elected") == 0 && view_bool(fields, "is_self")) {
        h->election[STEP_DOWN].applies = false;
    }
}

/* Checks and records a report from SAFETY_ELECTION_HOOKS: a violation, the first call of a
 * generation, or a completed call. */
static void check_election_call(struct safety *s, uint32_t host, struct bytes call)
{
    char violation[128];
    if (view_text(call, "violation", violation, sizeof violation)[0] != 0) {
        safety_fail(s, host, "election hooks run one at a time, in order", "%s", violation);
        return;
    }
    uint64_t app = view_u64(call, "app"), event = view_u64(call, "event");
    raft_term term = view_u64(call, "term");
    if (app >= SAFETY_APPS || event >= ELECTION_EVENTS) {
        return; /* The hooks also report leader_lost, whose calls are not modeled. */
    }
    if (view_bool(call, "has_started")) {
        for (int i = 0; i < ELECTION_EVENTS; i++) {
            s->hosts[host].election[i].calls[app].count = 0;
        }
        return;
    }
    struct election_model *e = &s->hosts[host].election[event];
    bool is_older = term < e->calls[app].term;
    e->calls[app].count = e->calls[app].term == term ? e->calls[app].count + 1 : 1;
    e->calls[app].term = term;
    /* A node that loses a leader and finds it again announces it twice in the same term, so a call
     * is extra only if there are more calls than events. Extra calls of step_down are allowed,
     * because the observer does not see the event that precedes a shutdown. */
    const bool is_extra = term > e->term || (term == e->term && e->calls[app].count > e->count);
    if (is_older || (is_extra && event != STEP_DOWN)) {
        safety_fail(s, host, "hooks handle each election event once, in order",
                    "unexpected call %u of the %s hook for term %llu", e->calls[app].count,
                    election_events[event], (unsigned long long)term);
    }
}

void safety_hooks_on_event(struct safety *s, uint32_t host, const char *name, raft_term term,
                           struct bytes fields)
{
    if (strcmp(name, SAFETY_ELECTION_EVENT) == 0) {
        check_election_call(s, host, view_get(fields, "payload"));
    } else {
        record_election_event(&s->hosts[host], name, term, fields);
    }
}

bool safety_knows_election(const struct safety *s, uint32_t host, enum safety_app app)
{
    for (int i = 0; i < ELECTION_EVENTS; i++) {
        const struct election_model *e = &s->hosts[host].election[i];
        if (e->applies && (e->calls[app].term != e->term || e->calls[app].count == 0)) {
            return false;
        }
    }
    return true;
}
