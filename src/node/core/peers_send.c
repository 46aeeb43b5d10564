/* Encodes and sends Raft messages. Entry bodies come from the log cache. For a lagging follower
 * they are read from disk, and its appends are queued in order. */
#include <stdlib.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "node/node_internal.h"

enum {
    HELD_MAX = 64,            /* Queued appends per peer; the core retransmits any excess. */
    READ_BYTES_MAX = 1 << 20, /* Per disk read. */
};

/* ---- Frames and cached entries --------------------------------------------------------------- */

void peers_send_frame(struct node *n, raft_id to, struct bytes frame)
{
    struct slice copy = slice_copy(frame);
    n->ports.transport->send(n->ports.transport->ctx, to, copy);
    slice_close(&copy);
}

void peers_send_urgent(struct node *n, raft_id to, struct bytes frame)
{
    struct slice copy = slice_copy(frame);
    n->ports.transport->send_urgent(n->ports.transport->ctx, to, copy);
    slice_close(&copy);
}

bool peers_send_low_priority(struct node *n, raft_id to, struct bytes frame)
{
    struct slice copy = slice_copy(frame);
    bool taken = transport_send_low_priority(n->ports.transport, to, copy);
    slice_close(&copy);
    if (taken) {
        n->counters.messages_sent++;
    } else {
        n->counters.messages_dropped++;
    }
    return taken;
}

struct store_entry *peers_store_entries(struct node *n, raft_index lo, raft_index hi)
{
    struct peers *s = &n->peers;
    size_t count = hi - lo;
    if (count > s->writes_capacity) {
        s->writes_capacity = count;
        s->writes = alloc_resize(s->writes, count, sizeof *s->writes);
    }
    for (size_t i = 0; i < count; i++) {
        const struct log_cache_entry *entry = log_cache_at(&n->log, lo + i);
        ASSERT(entry != NULL);
        s->writes[i] = (struct store_entry){.term = entry->term, .body = entry->body};
    }
    return s->writes;
}

static struct wire_entry *scratch_entries(struct peers *s, size_t count)
{
    if (count > s->entries_capacity) {
        s->entries_capacity = count;
        s->entries = alloc_resize(s->entries, count, sizeof *s->entries);
    }
    return s->entries;
}

static void encode_and_send(struct node *n, const struct raft_message *m,
                            const struct wire_entry *entries)
{
    buffer_clear(&n->scratch);
    raft_message_encode(m, entries, n->peers.chunk, &n->scratch);
    peers_send_frame(n, m->to, buffer_bytes(&n->scratch));
}

static bool is_same_append(const struct raft_message *a, const struct raft_message *b)
{
    return a->term == b->term && a->append.prev.index == b->append.prev.index &&
           a->append.prev.term == b->append.prev.term && a->append.count == b->append.count &&
           a->append.commit_index == b->append.commit_index && a->append.round == b->append.round &&
           a->append.sent_us == b->append.sent_us && a->append.lease_us == b->append.lease_us;
}

/* Sends an append from the log cache. Returns false on a cache miss. */
static bool send_append_from_cache(struct node *n, const struct raft_message *m)
{
    struct peers *s = &n->peers;
    if (s->last_frame.owner != NULL && is_same_append(m, &s->last)) {
        n->ports.transport->send(n->ports.transport->ctx, m->to, s->last_frame);
        return true;
    }
    struct wire_entry *entries = scratch_entries(s, m->append.count);
    for (uint32_t i = 0; i < m->append.count; i++) {
        const struct log_cache_entry *entry = log_cache_at(&n->log, m->append.prev.index + 1 + i);
        if (entry == NULL) {
            return false;
        }
        entries[i] = (struct wire_entry){.term = entry->term, .body = slice_bytes(entry->body)};
    }
    buffer_clear(&n->scratch);
    raft_message_encode(m, entries, (struct bytes){0}, &n->scratch);
    slice_close(&s->last_frame);
    s->last_frame = slice_copy(buffer_bytes(&n->scratch));
    s->last = *m;
    n->ports.transport->send(n->ports.transport->ctx, m->to, s->last_frame);
    return true;
}

