#include "node/own_changes.h"

#include <stdio.h>
#include <string.h>

#include "node/node_internal.h"

enum { LOOK_US = 100000, RETRY_US = 20000 };

void own_changes_init(struct node *n)
{
    n->own_changes.due_us = UINT64_MAX;
}

void own_changes_review(struct node *n)
{
    if (node_is_leader(n)) {
        n->own_changes.due_us = node_now(n);
    }
}

void own_changes_met(struct node *n, const struct node_peer *peer)
{
    struct own_changes *c = &n->own_changes;
    if (membership_find_invitation(members_now(n), peer->name) == NULL || !node_is_leader(n)) {
        return;
    }
    uint32_t at = 0;
    while (at < c->newcomers_count && strcmp(c->newcomers[at].name, peer->name) != 0) {
        at++;
    }
    if (at == NEWCOMERS_MAX) {
        return; /* it answers again */
    }
    c->newcomers_count += at == c->newcomers_count;
    c->newcomers[at].id = peer->id;
    membership_set_key(&c->newcomers[at], peer->key);
    snprintf(c->newcomers[at].name, sizeof c->newcomers[at].name, "%s", peer->name);
    own_changes_review(n);
}

/* ---- the changes: each makes one step in m, or returns false --------------------------------- */

static bool admit(struct node *n, struct membership *m)
{
    struct own_changes *c = &n->own_changes;
    while (c->newcomers_count > 0) {
        const struct membership_member *newcomer = &c->newcomers[c->newcomers_count - 1];
        const struct membership_invitation *invited = membership_find_invitation(m, newcomer->name);
        if (invited != NULL && !membership_has_token(invited) &&
            membership_find(m, newcomer->id) == NULL && !membership_was_removed(m, newcomer->id) &&
            !membership_key_was_removed(m, newcomer->key)) {
            struct membership_member member = {.id = newcomer->id, .will_vote = invited->will_vote};
            memcpy(member.name, invited->name, sizeof member.name);
            memcpy(member.address, invited->address, sizeof member.address);
            membership_set_key(&member, newcomer->key);
            membership_withdraw(m, invited);
            m->at[m->count++] = member;
            return true;
        }
        c->newcomers_count--;
    }
    return false;
}

static bool has_caught_up(const struct node *n, raft_id id)
{
    for (uint32_t i = 0; i < n->status.peers_count; i++) {
        const struct raft_peer_status *p = &n->status.peers[i];
        if (p->id == id) {
            return p->mode == RAFT_REPLICATE &&
                   p->match + n->options.raft.window_entries >= n->status.last.index;
        }
    }
    return false;
}

/* 4 voters survive no more failures than 3. So with an odd number of voters it waits for two ready
 * learners, and promotes them one right after the other. */
static bool promote(struct node *n, struct membership *m)
{
    struct membership_member *ready = NULL;
    uint32_t ready_count = 0, voters = 0;
    raft_status(n->raft, &n->status);
    for (uint32_t i = 0; i < m->count; i++) {
        struct membership_member *member = &m->at[i];
        voters += member->voter;
        if (member->will_vote && has_caught_up(n, member->id)) {
            ready = member;
            ready_count++;
        }
    }
    if (ready_count < (voters % 2 == 0 ? 1 : 2)) {
        return false;
    }
    ready->voter = true;
    ready->will_vote = false;
    return true;
}

static bool has_some_to_promote(const struct membership *m)
{
    for (uint32_t i = 0; i < m->count; i++) {
        if (m->at[i].will_vote) {
            return true;
        }
    }
    return false;
}

/* ---- time ----------------------------------------------------------------------------------- */

void own_changes_tick(struct node *n, uint64_t now_us)
{
    struct own_changes *c = &n->own_changes;
    if (now_us < c->due_us) {
        return;
    }
    c->due_us = UINT64_MAX;
    if (!node_is_leader(n)) {
        c->newcomers_count = 0;
        return;
    }
    struct membership members = *members_now(n);
    if (admit(n, &members) || promote(n, &members) ||
        address_book_apply(&n->address_book, &members)) {
        struct raft_pos at;
        batch_config(n, &members, &at); /* fails while another change is under way */
        c->due_us = now_us + RETRY_US;
    } else if (has_some_to_promote(&members)) {
        c->due_us = now_us + LOOK_US;
    }
}

uint64_t own_changes_deadline(const struct node *n)
{
    return n->own_changes.due_us;
}
