/* Invariants on log contents, commits and applied entries. */
#include <stdlib.h>
#include <xxhash.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/min.h"
#include "sim/safety/internal.h"
#include "wire/reader.h"

uint64_t safety_log_hash(const struct safety *s, uint32_t host, raft_index index)
{
    const struct host_model *h = &s->hosts[host];
    return index <= h->length && h->hashes != NULL ? h->hashes[index] : 0;
}

static struct pair_key config_key(uint64_t prefix_hash)
{
    return (struct pair_key){.a = prefix_hash, .b = 0};
}

/* The checker uses 0 for a hash that is absent, so real hashes get their lowest bit set. */
static uint64_t nonzero(uint64_t hash)
{
    return hash | 1;
}

/* Appends an entry to the host's modeled log. Unless record_config() has seen this prefix, the
 * entry inherits the voters of its predecessor. Index 0 stands for the empty log. */
static void push_hash(struct safety *s, uint32_t host, uint64_t hash)
{
    struct host_model *h = &s->hosts[host];
    if (h->length + 1 >= h->capacity) {
        h->capacity = h->capacity == 0 ? 256 : h->capacity * 2;
        h->hashes = alloc_resize(h->hashes, h->capacity, sizeof *h->hashes);
        h->hashes[0] = 0;
        h->voters = alloc_resize(h->voters, h->capacity, sizeof *h->voters);
        h->voters[0] = s->options.voters;
    }
    const uint64_t *voters = pair_map_get(&s->configs, config_key(hash));
    h->length++;
    h->hashes[h->length] = hash;
    h->voters[h->length] = voters != NULL ? (uint32_t)*voters : h->voters[h->length - 1];
}

/* Records the voters of a configuration entry (thesis §4.1). */
static void record_config(struct safety *s, uint32_t host, uint64_t hash, struct bytes body)
{
    struct entry entry;
    struct membership members;
    if (entry_decode(body, &entry) != ERR_OK || entry.kind != ENTRY_CONFIG) {
        return;
    }
    if (membership_decode(entry.payload, &members) != ERR_OK) {
        safety_fail(s, host, "log", "cannot decode membership entry");
        return;
    }
    uint32_t voters = 0;
    for (uint32_t i = 0; i < s->options.hosts; i++) {
        const struct membership_member *m = membership_find(&members, s->options.ids[i]);
        if (m != NULL && m->voter) {
            voters |= UINT32_C(1) << i;
        }
    }
    pair_map_put(&s->configs, config_key(hash), voters);
}

uint32_t safety_log_voters(const struct safety *s, uint32_t host)
{
    const struct host_model *h = &s->hosts[host];
    return h->length > 0 ? h->voters[h->length] : s->options.voters;
}

/* Records the host's next log entry and checks log matching. */
static void record_entry(struct safety *s, uint32_t host, const struct raft *core)
{
    struct host_model *h = &s->hosts[host];
    raft_index index = h->length + 1;
    raft_term term = raft_term_at(core, index);
    const struct pair_key key = {.a = index, .b = term};
    uint64_t before = safety_log_hash(s, host, index - 1);
    raft_term logged_term;
    struct bytes body;
    if (!node_log_entry(h->node, index, &logged_term, &body)) {
        /* The body is not in memory, so rely on the hash from when the entry was first seen. */
        const uint64_t *known = pair_map_get(&s->prefixes, key);
        if (known == NULL) {
            safety_fail(s, host, "log matching",
                        "entry (%llu, term %llu) was never appended by any node",
                        (unsigned long long)index, (unsigned long long)term);
        }
        push_hash(s, host, known != NULL ? *known : 0);
        return;
    }
    if (logged_term != term) {
        safety_fail(
            s, host, "log matching", "entry %llu has term %llu in the core and %llu in the node",
            (unsigned long long)index, (unsigned long long)term, (unsigned long long)logged_term);
    }
    uint64_t hash =
        nonzero(safety_hash(safety_hash(before, term), XXH3_64bits(body.data, body.size)));
    const uint64_t first_seen = pair_map_put(&s->prefixes, key, hash);
    if (first_seen != hash) {
        safety_fail(
            s, host, "log matching",
            "log prefix up to (%llu, term %llu) differs from another log containing that entry",
            (unsigned long long)index, (unsigned long long)term);
    }
    record_config(s, host, hash, body);
    push_hash(s, host, hash);
}

