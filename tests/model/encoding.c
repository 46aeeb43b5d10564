/* Each code_*() function both encodes and decodes its structure, with a table of its fields:
 *
 *   KEEP(field)  The field is a number, or a structure without padding or pointers.
 *   PART(field)  The field is a structure or an array that the function handles itself.
 *   OMIT(field)  The field is a pointer or a capacity, or no later step depends on it.
 *
 * A table must list every field, in the order of declaration. If it lacks one, the compiler reports
 * a missing initializer, although not necessarily for that field. A field that is added to the core
 * therefore cannot escape the comparison of states. */
#include "encoding.h"

#include "base/alloc.h"
#include "base/min.h"
#include "raft/raft_internal.h"

#pragma GCC diagnostic error "-Wmissing-field-initializers"
#pragma GCC diagnostic ignored "-Wmissing-braces"

struct codec {
    struct buffer *out; /* NULL while decoding */
    const uint8_t *in;
};

/* A word takes one byte for every seven significant bits. */
static void put_word(struct codec *c, uint64_t word)
{
    enum { WORD_BYTES_MAX = 10 };
    if (c->out->capacity - c->out->size < WORD_BYTES_MAX) {
        buffer_reserve(c->out, WORD_BYTES_MAX);
    }
    uint8_t *next = c->out->data + c->out->size;
    for (; word >= 0x80; word >>= 7) {
        *next++ = (uint8_t)(word | 0x80);
    }
    *next++ = (uint8_t)word;
    c->out->size = (size_t)(next - c->out->data);
}

static uint64_t get_word(struct codec *c)
{
    uint64_t word = 0;
    for (unsigned shift = 0;; shift += 7) {
        const uint8_t byte = *c->in++;
        word |= (uint64_t)(byte & 0x7f) << shift;
        if (byte < 0x80) {
            return word;
        }
    }
}

static inline void code_bytes(struct codec *c, void *field, size_t size_bytes)
{
    for (size_t at = 0; at < size_bytes; at += sizeof(uint64_t)) {
        const size_t part_bytes = min_u64(size_bytes - at, sizeof(uint64_t));
        uint64_t word = 0;
        if (c->out != NULL) {
            memcpy(&word, (char *)field + at, part_bytes);
            put_word(c, word);
        } else {
            word = get_word(c);
            memcpy((char *)field + at, &word, part_bytes);
        }
    }
}

#define CODE_FIELD(field) code_bytes(c, &s->field, sizeof s->field);
#define SKIP_FIELD(field)
#define LIST_FIELD(field) s->field,
#define LIST_PART(field)  {0},

/* Codes the KEEP fields of *s with the codec c. The initializer never runs. It has one element
 * for each field in the table, so the compiler reports any field that the table lacks. */
#define CODE_TABLE(table)                                                     \
    do {                                                                      \
        if (false) {                                                          \
            (void)(__typeof__(*s)){table(LIST_FIELD, LIST_PART, LIST_FIELD)}; \
        }                                                                     \
        table(CODE_FIELD, SKIP_FIELD, SKIP_FIELD)                             \
    } while (0)

/* Before an array of the core is decoded, makes room for its elements. */
#define RESERVE(array, count, capacity)                               \
    do {                                                              \
        if ((count) > (capacity)) {                                   \
            (capacity) = (count);                                     \
            (array) = alloc_resize(array, capacity, sizeof *(array)); \
        }                                                             \
    } while (0)

/* clang-format off */
#define MESSAGE_FIELDS(KEEP, PART, OMIT)                                                           \
    KEEP(type) KEEP(from) KEEP(to) KEEP(term) KEEP(cluster_time_us) PART(append)
#define APPEND_FIELDS(KEEP, PART, OMIT)                                                            \
    KEEP(prev) KEEP(commit_index) KEEP(count) OMIT(entries) KEEP(lease_us) KEEP(round) KEEP(sent_us)
#define APPEND_REPLY_FIELDS(KEEP, PART, OMIT)                                                      \
    KEEP(rejected) KEEP(match) KEEP(hint_term) KEEP(prev_index) KEEP(round) KEEP(sent_us)
#define VOTE_FIELDS(KEEP, PART, OMIT)                                                              \
    KEEP(last) KEEP(prevote) KEEP(transfer) KEEP(transfer_from) KEEP(exit_proof)
#define PACKET_FIELDS(KEEP, PART, OMIT)                                                            \
    KEEP(is_exit_proof) PART(message) KEEP(process) KEEP(entries)

#define MEMBER_FIELDS(KEEP, PART, OMIT) KEEP(id) KEEP(voter)
#define MEMBERS_FIELDS(KEEP, PART, OMIT) KEEP(count) PART(at)
#define CONFIG_FIELDS(KEEP, PART, OMIT) KEEP(index) PART(members)
#define PROGRESS_FIELDS(KEEP, PART, OMIT)                                                          \
    KEEP(mode) KEEP(probe_sent) KEEP(match) KEEP(next) KEEP(rewound_us)