/* ---- Appends that wait for a disk read ------------------------------------------------------- */

static void drain_held_appends(struct node *n, struct peer_link *link);

static void drop_first_held(struct peer_link *link)
{
    struct held_append *held = STAILQ_FIRST(&link->held);
    STAILQ_REMOVE_HEAD(&link->held, queue_link);
    link->held_count--;
    free(held);
}

void peers_drop_held(struct peer_link *link)
{
    while (!STAILQ_EMPTY(&link->held)) {
        drop_first_held(link);
    }
}

/* Returns true if this node is still the leader in the message's term, which guarantees that the
 * log has not been truncated. */
static bool is_still_leader(const struct node *n, const struct held_append *held)
{
    return node_is_leader(n) && raft_current_term(n->raft) == held->message.term;
}

/* Sends the entries read from disk if they are still valid. Returns true if held has entries left
 * to read, which can happen because a read stops at a segment boundary. */
static bool send_held(struct node *n, struct peer_link *link, struct held_append *held)
{
    struct raft_message *m = &held->message;
    if (!is_still_leader(n, held) || !link->up) {
        return false;
    }
    uint32_t count = link->read.count < m->append.count ? link->read.count : m->append.count;
    struct wire_entry *entries = scratch_entries(&n->peers, count);
    for (uint32_t i = 0; i < count; i++) {
        const struct store_entry *read = &link->read.entries[i];
        if (read->term != raft_term_at(n->raft, m->append.prev.index + 1 + i)) {
            count = i;
            break;
        }
        entries[i] = (struct wire_entry){.term = read->term, .body = slice_bytes(read->body)};
    }
    if (count == 0) {
        return false;
    }
    uint32_t rest = m->append.count - count;
    m->append.count = count;
    encode_and_send(n, m, entries);
    /* The remainder in the queue is an append of the unsent entries. */
    m->append.prev.index += count;
    m->append.prev.term = entries[count - 1].term;
    m->append.count = rest;
    return rest > 0;
}

/* Handles a failed read, whose append the core will retransmit. If the damaged entries have been
 * applied, a repair replaces them with a snapshot (apply/repair.h). Any other damage is fatal for a
 * leader: it could never replicate the entries, yet its heartbeats would prevent an election. */
static void on_read_failed(struct node *n, const struct peer_link *link,
                           const struct held_append *held)
{
    const struct store_read *read = &link->read;
    log_warn(n->ports.log, "cannot read entries for follower",
             log_text("peer", members_name(n, link->id)), log_text("err", read->errmsg.text));
    bool permanent = read->err == ERR_CORRUPT || read->err == ERR_IO;
    if (permanent && read->lo > n->apply.last_applied && is_still_leader(n, held)) {
        node_on_disk_failed(n, read->err, &read->errmsg);
    }
}

static void on_read_done(struct store_read *read)
{
    struct peer_link *link = (struct peer_link *)((char *)read - offsetof(struct peer_link, read));
    struct node *n = read->ctx;
    struct held_append *held = STAILQ_FIRST(&link->held);
    if (held != NULL && read->err != ERR_OK) {
        on_read_failed(n, link, held);
        drop_first_held(link);
    } else if (held != NULL) {
        const bool has_more = send_held(n, link, held);
        if (!has_more) {
            drop_first_held(link);
        }
    }
    store_read_close(read);
    link->reading = false; /* Cleared last, because the flag keeps the link from being freed. */
    drain_held_appends(n, link);
}

static void read_entries(struct node *n, struct peer_link *link, const struct raft_append *append)
{
    link->reading = true;
    link->read = (struct store_read){
        .lo = append->prev.index + 1,
        .hi = append->prev.index + 1 + append->count,
        .bytes_max = READ_BYTES_MAX,
        .done = on_read_done,
        .ctx = n,
    };
    store_read(n->store, &link->read);
}

