/* Changes of the membership that people ask for: one server is added as a learner, promoted to a
 * voter, or removed (thesis §4). The leader proposes the new configuration and answers when it is
 * committed. Other nodes pass the request on to the leader. A request that changes nothing is also
 * answered only after a commit: see change.judged. */
#include <stdio.h>
#include <string.h>

#include "node/node_internal.h"

enum { RETRY_US = 20000 }; /* while the core is busy: a learner catches up, a term begins */

static void refuse(struct node *n, const struct change_request *q, enum err err,
                   const char *message)
{
    node_answer_later(n, q->reply, q->ctx, &(struct node_reply){.err = err, .message = message});
}

static void finish(struct node *n, enum err err, const char *message)
{
    struct change *c = &n->change;
    if (!c->active) {
        return;
    }
    c->active = false;
    struct buffer members = {0};
    if (err == ERR_OK && c->request.wish.kind == WISH_JOIN) {
        founding_answer(n, c->request.wish.id, &members);
    } else if (err == ERR_OK) {
        status_members(n, &members);
    }
    node_answer_later(
        n, c->request.reply, c->request.ctx,
        &(struct node_reply){.err = err, .message = message, .result = buffer_bytes(&members)});
    buffer_close(&members);
}

/* ---- the leader ----------------------------------------------------------------------------- */

/* A new leader has heard nobody yet: silence counts from the beginning of its term. */
static bool is_silent(const struct node *n, raft_id id)
{
    for (uint32_t i = 0; i < raft_peers_count(n->raft); i++) {
        struct raft_peer_status peer = raft_peer_status(n->raft, i);
        uint64_t led_since_us = n->presence.led_since_us;
        uint64_t since_us = peer.heard_us > led_since_us ? peer.heard_us : led_since_us;
        if (peer.id == id) {
            return node_now(n) - since_us >= raft_patience_us(&n->options.raft);
        }
    }
    return false;
}

static bool lives(struct node *n, const struct membership_member *m)
{
    const struct outlet *o = sender_outlet(n, m->id);
    return m->id == n->id || (o != NULL && o->up && !is_silent(n, m->id));
}

static bool replaces_the_living(struct node *n, const struct wish *w, struct why *why)
{
    const struct membership_member *m = membership_find_name(members_now(n), w->name);
    bool wrong = w->kind == WISH_REPLACE && m != NULL && lives(n, m);
    if (wrong) {
        err_why(
            why, ERR_CONFLICT,
            "%s is alive. To move it to another machine, have that join first (moonkeeper invite), "
            "then remove %s; else stop it",
            w->name, w->name);
    }
    return wrong;
}

/* Without this voter, the remaining ones that answer are no majority: the cluster would stop. */
static bool removes_the_majority(struct node *n, const struct wish *w, struct why *why)
{
    const struct membership *members = members_now(n);
    const struct membership_member *gone = membership_find_name(members, w->name);
    const char *silent = "";
    uint32_t voters = 0, living = 0;
    for (uint32_t i = 0; i < members->count; i++) {
        const struct membership_member *m = &members->at[i];
        bool counts = m->voter && m != gone;
        bool is_there = counts && lives(n, m);
        voters += counts;
        living += is_there;
        silent = counts && !is_there ? m->name : silent;
    }
    bool stops =
        w->kind == WISH_REMOVE && gone != NULL && gone->voter && voters > 0 && living <= voters / 2;
    if (stops) {
        err_why(why, ERR_CONFLICT,
                "%s does not answer, and without %s the cluster would stop: remove or replace %s "
                "first",
                silent, w->name, silent);
    }
    return stops;
}

static void propose(struct node *n)
{
    struct change *c = &n->change;
    c->tried = true;
    c->retry_us = node_now(n) + RETRY_US;
    if (!node_is_leader(n)) {
        finish(n, ERR_NOT_LEADER, NULL);
        return;
    }
    struct membership members = *members_now(n);
    address_book_apply(&n->address_book, &members);
    c->why = (struct why){""};
    enum err err = replaces_the_living(n, &c->request.wish, &c->why) ||
                           removes_the_majority(n, &c->request.wish, &c->why)
                       ? ERR_CONFLICT
                       : wish_apply(&members, &c->request.wish, node_elapsed_ms(n), &c->why);
    if (err == ERR_BUSY) {
        return;
    }
    c->judged = err != ERR_OK;
    c->verdict = err == ERR_EXISTS ? ERR_OK : err;
    err = c->judged ? batch_time(n, &c->at) : batch_config(n, &members, &c->at);
    /* The core refuses it for now: the previous change or the term's first entry is not committed,
     * or the learner has not caught up. Try again later. */
    bool later = err == ERR_BUSY || err == ERR_CONFLICT;
    if (err != ERR_OK && !later) {
        finish(n, err, NULL);
    }
}

void change_round(struct node *n)
{
    if (n->change.active && !n->change.tried) {
        propose(n);
    }
}

void change_applied(struct node *n, struct raft_pos pos)
{
    struct change *c = &n->change;
    if (!c->active || pos.index != c->at.index) {
        return;
    }
    bool ours = pos.term == c->at.term;
    if (ours && c->judged) {
        finish(n, c->verdict, c->verdict != ERR_OK ? c->why.text : NULL);
        return;
    }
    finish(n, ours ? ERR_OK : ERR_NOT_LEADER,
           ours ? NULL : "leadership changed meanwhile, and the change was not made: try again");
}