#define PEER_FIELDS(KEEP, PART, OMIT)                                                              \
    KEEP(id) KEEP(voter) KEEP(granted) KEEP(rejected) PART(progress) KEEP(snapshot_requested)      \
    KEEP(commit_sent) KEEP(awaited) KEEP(commit_due_us) KEEP(last_contact_us)                      \
    KEEP(echoed_sent_us) KEEP(echoed_round) KEEP(round_trip_us)
#define TRAIL_FIELDS(KEEP, PART, OMIT)                                                             \
    KEEP(base) KEEP(last) OMIT(totals_bytes) OMIT(capacity) OMIT(runs) KEEP(runs_count)            \
    OMIT(runs_capacity)
#define WRITES_FIELDS(KEEP, PART, OMIT)                                                            \
    OMIT(ring) OMIT(capacity) OMIT(head) KEEP(count) KEEP(last_seq)
#define FOLLOWER_FIELDS(KEEP, PART, OMIT)                                                          \
    KEEP(verified) KEEP(ack_pending) KEEP(round) KEEP(sent_us) KEEP(last_contact_us)
#define LEAD_FIELDS(KEEP, PART, OMIT)                                                              \
    KEEP(noop_index) KEEP(round) KEEP(heartbeat_due_us) KEEP(quorum_due_us) KEEP(quorum_lost)      \
    KEEP(lease_released) KEEP(transfer_target) KEEP(transfer_due_us) KEEP(transfer_sent)           \
    OMIT(reads) KEEP(reads_count) OMIT(reads_capacity) KEEP(reads_round)
#define INSTALLING_FIELDS(KEEP, PART, OMIT)                                                        \
    KEEP(last) KEEP(received_bytes) KEEP(stored_bytes) KEEP(done)
#define OUTBOX_FIELDS(KEEP, PART, OMIT)                                                            \
    OMIT(messages) OMIT(messages_count) OMIT(messages_capacity) OMIT(notes) OMIT(notes_count)      \
    OMIT(notes_capacity) OMIT(reads) OMIT(reads_count) OMIT(reads_capacity) OMIT(held)             \
    KEEP(held_count) OMIT(truncate_from) OMIT(lo) OMIT(hi) OMIT(promise_changed) OMIT(record_us)   \
    OMIT(snapshot_needed_by) OMIT(snapshot_store) OMIT(result) OMIT(propose_first)
/* The options follow from the host, and the random numbers only choose the times of timers. */
#define CORE_FIELDS(KEEP, PART, OMIT)                                                              \
    OMIT(options) OMIT(rng) KEEP(now_us) KEEP(term) KEEP(vote) KEEP(durable_term)                  \
    KEEP(durable_vote) KEEP(requested_term) KEEP(requested_vote) PART(trail) KEEP(durable_index)   \
    PART(writes) KEEP(commit_index) KEEP(role) KEEP(leader) KEEP(leader_announced)                 \
    KEEP(disk_failed) KEEP(cluster_time) KEEP(promise) KEEP(record) KEEP(quiet_until_us)           \
    KEEP(vote_floor) KEEP(election_due_us) KEEP(is_due_early) KEEP(resend_due_us)                  \
    KEEP(resend_interval_us) KEEP(urgent_until_us) KEEP(attempt) KEEP(transfer_campaign)           \
    KEEP(transfer_from) KEEP(exit_proof) KEEP(was_deposed_unanswered) PART(follower) PART(lead)    \
    OMIT(configs) KEEP(configs_count) OMIT(configs_capacity) KEEP(self_voter) KEEP(peers_count)    \
    PART(peers) PART(installing) PART(out)
#define HOST_FIELDS(KEEP, PART, OMIT)                                                              \
    KEEP(id) KEEP(process) KEEP(tick) KEEP(now_us) KEEP(timeout_us) KEEP(working_until_us)         \
    KEEP(promise) KEEP(quiet_until_us) KEEP(recorded_us) KEEP(recording_us) KEEP(disk)             \
    KEEP(pending_count) PART(pending) OMIT(core)
/* clang-format on */

/* ---- Messages -------------------------------------------------------------------------------- */

static void code_append(struct codec *c, struct raft_append *s)
{
    CODE_TABLE(APPEND_FIELDS);
}

static void code_append_reply(struct codec *c, struct raft_append_reply *s)
{
    CODE_TABLE(APPEND_REPLY_FIELDS);
}

static void code_vote(struct codec *c, struct raft_vote *s)
{
    CODE_TABLE(VOTE_FIELDS);
}