/* Sends queued appends from the cache and starts a disk read on the first cache miss. */
static void drain_held_appends(struct node *n, struct peer_link *link)
{
    if (link->reading || n->failed) {
        return;
    }
    while (!STAILQ_EMPTY(&link->held)) {
        const struct held_append *held = STAILQ_FIRST(&link->held);
        const bool is_wanted = is_still_leader(n, held) && link->up;
        if (is_wanted && !send_append_from_cache(n, &held->message)) {
            read_entries(n, link, &held->message.append);
            return;
        }
        drop_first_held(link);
    }
}

/* Drops queued appends superseded by a retransmission from prev, except for one with a read in
 * progress. */
static void drop_superseded(struct peer_link *link, raft_index prev)
{
    struct held_append *held = STAILQ_FIRST(&link->held);
    if (held != NULL && link->reading) {
        held = STAILQ_NEXT(held, queue_link);
    }
    while (held != NULL) {
        struct held_append *next = STAILQ_NEXT(held, queue_link);
        if (held->message.append.prev.index >= prev) {
            STAILQ_REMOVE(&link->held, held, held_append, queue_link);
            link->held_count--;
            free(held);
        }
        held = next;
    }
}

static void hold_append(struct node *n, struct peer_link *link, const struct raft_message *m)
{
    drop_superseded(link, m->append.prev.index);
    if (link->held_count >= HELD_MAX) {
        return;
    }
    struct held_append *held = NEW(struct held_append);
    held->message = *m;
    STAILQ_INSERT_TAIL(&link->held, held, queue_link);
    link->held_count++;
    drain_held_appends(n, link);
}

/* ---- Choosing how to send a message ---------------------------------------------------------- */

static void send_urgent(struct node *n, const struct raft_message *m)
{
    buffer_clear(&n->scratch);
    raft_message_encode(m, NULL, (struct bytes){0}, &n->scratch);
    peers_send_urgent(n, m->to, buffer_bytes(&n->scratch));
}

/* Returns true for the small messages that leases and elections depend on. */
static bool is_urgent(enum raft_message_type type)
{
    return type != RAFT_MESSAGE_APPEND && type != RAFT_MESSAGE_INSTALL_SNAPSHOT;
}

/* A heartbeat overtakes any queued appends, so its prev is set to the position that precedes them.
 * Otherwise the follower would reject the heartbeat and trigger a retransmission. */
static void send_heartbeat(struct node *n, const struct raft_message *m)
{
    struct raft_message heartbeat = *m;
    const struct peer_link *link = peers_find(n, m->to);
    const struct held_append *held = link != NULL ? STAILQ_FIRST(&link->held) : NULL;
    for (; held != NULL; held = STAILQ_NEXT(held, queue_link)) {
        const struct raft_append *queued = &held->message.append;
        if (held->message.term == m->term && queued->prev.index < heartbeat.append.prev.index) {
            heartbeat.append.prev = queued->prev;
        }
    }
    encode_and_send(n, &heartbeat, NULL);
    /* The heartbeat above is sent in order so that lost appends can be detected. On a congested
     * link, a second heartbeat bypasses the queue to renew the lease. Its previous position is
     * zero, which matches any log. */
    if (transport_is_congested(n->ports.transport, m->to)) {
        heartbeat.append.prev = (struct raft_pos){0};
        send_urgent(n, &heartbeat);
    }
}

static void send_append(struct node *n, const struct raft_message *m)
{
    struct peer_link *link = peers_find(n, m->to);
    if (link == NULL) {
        return;
    }
    /* An append must not overtake the appends that wait for a disk read. */
    if (link->held_count > 0 || !send_append_from_cache(n, m)) {
        hold_append(n, link, m);
    }
}

void peers_send(struct node *n, const struct raft_message *m)
{
    if (is_urgent(m->type) && transport_is_congested(n->ports.transport, m->to)) {
        send_urgent(n, m);
    } else if (m->type != RAFT_MESSAGE_APPEND) {
        encode_and_send(n, m, NULL);
    } else if (m->append.count == 0) {
        send_heartbeat(n, m);
    } else {
        send_append(n, m);
    }
}
