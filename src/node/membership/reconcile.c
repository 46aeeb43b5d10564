#include "node/membership/reconcile.h"

#include <stdio.h>
#include <string.h>

#include "node/node_internal.h"

enum {
    POLL_US = 100000, /* Interval of checks while a learner waits for its promotion. */
    RETRY_US = 20000, /* Delay after a proposal, which may have failed or left more to do. */
};

void reconcile_init(struct node *n)
{
    n->reconcile.due_us = UINT64_MAX;
}

void reconcile_schedule(struct node *n)
{
    if (node_is_leader(n)) {
        n->reconcile.due_us = node_now(n);
    }
}

/* Returns the joiner with this name, or else a new slot, or NULL if there is no room. */
static struct membership_member *find_or_add_joiner(struct reconcile *reconcile, const char *name)
{
    for (uint32_t i = 0; i < reconcile->joiners_count; i++) {
        if (strcmp(reconcile->joiners[i].name, name) == 0) {
            return &reconcile->joiners[i];
        }
    }
    if (reconcile->joiners_count == JOINERS_MAX) {
        return NULL;
    }
    return &reconcile->joiners[reconcile->joiners_count++];
}

void reconcile_on_new_peer(struct node *n, const struct node_peer *peer)
{
    if (membership_find_invitation(members_current(n), peer->name) == NULL || !node_is_leader(n)) {
        return;
    }
    struct membership_member *joiner = find_or_add_joiner(&n->reconcile, peer->name);
    if (joiner == NULL) {
        return; /* The peer will be contacted again. */
    }
    joiner->id = peer->id;
    membership_set_key(joiner, peer->key);
    snprintf(joiner->name, sizeof joiner->name, "%s", peer->name);
    reconcile_schedule(n);
}

/* ---- Changes --------------------------------------------------------------------------------- */

/* Returns true if the joiner is neither a current nor a former member. */
static bool is_newcomer(const struct membership *m, const struct membership_member *joiner)
{
    return membership_find(m, joiner->id) == NULL && !membership_was_removed(m, joiner->id) &&
           !membership_key_was_removed(m, joiner->key);
}

/* Adds one joiner to m, or returns false. The joiner stays queued, because the proposal can fail. It
 * is dropped by a later call, when it is no longer eligible. */
static bool admit_joiner(struct node *n, struct membership *m)
{
    struct reconcile *reconcile = &n->reconcile;
    while (reconcile->joiners_count > 0) {
        const struct membership_member *joiner = &reconcile->joiners[reconcile->joiners_count - 1];
        const struct membership_invitation *invited = membership_find_invitation(m, joiner->name);
        /* An invitation with a token is redeemed only by a join request that presents the token. */
        if (invited != NULL && !membership_has_token(invited) && is_newcomer(m, joiner)) {
            struct membership_member member = {.id = joiner->id, .will_vote = invited->will_vote};
            memcpy(member.name, invited->name, sizeof member.name);
            memcpy(member.address, invited->address, sizeof member.address);
            membership_set_key(&member, joiner->key);
            membership_withdraw(m, invited);
            m->at[m->count++] = member;
            return true;
        }
        reconcile->joiners_count--;
    }
    return false;
}

/* Returns true if the peer is at most one send window behind. n->status must be current. */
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

/* Promotes one learner in m, or returns false. An even number of voters adds no fault tolerance, so
 * an odd-sized cluster waits until two learners are ready and promotes them consecutively. */
static bool promote_learner(struct node *n, struct membership *m)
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
    const uint32_t needed_count = voters % 2 == 0 ? 1 : 2;
    if (ready_count < needed_count) {
        return false;
    }
    ready->voter = true;
    ready->will_vote = false;
    return true;
}

static bool has_pending_promotion(const struct membership *m)
{
    for (uint32_t i = 0; i < m->count; i++) {
        if (m->at[i].will_vote) {
            return true;
        }
    }
    return false;
}

/* ---- Timers ---------------------------------------------------------------------------------- */

void reconcile_tick(struct node *n, uint64_t now_us)
{
    struct reconcile *reconcile = &n->reconcile;
    if (now_us < reconcile->due_us) {
        return;
    }
    reconcile->due_us = UINT64_MAX;
    if (!node_is_leader(n)) {
        reconcile->joiners_count = 0;
        return;
    }
    struct membership members = *members_current(n);
    /* Each step edits the copy and returns true if it did. Only one change is proposed at a time. */
    if (admit_joiner(n, &members) || promote_learner(n, &members) ||
        address_book_apply(&n->address_book, &members)) {
        struct raft_pos at;
        batch_propose_config(n, &members, &at); /* Fails if another change is in progress. */
        reconcile->due_us = now_us + RETRY_US;
    } else if (has_pending_promotion(&members)) {
        reconcile->due_us = now_us + POLL_US;
    }
}

uint64_t reconcile_deadline(const struct node *n)
{
    return n->reconcile.due_us;
}