static void code_message(struct codec *c, struct raft_message *s)
{
    CODE_TABLE(MESSAGE_FIELDS);
    switch (s->type) {
    case RAFT_MESSAGE_APPEND:
        code_append(c, &s->append);
        break;
    case RAFT_MESSAGE_APPEND_REPLY:
        code_append_reply(c, &s->append_reply);
        break;
    case RAFT_MESSAGE_VOTE:
        code_vote(c, &s->vote);
        break;
    case RAFT_MESSAGE_VOTE_REPLY:
        code_bytes(c, &s->vote_reply, sizeof s->vote_reply);
        break;
    case RAFT_MESSAGE_TIMEOUT_NOW:
        code_bytes(c, &s->timeout_now, sizeof s->timeout_now);
        break;
    case RAFT_MESSAGE_INSTALL_SNAPSHOT:
    case RAFT_MESSAGE_INSTALL_SNAPSHOT_REPLY:
    case RAFT_MESSAGE_COUNT:
        ASSERT(false); /* The model takes no snapshots. */
    }
}

static void code_packet(struct codec *c, struct packet *s)
{
    CODE_TABLE(PACKET_FIELDS);
    code_message(c, &s->message);
}

/* ---- The core -------------------------------------------------------------------------------- */

static void code_member(struct codec *c, struct raft_member *s)
{
    CODE_TABLE(MEMBER_FIELDS);
}

static void code_members(struct codec *c, struct raft_members *s)
{
    CODE_TABLE(MEMBERS_FIELDS);
    for (uint32_t i = 0; i < s->count; i++) {
        code_member(c, &s->at[i]);
    }
}

static void code_config(struct codec *c, struct raft_config *s)
{
    CODE_TABLE(CONFIG_FIELDS);
    code_members(c, &s->members);
}

static void code_progress(struct codec *c, struct progress *s)
{
    CODE_TABLE(PROGRESS_FIELDS);
}

static void code_peer(struct codec *c, struct peer *s)
{
    CODE_TABLE(PEER_FIELDS);
    code_progress(c, &s->progress);
}

/* All entries have the size 0, so the totals never change. */
static void code_trail(struct codec *c, struct trail *s)
{
    CODE_TABLE(TRAIL_FIELDS);
    RESERVE(s->runs, s->runs_count, s->runs_capacity);
    code_bytes(c, s->runs, s->runs_count * sizeof *s->runs);
}

static void code_writes(struct codec *c, struct writes *s)
{
    CODE_TABLE(WRITES_FIELDS);
    ASSERT(s->count <= s->capacity);
    for (uint32_t i = 0; i < s->count; i++) {
        code_bytes(c, &s->ring[(s->head + i) % s->capacity], sizeof *s->ring);
    }
}

static void code_follower(struct codec *c, struct raft *r)
{
    __typeof__(r->follower) *s = &r->follower;
    CODE_TABLE(FOLLOWER_FIELDS);
}

static void code_lead(struct codec *c, struct raft *r)
{
    __typeof__(r->lead) *s = &r->lead;
    CODE_TABLE(LEAD_FIELDS);
    RESERVE(s->reads, s->reads_count, s->reads_capacity);
    code_bytes(c, s->reads, s->reads_count * sizeof *s->reads);
}

static void code_installing(struct codec *c, struct raft *r)
{
    __typeof__(r->installing) *s = &r->installing;
    CODE_TABLE(INSTALLING_FIELDS);
}

static void code_outbox(struct codec *c, struct outbox *s)
{
    CODE_TABLE(OUTBOX_FIELDS);
    for (uint32_t i = 0; i < s->held_count; i++) {
        code_message(c, &s->held[i]);
    }
}

static void code_core(struct codec *c, struct raft *s)
{
    CODE_TABLE(CORE_FIELDS);
    code_trail(c, &s->trail);
    code_writes(c, &s->writes);
    code_follower(c, s);
    code_lead(c, s);
    RESERVE(s->configs, s->configs_count, s->configs_capacity);
    for (uint32_t i = 0; i < s->configs_count; i++) {
        code_config(c, &s->configs[i]);
    }
    for (uint32_t i = 0; i < s->peers_count; i++) {
        code_peer(c, &s->peers[i]);
    }
    code_installing(c, s);
    code_outbox(c, &s->out);
}

static void code_host(struct codec *c, struct host *s)
{
    CODE_TABLE(HOST_FIELDS);
    code_bytes(c, s->pending, s->pending_count * sizeof *s->pending);
    code_core(c, s->core);
}

/* ---- Interface ------------------------------------------------------------------------------- */

void encode_host(struct host *h, struct buffer *out)
{
    code_host(&(struct codec){.out = out}, h);
}

void encode_packet(struct packet *packet, struct buffer *out)
{
    code_packet(&(struct codec){.out = out}, packet);
}

void decode_host(struct bytes encoded, struct host *h)
{
    struct codec c = {.in = encoded.data};
    code_host(&c, h);
    ASSERT(c.in == encoded.data + encoded.size);
    h->core->options = host_options(h);
}
