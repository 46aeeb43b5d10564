/* The leader tracks which members are online and broadcasts its view. Each node reports changes to
 * its scripts as node_online and node_offline events.
 *
 *   notify  online [term, seq, [[id, online, last_seen_ms], ...]]
 *
 * Presence is not stored in the log, because flaky links would bloat it and no safety property
 * depends on presence. The full view is sent on every change, on each new link and periodically, so
 * lost frames are harmless. Within a term, the highest sequence number wins. A new leader starts
 * from the last view it received.
 *
 * A member goes offline after two election timeouts without contact and returns after the same
 * period of continuous contact. This hold time doubles whenever the member flaps. A leader without
 * a quorum sends no updates, because it may be the partitioned node. A member that has diverged
 * counts as silent, because it runs no apps. */
#include <string.h>

#include "base/min.h"
#include "node/node_internal.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum {
    CHECKS_PER_TIMEOUT = 4,
    HEARTBEATS_PER_UPDATE = 10,
    FLAP_US = 60000000,     /* A shorter online period counts as flapping. */
    HOLD_US_MAX = 30000000, /* Maximum hold time. */
};

/* ---- Presence table -------------------------------------------------------------------------- */

static struct presence_member *find_member(struct node *n, raft_id id)
{
    for (uint32_t i = 0; i < n->presence.count; i++) {
        if (n->presence.members[i].id == id) {
            return &n->presence.members[i];
        }
    }
    return NULL;
}

/* Finds or creates a member's record. Returns NULL for non-members. */
static struct presence_member *find_or_add_member(struct node *n, raft_id id)
{
    struct presence *p = &n->presence;
    struct presence_member *m = find_member(n, id);
    if (m == NULL && p->count < RAFT_MEMBERS_MAX &&
        membership_find(members_current(n), id) != NULL) {
        m = &p->members[p->count++];
        *m = (struct presence_member){.id = id};
    }
    return m;
}

static void prune_removed_members(struct node *n)
{
    struct presence *p = &n->presence;
    for (uint32_t i = p->count; i-- > 0;) {
        if (membership_find(members_current(n), p->members[i].id) == NULL) {
            p->members[i] = p->members[--p->count];
        }
    }
}

bool presence_is_online(struct node *n, raft_id id)
{
    const struct presence_member *m = find_member(n, id);
    return m != NULL && m->known && m->online;
}

/* Updates a member's status. Returns true if it changed. */
static bool set_status(struct node *n, struct presence_member *m, bool online, int64_t seen_ms)
{
    m->seen_ms = seen_ms;
    if (m->known && m->online == online) {
        return false;
    }
    bool first = !m->known;
    m->known = true;
    m->online = online;
    n->view_stale = true;
    node_request_round(n);
    hook_events_presence(n, m->id, online, seen_ms, first);
    return true;
}

/* ---- Sending updates ------------------------------------------------------------------------- */

/* Encodes the members whose status is known, under a new sequence number. */
static void encode_view(struct node *n, struct buffer *out)
{
    struct presence *p = &n->presence;
    uint32_t known = 0;
    for (uint32_t i = 0; i < p->count; i++) {
        known += p->members[i].known;
    }
    write_array(out, 3);
    write_u64(out, p->term);
    write_u64(out, ++p->seq);
    write_array(out, known);
    for (uint32_t i = 0; i < p->count; i++) {
        const struct presence_member *m = &p->members[i];
        if (m->known) {
            write_array(out, 3);
            write_u64(out, m->id);
            write_bool(out, m->online);
            write_i64(out, m->seen_ms);
        }
    }
}

/* Returns true if this node leads and has applied the no-op of its term. */
static bool is_ready_leader(const struct node *n)
{
    return node_is_leader(n) && n->hook_events.ready_term == raft_current_term(n->raft);
}

/* Sends the view to one peer, or to all peers if to is 0. */
static void send_view(struct node *n, raft_id to)
{
    struct buffer params = {0};
    encode_view(n, &params);
    for (uint32_t i = 0; i < n->peers.links_count; i++) {
        const struct peer_link *link = n->peers.links[i];
        if (link->up && (to == 0 || link->id == to)) {
            peer_rpc_notify(n, link->id, "online", buffer_bytes(&params));
        }
    }
    buffer_close(&params);
    if (to == 0) {
        n->presence.broadcast_us =
            node_now(n) + HEARTBEATS_PER_UPDATE * n->options.raft.heartbeat_us;
    }
}

void presence_link_up(struct node *n, raft_id peer)
{
    /* Until begin_term() has run, the view still carries an earlier term. */
    if (is_ready_leader(n) && n->presence.term == n->hook_events.ready_term) {
        send_view(n, peer);
    }
}

/* ---- Failure detection ----------------------------------------------------------------------- */

/* Returns how long the member must stay in contact before it is marked online again. */
static uint64_t next_hold_us(const struct node *n, const struct presence_member *m, uint64_t now_us)
{
    uint64_t min_us = raft_stall_timeout_us(&n->options.raft);
    bool flaps = m->online_us != 0 && now_us - m->online_us < FLAP_US;
    uint64_t hold_us = flaps && m->hold_us != 0 ? 2 * m->hold_us : min_us;
    return min_u64(hold_us, max_u64(min_us, HOLD_US_MAX));
}

