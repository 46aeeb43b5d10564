#include "node/core/roster.h"

#include "node/node_internal.h"

/* Returns the newest configuration in the log that is known to be committed, even if it has not
 * been applied. This relies on a leader appending a configuration only after committing the
 * previous one. */
static const struct membership *settled_members(const struct node *n)
{
    return &n->members.stack[n->members.count > 1 ? n->members.count - 2 : 0].members;
}

/* Returns the previous configuration while a change is in progress, otherwise NULL. A leader that
 * removes itself needs its links until the change commits. A change recovered from disk does not
 * count: it may have committed long ago, and a restart must not readmit the removed member. */
static const struct membership *outgoing_members(const struct node *n)
{
    const struct members *m = &n->members;
    bool in_progress = m->count > 1 && m->stack[m->count - 1].index > n->roster.recovered_index;
    return in_progress ? settled_members(n) : NULL;
}

const struct membership *roster_members(const struct node *n)
{
    const struct raft_pos committed = {.index = n->commit_index,
                                       .term = raft_term_at(n->raft, n->commit_index)};
    return raft_pos_before(committed, n->roster.received.pos) ? &n->roster.received.members : NULL;
}

const struct membership *roster_newest_members(const struct node *n)
{
    const struct roster *received = &n->roster.received;
    return raft_pos_before(node_last_pos(n), received->pos) ? &received->members
                                                            : members_current(n);
}

/* Returns true if the log may list members whose removal the roster no longer records. A full list
 * of removals may have evicted its oldest records. */
static bool log_may_predate_removals(const struct node *n)
{
    const struct roster *received = &n->roster.received;
    return received->members.removed_count == MEMBERSHIP_REMOVED_MAX &&
           raft_pos_before(node_last_pos(n), received->pos);
}

bool roster_was_removed(const struct node *n, raft_id id)
{
    return membership_was_removed(settled_members(n), id) ||
           membership_was_removed(&n->roster.received.members, id);
}

/* Finds a trusted member by ID (0: any) and key (NULL: any). */
static const struct membership_member *find_trusted(const struct node *n, raft_id id,
                                                    const uint8_t *key)
{
    const struct membership *sources[] = {roster_members(n), members_current(n),
                                          outgoing_members(n)};
    /* If the log may list a removed member without this node's knowledge, trust only the roster. */
    size_t sources_count = log_may_predate_removals(n) ? 1 : sizeof sources / sizeof sources[0];
    for (size_t s = 0; s < sources_count; s++) {
        if (sources[s] == NULL) {
            continue;
        }
        for (uint32_t i = 0; i < sources[s]->count; i++) {
            const struct membership_member *m = &sources[s]->at[i];
            const bool matches =
                (id == 0 || m->id == id) && (key == NULL || membership_has_key(m, key));
            if (matches && !roster_was_removed(n, m->id)) {
                return m;
            }
        }
    }
    return NULL;
}

const struct membership_member *roster_find(const struct node *n, raft_id id)
{
    return id != 0 ? find_trusted(n, id, NULL) : NULL;
}

enum err node_check_key(const struct node *n, raft_id member, const uint8_t key[MEMBER_KEY_BYTES])
{
    if (find_trusted(n, member, key) != NULL) {
        return ERR_OK;
    }
    bool removed = membership_key_was_removed(settled_members(n), key) ||
                   membership_key_was_removed(&n->roster.received.members, key);
    return removed ? ERR_NOT_FOUND : ERR_DENIED;
}

/* ---- sending -------------------------------------------------------------------------------- */

/* Adds the members whose IDs and names are both new, as far as they fit. from may be NULL. */
static void add_members(const struct membership *from, struct membership *to)
{
    for (uint32_t i = 0; from != NULL && i < from->count && to->count < RAFT_MEMBERS_MAX; i++) {
        const struct membership_member *m = &from->at[i];
        if (membership_find(to, m->id) == NULL && membership_find_name(to, m->name) == NULL) {
            to->at[to->count++] = *m;
        }
    }
}

void roster_write(const struct node *n, struct buffer *out)
{
    if (raft_pos_before(node_last_pos(n), n->roster.received.pos)) {
        struct roster received = n->roster.received;
        address_book_apply(&n->address_book, &received.members);
        roster_encode(&received, out);
        return;
    }
    struct roster own = {.pos = node_last_pos(n), .members = *settled_members(n)};
    own.members.count = own.members.invited_count = 0; /* Keep only the committed removals. */
    add_members(members_current(n), &own.members);
    add_members(outgoing_members(n), &own.members);
    address_book_apply(&n->address_book, &own.members);
    roster_encode(&own, out);
}

void roster_send(struct node *n, raft_id peer)
{
    struct buffer encoded = {0};
    roster_write(n, &encoded);
    peer_rpc_notify(n, peer, "members", buffer_bytes(&encoded));
    buffer_close(&encoded);
}

void roster_broadcast(struct node *n)
{
    n->roster.broadcast_term = node_last_pos(n).term;
    for (uint32_t i = 0; i < n->peers.links_count; i++) {
        if (n->peers.links[i]->up) {
            roster_send(n, n->peers.links[i]->id);
        }
    }
}

/* ---- receiving ------------------------------------------------------------------------------ */

void roster_load(struct node *n)
{
    struct roster stored;
    n->roster.recovered_index = node_last_pos(n).index;
    if (roster_decode(buffer_bytes(&store_identity(n->store)->roster), &stored) == ERR_OK &&
        raft_pos_before(node_last_pos(n), stored.pos)) {
        n->roster.received = stored;
    }
}