static void record_appended(struct safety *s, uint32_t host)
{
    struct host_model *h = &s->hosts[host];
    const struct raft *core = node_raft(h->node);
    raft_index last = raft_last_index(core);
    if (last < h->length) {
        safety_fail(s, host, "log", "%llu entries vanished without a truncation",
                    (unsigned long long)(h->length - last));
        h->length = last;
    }
    while (h->length < last && !s->failed) {
        record_entry(s, host, core);
    }
}

void safety_log_replaced(struct safety *s, uint32_t host, struct raft_pos base)
{
    struct host_model *h = &s->hosts[host];
    h->length = 0;
    if (base.index == 0) {
        return;
    }
    const struct pair_key key = {.a = base.index, .b = base.term};
    const uint64_t *known = pair_map_get(&s->prefixes, key);
    const bool is_committed = base.index <= s->committed_count && known != NULL &&
                              *known == s->committed[base.index].hash;
    if (!is_committed) {
        safety_fail(s, host, "snapshots contain only committed entries",
                    "log starts after uncommitted entry (%llu, term %llu)",
                    (unsigned long long)base.index, (unsigned long long)base.term);
        return;
    }
    for (raft_index i = 1; i <= base.index; i++) {
        push_hash(s, host, s->committed[i].hash);
    }
}

/* A snapshot may replace acknowledged entries that were never committed. The durability obligation
 * then moves to the snapshot's prefix. */
static void rebase_promise(struct safety *s, uint32_t host, raft_index base)
{
    struct host_model *h = &s->hosts[host];
    if (base > 0 && base <= s->committed_count &&
        safety_log_hash(s, host, base) != s->committed[base].hash) {
        h->promised_index = base;
        h->promised_hash = s->committed[base].hash;
    }
}

void safety_log_started(struct safety *s, uint32_t host)
{
    struct host_model *h = &s->hosts[host];
    raft_status(node_raft(h->node), &s->status);
    struct raft_pos base = s->status.snapshot;
    rebase_promise(s, host, base.index);
    safety_log_replaced(s, host, base);
    record_appended(s, host);
    safety_log_restored(s, host, h->last_applied);
}

void safety_log_truncated(struct safety *s, uint32_t host, raft_index from)
{
    struct host_model *h = &s->hosts[host];
    if (from <= h->length) {
        h->length = from - 1;
    }
}

/* ---- committed ------------------------------------------------------------------------------ */

/* Returns the record for an index, and extends the committed prefix to it with empty records. */
static struct committed *ensure_committed(struct safety *s, raft_index index)
{
    while (index >= s->committed_capacity) {
        s->committed_capacity = s->committed_capacity == 0 ? 1024 : s->committed_capacity * 2;
        s->committed = alloc_resize(s->committed, s->committed_capacity, sizeof *s->committed);
    }
    while (s->committed_count < index) {
        s->committed[++s->committed_count] = (struct committed){0};
    }
    return &s->committed[index];
}

/* Records newly committed entries and checks that they are durable on a majority. */
static void record_commits(struct safety *s, uint32_t host)
{
    const struct host_model *h = &s->hosts[host];
    raft_index lo = s->committed_count + 1;
    raft_index hi = h->commit_index;
    for (raft_index i = lo; i <= hi; i++) {
        struct committed *c = ensure_committed(s, i);
        c->hash = safety_log_hash(s, host, i);
        c->term = h->term;
    }
    /* §5.4.2: a leader commits only entries from its current term by counting replicas. */
    raft_term term = raft_term_at(node_raft(h->node), hi);
    if (h->role == RAFT_LEADER && term != h->term) {
        safety_fail(s, host, "own-term commit",
                    "leader of term %llu committed up to entry %llu from term %llu",
                    (unsigned long long)h->term, (unsigned long long)hi, (unsigned long long)term);
    }
    if (!safety_durable_on_majority(s, safety_log_voters(s, host), hi,
                                    safety_log_hash(s, host, hi))) {
        safety_fail(s, host, "committed entries are durable on a majority",
                    "entry %llu is committed in term %llu, but is not on the disks of a majority",
                    (unsigned long long)hi, (unsigned long long)h->term);
    }
}