/* Updates a peer's status from the time of its last contact. Returns true if the status changed. */
static bool check_peer(struct node *n, const struct raft_peer_status *peer, uint64_t now_us)
{
    struct presence_member *m = find_or_add_member(n, peer->id);
    if (m == NULL) {
        return false;
    }
    uint64_t silent_us = now_us - peer->last_contact_us;
    bool silent =
        silent_us >= raft_stall_timeout_us(&n->options.raft) || peers_has_withdrawn(n, peer->id);
    /* Contact before this term does not count. */
    bool contacted = peer->last_contact_us > n->presence.leader_since_us;
    if (silent || !contacted) {
        m->contact_since_us = 0;
    } else if (m->contact_since_us == 0) {
        m->contact_since_us = now_us;
    }
    int64_t seen_ms = clock_wall_ms(n->ports.clock) - (int64_t)(silent_us / 1000);
    if (silent) {
        if (m->known && !m->online) {
            return false;
        }
        m->hold_us = next_hold_us(n, m, now_us);
        /* Without a contact in this term, the time that an earlier leader reported is better. */
        bool keeps_reported_time = !contacted && m->seen_ms != 0;
        return set_status(n, m, false, keeps_reported_time ? m->seen_ms : seen_ms);
    }
    if (!m->online) {
        bool is_first_contact = !m->known && contacted;
        bool is_steady = m->contact_since_us != 0 && now_us - m->contact_since_us >= m->hold_us;
        if (!is_first_contact && !is_steady) {
            return false;
        }
        m->online_us = now_us;
    }
    return set_status(n, m, true, seen_ms);
}

/* Returns true if a quorum, including this node, is reachable. */
static bool has_quorum(const struct node *n, uint64_t now_us)
{
    const struct membership_member *self = membership_find(members_current(n), n->id);
    uint32_t voters = self != NULL && self->voter ? 1 : 0;
    uint32_t reached = voters;
    for (uint32_t i = 0; i < raft_peers_count(n->raft); i++) {
        struct raft_peer_status peer = raft_peer_status(n->raft, i);
        if (!peer.voter) {
            continue;
        }
        voters++;
        if (now_us - peer.last_contact_us < raft_stall_timeout_us(&n->options.raft)) {
            reached++;
        }
    }
    return reached >= voters / 2 + 1;
}

/* Resets the leader's bookkeeping. The members keep the status that was last reported. */
static void begin_term(struct node *n, uint64_t now_us)
{
    struct presence *p = &n->presence;
    p->term = raft_current_term(n->raft);
    p->seq = 0;
    p->leader_since_us = now_us;
    p->broadcast_us = now_us;
    for (uint32_t i = 0; i < p->count; i++) {
        p->members[i].contact_since_us = p->members[i].hold_us = p->members[i].online_us = 0;
    }
}

static void check_members(struct node *n, uint64_t now_us)
{
    bool changed = false;
    prune_removed_members(n);
    struct presence_member *self = find_or_add_member(n, n->id);
    if (self != NULL) {
        changed = set_status(n, self, !divergence_is_active(&n->divergence),
                             clock_wall_ms(n->ports.clock));
    }
    for (uint32_t i = 0; i < raft_peers_count(n->raft); i++) {
        struct raft_peer_status peer = raft_peer_status(n->raft, i);
        changed |= check_peer(n, &peer, now_us);
    }
    if (changed || now_us >= n->presence.broadcast_us) {
        send_view(n, 0);
    }
}

void presence_tick(struct node *n, uint64_t now_us)
{
    if (now_us < presence_deadline(n)) {
        return;
    }
    struct presence *p = &n->presence;
    if (p->term != raft_current_term(n->raft)) {
        begin_term(n, now_us);
    }
    p->check_us = now_us + raft_stall_timeout_us(&n->options.raft) / CHECKS_PER_TIMEOUT;
    if (has_quorum(n, now_us)) {
        check_members(n, now_us);
    }
}

uint64_t presence_deadline(const struct node *n)
{
    return is_ready_leader(n) ? n->presence.check_us : UINT64_MAX;
}

/* ---- Receiving updates ----------------------------------------------------------------------- */

void presence_on_update(struct node *n, raft_id from, struct bytes params)
{
    struct presence *p = &n->presence;
    struct reader r = reader_of(params);
    read_array_of(&r, 3);
    raft_term term = read_u64(&r);
    uint64_t seq = read_u64(&r);
    /* The list is read twice, so that a malformed update changes nothing. */
    struct reader members = r;
    uint32_t count = read_array(&r);
    for (uint32_t i = 0; i < count; i++) {
        read_array_of(&r, 3);
        read_u64(&r);
        read_bool(&r);
        read_i64(&r);
    }
    if (reader_end(&r) != ERR_OK) {
        node_log_dropped_frame(n, from, "malformed presence update", ERR_INVALID);
        return;
    }
    bool is_from_leader =
        !node_is_leader(n) && from == raft_leader(n->raft) && term == raft_current_term(n->raft);
    bool is_newer = term > p->term || (term == p->term && seq > p->seq);
    if (!is_from_leader || !is_newer) {
        return;
    }
    p->term = term;
    p->seq = seq;
    prune_removed_members(n);
    read_array(&members);
    for (uint32_t i = 0; i < count; i++) {
        read_array_of(&members, 3);
        struct presence_member *m = find_or_add_member(n, read_u64(&members));
        bool online = read_bool(&members);
        int64_t seen_ms = read_i64(&members);
        if (m != NULL) {
            set_status(n, m, online, seen_ms);
        }
    }
}
