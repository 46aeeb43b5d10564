/* Handles client requests to add, promote or remove a member (thesis §4). Followers forward the
 * request. The leader proposes the new configuration and replies when it commits. Requests that
 * change nothing also wait for a commit; see change.is_noop. */
#include <stdio.h>
#include <string.h>

#include "base/min.h"
#include "node/node_internal.h"

enum { RETRY_US = 20000 }; /* Retry interval while the core is busy. */

/* Returns true once the entry for the change has been appended. */
static bool is_in_log(const struct change *c)
{
    return c->at.index != 0;
}

static void reject_request(struct node *n, const struct change_request *q, enum err err,
                           const char *message)
{
    node_reply_later(n, q->reply, q->ctx, &(struct node_reply){.err = err, .message = message});
}

/* Ends the change in progress, if there is one, and replies to its request. */
static void finish_change(struct node *n, enum err err, const char *message)
{
    struct change *c = &n->change;
    if (!c->active) {
        return;
    }
    c->active = false;
    struct buffer members = {0};
    if (err == ERR_OK && c->request.change.kind == MEMBER_CHANGE_JOIN) {
        bootstrap_write_reply(n, c->request.change.id, &members);
    } else if (err == ERR_OK) {
        member_list_write_all(n, &members);
    }
    node_reply_later(
        n, c->request.reply, c->request.ctx,
        &(struct node_reply){.err = err, .message = message, .result = buffer_bytes(&members)});
    buffer_close(&members);
}

/* ---- the leader ----------------------------------------------------------------------------- */

/* Returns true if the peer has timed out. The timeout starts no earlier than this node's
 * election. */
static bool is_unresponsive(const struct node *n, raft_id id)
{
    for (uint32_t i = 0; i < raft_peers_count(n->raft); i++) {
        struct raft_peer_status peer = raft_peer_status(n->raft, i);
        if (peer.id == id) {
            uint64_t since_us = max_u64(peer.last_contact_us, n->presence.leader_since_us);
            return node_now(n) - since_us >= raft_stall_timeout_us(&n->options.raft);
        }
    }
    return false;
}

static bool is_alive(struct node *n, const struct membership_member *m)
{
    const struct peer_link *link = peers_find(n, m->id);
    return m->id == n->id || (link != NULL && link->up && !is_unresponsive(n, m->id));
}

/* Rejects the replacement of a member that is still running. Errors: CONFLICT. */
static enum err check_replacement(struct node *n, const struct member_change *change,
                                  struct errmsg *errmsg)
{
    const struct membership_member *m = membership_find_name(members_current(n), change->name);
    if (change->kind != MEMBER_CHANGE_REPLACE || m == NULL || !is_alive(n, m)) {
        return ERR_OK;
    }
    return err_format(
        errmsg, ERR_CONFLICT,
        "%s is still running, or failed only seconds ago. Stop it and try again, or add "
        "the new host (moonkeeper invite) and then remove %s",
        change->name, change->name);
}

/* Rejects a removal that would leave too few reachable voters for a quorum. Errors: CONFLICT. */
static enum err check_removal(struct node *n, const struct member_change *change,
                              struct errmsg *errmsg)
{
    const struct membership *members = members_current(n);
    const struct membership_member *removed = membership_find_name(members, change->name);
    if (change->kind != MEMBER_CHANGE_REMOVE || removed == NULL || !removed->voter) {
        return ERR_OK;
    }
    const char *unreachable = "";
    uint32_t voters = 0, live_voters = 0;
    for (uint32_t i = 0; i < members->count; i++) {
        const struct membership_member *m = &members->at[i];
        if (!m->voter || m == removed) {
            continue;
        }
        voters++;
        if (is_alive(n, m)) {
            live_voters++;
        } else {
            unreachable = m->name;
        }
    }
    if (voters == 0 || live_voters > voters / 2) {
        return ERR_OK;
    }
    return err_format(
        errmsg, ERR_CONFLICT,
        "%s is unreachable, so removing %s would lose the quorum; remove or replace %s first",
        unreachable, change->name, unreachable);
}