static void check_committed(struct safety *s, uint32_t host)
{
    const struct host_model *h = &s->hosts[host];
    if (h->commit_index > h->length) {
        safety_fail(s, host, "commit index", "commit index %llu, last entry %llu",
                    (unsigned long long)h->commit_index, (unsigned long long)h->length);
        return;
    }
    const raft_index common = min_u64(h->commit_index, s->committed_count);
    if (common > 0 && s->committed[common].hash != safety_log_hash(s, host, common)) {
        safety_fail(s, host, "committed entries stay",
                    "log differs from the committed prefix up to %llu", (unsigned long long)common);
        return;
    }
    if (h->commit_index > s->committed_count) {
        record_commits(s, host);
    }
}

/* Checks that a new leader has all entries committed in earlier terms (§5.4). */
static void check_completeness(struct safety *s, uint32_t host)
{
    struct host_model *h = &s->hosts[host];
    raft_term term = h->leader_since;
    if (term == 0) {
        return;
    }
    h->leader_since = 0;
    /* Find the last entry that was committed in an earlier term. Its hash covers all before it. */
    raft_index i = s->committed_count;
    while (i > 0 && s->committed[i].term >= term) {
        i--;
    }
    if (i > 0 && safety_log_hash(s, host, i) != s->committed[i].hash) {
        safety_fail(s, host, "leader completeness",
                    "leader of term %llu lacks entries committed up to %llu in term %llu",
                    (unsigned long long)term, (unsigned long long)i,
                    (unsigned long long)s->committed[i].term);
    }
}

void safety_log_check(struct safety *s, uint32_t host)
{
    record_appended(s, host);
    if (!s->failed) {
        check_completeness(s, host);
        check_committed(s, host);
    }
}

/* ---- applied -------------------------------------------------------------------------------- */

/* Returns the value of a ["set", {key =, value =}] command, or empty bytes for other payloads.
 * Leased keys are excluded, because their values are not unique. */
static struct bytes command_value(struct bytes payload)
{
    struct bytes value = {0};
    struct reader r = reader_of(payload);
    read_array_of(&r, 2);
    read_skip(&r);
    uint32_t fields = reader_peek(&r) == WIRE_MAP ? read_map(&r) : 0;
    for (uint32_t i = 0; i < fields && r.err == ERR_OK; i++) {
        struct bytes field = read_str(&r, payload.size);
        if (bytes_is(field, "value")) {
            value = read_str_or_bin(&r, payload.size);
        } else if (bytes_is(field, "lease")) {
            return (struct bytes){0};
        } else {
            read_skip(&r);
        }
    }
    return reader_end(&r) == ERR_OK ? value : (struct bytes){0};
}

static struct pair_key sequence_key(const struct entry *entry)
{
    return (struct pair_key){.a = XXH3_64bits(entry->session, sizeof entry->session),
                             .b = entry->seq << 1};
}

/* Both kinds of key share one map. b is odd here and even in sequence_key(). */
static struct pair_key value_key(struct bytes value)
{
    return (struct pair_key){.a = XXH3_64bits(value.data, value.size), .b = 1};
}

static void check_applied_once(struct safety *s, uint32_t host, raft_index index,
                               struct pair_key key, struct bytes description)
{
    raft_index first = pair_map_put(&s->commands, key, index);
    if (first != index) {
        safety_fail(s, host, "each command once", "%.*s took effect at %llu and again at %llu",
                    (int)description.size, (const char *)description.data,
                    (unsigned long long)first, (unsigned long long)index);
    }
}

/* Checks that a command has not taken effect before. It is identified by session and sequence
 * number or, if clients write unique values, by value. The latter also catches bugs in session
 * handling. */
