#include "node/membership/updates.h"

#include "node/node_internal.h"

static void emit_member_events(struct node *n, const struct membership *from,
                               const struct membership *to, raft_index index)
{
    for (uint32_t i = 0; i < to->count; i++) {
        const struct membership_member *before = membership_find(from, to->at[i].id);
        if (before == NULL) {
            hook_events_member(n, "member_added", &to->at[i], index);
        } else if (to->at[i].voter && !before->voter) {
            hook_events_member(n, "member_promoted", &to->at[i], index);
        }
    }
    for (uint32_t i = 0; i < from->count; i++) {
        if (membership_find(to, from->at[i].id) == NULL) {
            hook_events_member(n, "member_removed", &from->at[i], index);
        }
    }
}

void members_applied(struct node *n, raft_index index)
{
    struct members *m = &n->members;
    /* stack[0] is the committed membership, and the later elements have not been applied yet. */
    size_t at = m->count - 1;
    while (at > 0 && m->stack[at].index != index) {
        at--;
    }
    if (at == 0) {
        return; /* Already installed from a snapshot. */
    }
    if (index > n->catch_up.replay_index) { /* An entry that is replayed at startup is not news. */
        emit_member_events(n, &m->stack[at - 1].members, &m->stack[at].members, index);
    }
    members_compact(n, index);
    if (n->started) {
        peers_sync_members(n);
        roster_broadcast(n);
    }
}

void members_apply_through(struct node *n, raft_index index)
{
    /* Each call drops the oldest element, which moves the next unapplied one to stack[1]. */
    while (n->members.count > 1 && n->members.stack[1].index <= index) {
        members_applied(n, n->members.stack[1].index);
    }
}

/* Addresses have their own versions (address_book.h), so even an outdated roster can update them. */
static void learn_addresses(struct node *n, const struct membership *source)
{
    if (address_book_merge(&n->address_book, members_current(n), source)) {
        peers_sync_members(n);
        roster_broadcast(n);
        reconcile_schedule(n);
        node_request_round(n);
    }
}

void roster_round(struct node *n)
{
    if (roster_members(n) != NULL) { /* The log may have added members since the roster arrived. */
        learn_addresses(n, roster_members(n));
    }
    if (n->roster.broadcast_term != node_last_pos(n).term) {
        roster_broadcast(n);
    }
}

void roster_receive(struct node *n, raft_id from, struct bytes encoded)
{
    struct roster next, *current = &n->roster.received;
    enum err e = roster_decode(encoded, &next);
    if (e != ERR_OK) {
        node_log_dropped_frame(n, from, "malformed member list", e);
        return;
    }
    learn_addresses(n, &next.members);
    bool is_ahead_of_log = raft_pos_before(node_last_pos(n), next.pos);
    bool is_superseded = raft_pos_before(next.pos, current->pos);
    if (!is_ahead_of_log || is_superseded) {
        return;
    }
    /* The sender may not know yet that the latest removal is committed. */
    if (current->members.removed_count > 0) {
        membership_record_removal(&next.members,
                                  current->members.removed[current->members.removed_count - 1]);
    }
    *current = next;
    peers_sync_members(n);
}