/* Applies a change to members if it is safe. Errors: CONFLICT; see also member_change_apply(). */
static enum err apply_if_safe(struct node *n, const struct member_change *change,
                              struct membership *members, struct errmsg *errmsg)
{
    enum err err = check_replacement(n, change, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    err = check_removal(n, change, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    return member_change_apply(members, change, node_cluster_time_ms(n), errmsg);
}

/* Tries to append the entry for the change in progress. If a temporary obstacle leaves c->at unset,
 * change_tick() tries again. */
static void propose(struct node *n)
{
    struct change *c = &n->change;
    c->tried = true;
    c->retry_us = node_now(n) + RETRY_US;
    if (!node_is_leader(n)) {
        finish_change(n, ERR_NOT_LEADER, NULL);
        return;
    }
    struct membership members = *members_current(n);
    address_book_apply(&n->address_book, &members);
    c->errmsg = (struct errmsg){""};
    enum err err = apply_if_safe(n, &c->request.change, &members, &c->errmsg);
    if (err == ERR_BUSY) {
        return; /* The node to promote has not joined yet. */
    }
    c->is_noop = err != ERR_OK;
    c->result = err == ERR_EXISTS ? ERR_OK : err; /* A change that is in effect has succeeded. */
    err = c->is_noop ? batch_propose_time(n, &c->at) : batch_propose_config(n, &members, &c->at);
    /* Retry if the previous change or the term's no-op is uncommitted, or the learner is still
     * catching up. */
    bool retry = err == ERR_BUSY || err == ERR_CONFLICT;
    if (err != ERR_OK && !retry) {
        finish_change(n, err, NULL);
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
    if (pos.term != c->at.term) {
        finish_change(n, ERR_NOT_LEADER, "membership change aborted by a leader change; try again");
    } else if (c->is_noop && c->result != ERR_OK) {
        finish_change(n, c->result, c->errmsg.text);
    } else {
        finish_change(n, ERR_OK, NULL);
    }
}

void change_on_snapshot_installed(struct node *n)
{
    const struct change *c = &n->change;
    if (is_in_log(c) && c->at.index <= n->apply.last_applied) {
        finish_change(n, ERR_OUTCOME_UNKNOWN,
                      "leadership was lost and the outcome of the change is unknown; check "
                      "moonkeeper members");
    }
}

/* Returns true if another leader has replaced or truncated the uncommitted entry. A committed index
 * is left to change_applied(), because its term may no longer be in the log. */
static bool is_entry_overwritten(const struct node *n)
{
    const struct change *c = &n->change;
    return c->active && is_in_log(c) && raft_term_at(n->raft, c->at.index) != c->at.term &&
           c->at.index > n->commit_index;
}

/* ---- Request handling ------------------------------------------------------------------------ */

static bool is_stopping(const struct node *n)
{
    return n->failed || n->shutdown.stage >= SHUTDOWN_DRAIN;
}

static void forward_to_leader(struct node *n, const struct change_request *q)
{
    const struct peer_link *link = peers_find(n, raft_leader(n->raft));
    if (link == NULL || !link->up) {
        reject_request(n, q, ERR_NOT_LEADER, "no leader is available");
        return;
    }
    if (peer_rpc_is_full(n)) {
        reject_request(n, q, ERR_BUSY, NULL);
        return;
    }
    const struct membership_member *m = membership_find_name(members_current(n), q->change.name);
    const struct peer_rpc_call call = {
        .to = link->id,
        .method = q->method,
        .timeout_us = q->timeout_us,
        .mutating = true,
        .removes_self = q->change.kind == MEMBER_CHANGE_REMOVE && m != NULL && m->id == n->id,
        .reply = q->reply,
        .ctx = q->ctx,
    };
    peer_rpc_send(n, &call, q->params);
}

void change_on_removed(struct node *n)
{
    struct buffer members = {0};
    member_list_write_all(n, &members);
    peer_rpc_confirm_removal(n, buffer_bytes(&members));
    buffer_close(&members);
}

/* Returns true for a join whose token matches no invitation in any retained configuration. Such
 * requests are rejected immediately, so that token guessing cannot consume log entries or delay
 * other changes. */
static bool has_unknown_token(const struct node *n, const struct member_change *change,
                              struct errmsg *errmsg)
{
    if (change->kind != MEMBER_CHANGE_JOIN) {
        return false;
    }
    for (size_t i = 0; i < n->members.count; i++) {
        struct membership members = n->members.stack[i].members;
        if (member_change_apply(&members, change, node_cluster_time_ms(n), errmsg) != ERR_DENIED) {
            return false;
        }
    }
    return true;
}

/* Only a leader that holds a lease is certain to know about every invitation. A follower forwards
 * the request only if few other requests are pending, so that unauthenticated clients cannot fill
 * the relay queue. */
static void handle_unknown_token(struct node *n, const struct change_request *q,
                                 const struct errmsg *errmsg)
{
    enum { PENDING_MAX = 16 };
    const struct peer_link *leader = peers_find(n, raft_leader(n->raft));
    const bool can_forward =
        !is_stopping(n) && leader != NULL && leader->up && n->peer_rpc.count < PENDING_MAX;
    if (node_is_leader(n) && raft_has_lease(n->raft, node_now(n))) {
        reject_request(n, q, ERR_DENIED, errmsg->text);
    } else if (can_forward) {
        forward_to_leader(n, q);
    } else {
        reject_request(n, q, ERR_BUSY,
                       "cannot verify the token: no leader is available. Try again");
    }
}

static bool has_invalid_address(const struct node *n, const struct member_change *change,
                                struct errmsg *errmsg)
{
    return change->address[0] != 0 && n->options.check_address != NULL &&
           n->options.check_address(change->address, errmsg) != ERR_OK;
}

void change_begin(struct node *n, const struct change_request *q)
{
    struct errmsg errmsg = {""};
    if (has_unknown_token(n, &q->change, &errmsg)) {
        handle_unknown_token(n, q, &errmsg);
    } else if (has_invalid_address(n, &q->change, &errmsg)) {
        reject_request(n, q, ERR_INVALID, errmsg.text);
    } else if (is_stopping(n)) {
        reject_request(n, q, ERR_SHUTDOWN, NULL);
    } else if (!node_is_leader(n)) {
        forward_to_leader(n, q);
    } else if (n->change.active) {
        reject_request(n, q, ERR_BUSY, "another membership change is in progress");
    } else {
        n->change = (struct change){
            .active = true, .request = *q, .deadline_us = node_now(n) + q->timeout_us};
        node_request_round(n);
    }
}

/* ---- Timers ---------------------------------------------------------------------------------- */

static void time_out(struct node *n)
{
    const struct change *c = &n->change;
    if (c->is_noop) {
        /* A redundant request may repeat an uncommitted change that can still take effect. */
        finish_change(n, c->result == ERR_OK ? ERR_OUTCOME_UNKNOWN : ERR_TIMEOUT,
                      "timed out confirming the membership: the leader cannot reach a quorum");
    } else if (is_in_log(c)) {
        finish_change(n, ERR_OUTCOME_UNKNOWN,
                      "the change is in the log but not committed yet; check moonkeeper members");
    } else if (c->request.change.kind == MEMBER_CHANGE_PROMOTE) {
        finish_change(n, ERR_TIMEOUT,
                      "the learner is not running or has not caught up, or the previous "
                      "change is not committed yet");
    } else {
        finish_change(n, ERR_TIMEOUT, "the previous membership change is not committed yet");
    }
}

static bool awaits_retry(const struct change *c)
{
    return c->tried && !is_in_log(c);
}

void change_tick(struct node *n, uint64_t now_us)
{
    const struct change *c = &n->change;
    if (!c->active) {
        return;
    }
    if (is_entry_overwritten(n)) {
        finish_change(n, ERR_NOT_LEADER, "membership change aborted by a leader change");
    } else if (now_us >= c->deadline_us) {
        time_out(n);
    } else if (awaits_retry(c) && now_us >= c->retry_us) {
        propose(n);
    }
}

uint64_t change_deadline(const struct node *n)
{
    const struct change *c = &n->change;
    if (!c->active) {
        return UINT64_MAX;
    }
    return awaits_retry(c) ? min_u64(c->deadline_us, c->retry_us) : c->deadline_us;
}

void change_close(struct node *n)
{
    finish_change(n, is_in_log(&n->change) ? ERR_OUTCOME_UNKNOWN : ERR_SHUTDOWN, NULL);
}