static void check_command(struct safety *s, uint32_t host, raft_index index,
                          const struct entry *entry)
{
    struct bytes value = command_value(entry->payload);
    if (s->options.unique_values && value.size > 0) {
        check_applied_once(s, host, index, value_key(value), value);
    } else if (entry->seq > 0) {
        check_applied_once(s, host, index, sequence_key(entry), bytes_of_string("a command"));
    }
}

raft_index safety_command_index(const struct safety *s, struct bytes value)
{
    const uint64_t *index = pair_map_get(&s->commands, value_key(value));
    return index != NULL ? *index : 0;
}

static uint64_t state_hash_of(const struct safety *s, uint32_t host)
{
    const struct state_hash state = state_hash(node_state(s->hosts[host].node));
    return nonzero(safety_hash(state.lo, state.hi));
}

bool safety_log_is_disputed(const struct safety *s, raft_index index)
{
    for (uint32_t i = 0; i < s->options.hosts; i++) {
        if (s->hosts[i].node != NULL && node_may_diverge_at(s->hosts[i].node, index)) {
            return true;
        }
    }
    return false;
}

void safety_set_corrupted(struct safety *s, uint64_t hosts)
{
    s->corrupted_hosts = hosts;
}

void safety_log_restored(struct safety *s, uint32_t host, raft_index last)
{
    if (last == 0 || s->failed || safety_is_corrupted(s, host)) {
        return;
    }
    s->stats.restored++;
    bool same =
        last <= s->committed_count && s->committed[last].state_hash == state_hash_of(s, host);
    if (!same && !safety_log_is_disputed(s, last)) {
        safety_fail(s, host, "snapshot matches replay",
                    "restored state at index %llu differs from the state reached by log replay",
                    (unsigned long long)last);
    }
}

/* Hashes an entry, its outcome and the resulting state. */
static uint64_t hash_applied(const struct safety *s, uint32_t host, struct raft_pos pos,
                             const struct entry *entry, enum err outcome, bool duplicate)
{
    const struct state_hash state = state_hash(node_state(s->hosts[host].node));
    uint64_t hash = safety_hash(pos.term, (uint64_t)entry->kind);
    hash = safety_hash(hash, (uint64_t)outcome << 1 | duplicate);
    hash = safety_hash(hash, XXH3_64bits(entry->payload.data, entry->payload.size));
    hash = safety_hash(hash, (uint64_t)entry->cluster_time_ms);
    hash = safety_hash(hash, (uint64_t)entry->wall_ms);
    hash = safety_hash(hash, state.lo);
    return nonzero(safety_hash(hash, state.hi));
}

void safety_log_applied(struct safety *s, uint32_t host, struct raft_pos pos,
                        const struct entry *entry, enum err outcome, bool duplicate)
{
    const uint64_t hash = hash_applied(s, host, pos, entry, outcome, duplicate);
    world_mix(s->world, pos.index, hash);
    /* Commits are normally recorded after each event, but one event can commit and apply. */
    if (pos.index > s->committed_count) {
        safety_log_check(s, host);
    }
    if (safety_is_corrupted(s, host)) {
        return;
    }
    struct committed *c = ensure_committed(s, pos.index);
    /* The first node to apply an entry sets the expected result. While nodes may disagree because
     * of a skip, the latest result replaces it. */
    const bool is_first = c->applied_hash == 0;
    const bool differs = c->applied_hash != hash;
    if (is_first || (differs && safety_log_is_disputed(s, pos.index))) {
        c->applied_hash = hash;
        c->state_hash = state_hash_of(s, host);
        if (entry->kind == ENTRY_CONFIG) {
            s->stats.configs++;
        }
        if (duplicate) {
            s->stats.duplicates++;
        }
    } else if (differs) {
        safety_fail(
            s, host, "state machine safety",
            "nodes disagree on entry %llu (term %llu), its outcome (%s%s) or the resulting state",
            (unsigned long long)pos.index, (unsigned long long)pos.term, err_name(outcome),
            duplicate ? ", duplicate" : "");
    }
    if (entry->kind == ENTRY_COMMAND && outcome == ERR_OK && !duplicate) {
        check_command(s, host, pos.index, entry);
    }
}