void change_skipped(struct node *n)
{
    const struct change *c = &n->change;
    if (c->at.index != 0 && c->at.index <= n->apply.last_applied) {
        finish(n, ERR_OUTCOME_UNKNOWN,
               "this node has lost leadership and cannot tell whether the change was made: look at "
               "the members");
    }
}

static bool lost(const struct node *n)
{
    const struct change *c = &n->change;
    return c->active && c->at.index != 0 && raft_term_at(n->raft, c->at.index) != c->at.term &&
           c->at.index > n->commit_index;
}

/* ---- asking --------------------------------------------------------------------------------- */

static void ask_leader(struct node *n, const struct change_request *q)
{
    const struct outlet *o = sender_outlet(n, raft_leader(n->raft));
    if (o == NULL || !o->up) {
        refuse(n, q, ERR_NOT_LEADER, "there is no leader to ask");
        return;
    }
    if (relay_is_full(n)) {
        refuse(n, q, ERR_BUSY, NULL);
        return;
    }
    relay_order(n, o->id, q->method, q->params, q->timeout_us, q->reply, q->ctx);
}

/* A WISH_JOIN whose token fits no invitation, in any configuration still in the log. It is refused
 * at once: a guessed token must not cost a log entry or delay other changes. */
static bool comes_from_a_stranger(const struct node *n, const struct wish *w, struct why *why)
{
    bool known = w->kind != WISH_JOIN;
    for (size_t i = 0; i < n->members.count && !known; i++) {
        struct membership members = n->members.stack[i].members;
        known = wish_apply(&members, w, node_elapsed_ms(n), why) != ERR_DENIED;
    }
    return !known;
}

/* Only a leader with a lease knows every invitation. A follower forwards the request while few others
 * are pending, so that unauthenticated clients cannot fill the relay queue. */
static void handle_unknown_token(struct node *n, const struct change_request *q,
                                 const struct why *why)
{
    enum { PENDING_MAX = 16 };
    const struct outlet *leader = sender_outlet(n, raft_leader(n->raft));
    bool running = !n->failed && n->stop.stage < STOP_DRAIN;
    if (node_is_leader(n) && raft_has_lease(n->raft, node_now(n))) {
        refuse(n, q, ERR_DENIED, why->text);
    } else if (running && leader != NULL && leader->up && n->relay.count < PENDING_MAX) {
        ask_leader(n, q);
    } else {
        refuse(n, q, ERR_BUSY, "cannot verify the token: no leader is available. Try again");
    }
}

void change_begin(struct node *n, const struct change_request *q)
{
    struct why why = {""};
    if (comes_from_a_stranger(n, &q->wish, &why)) {
        handle_unknown_token(n, q, &why);
    } else if (q->wish.address[0] != 0 && n->options.check_address != NULL &&
               n->options.check_address(q->wish.address, &why) != ERR_OK) {
        refuse(n, q, ERR_INVALID, why.text);
    } else if (n->failed || n->stop.stage >= STOP_DRAIN) {
        refuse(n, q, ERR_SHUTDOWN, NULL);
    } else if (!node_is_leader(n)) {
        ask_leader(n, q);
    } else if (n->change.active) {
        refuse(n, q, ERR_BUSY, "another change of the membership is under way: one at a time");
    } else {
        n->change = (struct change){
            .active = true, .request = *q, .deadline_us = node_now(n) + q->timeout_us};
        node_want_round(n);
    }
}

/* ---- time ----------------------------------------------------------------------------------- */

void change_tick(struct node *n, uint64_t now_us)
{
    const struct change *c = &n->change;
    if (!c->active) {
        return;
    }
    if (lost(n)) {
        finish(n, ERR_NOT_LEADER, "leadership changed meanwhile, and the change was not made");
    } else if (now_us >= c->deadline_us && c->judged) {
        finish(n, c->verdict == ERR_OK ? ERR_OUTCOME_UNKNOWN : ERR_TIMEOUT,
               "this leader could not confirm in time who the members are: no majority answers it");
    } else if (now_us >= c->deadline_us && c->at.index != 0) {
        finish(n, ERR_OUTCOME_UNKNOWN,
               "the change is in the log and not committed yet: look at the members");
    } else if (now_us >= c->deadline_us) {
        finish(n, ERR_TIMEOUT,
               c->request.wish.kind == WISH_PROMOTE
                   ? "it has not started yet or not caught up, or the change before is not "
                     "committed yet"
                   : "the change before is not committed yet");
    } else if (c->at.index == 0 && c->tried && now_us >= c->retry_us) {
        propose(n);
    }
}

uint64_t change_deadline(const struct node *n)
{
    const struct change *c = &n->change;
    if (!c->active) {
        return UINT64_MAX;
    }
    bool waits = c->at.index != 0 || !c->tried || c->deadline_us < c->retry_us;
    return waits ? c->deadline_us : c->retry_us;
}

void change_close(struct node *n)
{
    finish(n, n->change.at.index != 0 ? ERR_OUTCOME_UNKNOWN : ERR_SHUTDOWN, NULL);
}
