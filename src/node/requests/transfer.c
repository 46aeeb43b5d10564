/* Leadership transfer (thesis §3.10). The scripts first stop their leader-only work, and the Raft
 * core then hands over the leadership. */
#include <stdlib.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/min.h"
#include "node/node_internal.h"
#include "wire/writer.h"

bool transfer_has_leader_work(const struct node *n)
{
    return n->scripts != NULL && script_host_has_leader_work(n->scripts);
}

uint64_t transfer_grace_us(const struct node *n)
{
    return n->scripts != NULL ? script_host_grace_us(n->scripts) : 0;
}

uint64_t transfer_leader_work_grace_us(const struct node *n)
{
    return transfer_has_leader_work(n) ? transfer_grace_us(n) : 0;
}

static bool is_connected_voter(struct node *n, const struct membership_member *m)
{
    const struct peer_link *link = peers_find(n, m->id);
    return m->voter && link != NULL && link->up;
}

bool transfer_has_successor(struct node *n)
{
    const struct membership *members = members_current(n);
    for (uint32_t i = 0; i < members->count; i++) {
        if (is_connected_voter(n, &members->at[i])) {
            return true;
        }
    }
    return false;
}

raft_id transfer_next_voter(struct node *n, raft_id after, bool (*accepts)(struct node *, raft_id))
{
    const struct membership *members = members_current(n);
    uint32_t first = 0;
    for (uint32_t i = 0; i < members->count; i++) {
        if (members->at[i].id == after) {
            first = i + 1;
        }
    }
    for (uint32_t i = 0; i < members->count; i++) {
        const struct membership_member *m = &members->at[(first + i) % members->count];
        if (is_connected_voter(n, m) && !peers_has_withdrawn(n, m->id) &&
            (accepts == NULL || accepts(n, m->id))) {
            return m->id;
        }
    }
    return 0;
}

/* Ends the active transfer, if any, and replies to its caller. After a failure, the leader-only
 * work resumes unless the node is stopping. */
static void complete_transfer(struct node *n, enum err err, const char *message)
{
    struct transfer *t = &n->transfer;
    if (!t->active) {
        return;
    }
    t->active = false;
    t->waiting_for_work = false;
    struct buffer result = {0};
    if (err == ERR_OK) {
        write_text(&result, members_name(n, raft_leader(n->raft)));
    } else if (n->scripts != NULL && n->shutdown.stage == SHUTDOWN_NONE) {
        script_host_resume_leader_work(n->scripts);
    }
    node_reply_later(
        n, t->reply, t->ctx,
        &(struct node_reply){.err = err, .message = message, .result = buffer_bytes(&result)});
    buffer_close(&result);
}

/* Starts the transfer in the core. Leader-only work must already have stopped. */
static void start_core_transfer(struct node *n)
{
    struct transfer *t = &n->transfer;
    ASSERT(t->active);
    t->waiting_for_work = false;
    t->deadline_us = min_u64(t->deadline_us, node_now(n) + t->timeout_us);
    struct raft_event event = {
        .type = RAFT_EVENT_TRANSFER, .now_us = node_now(n), .transfer = {.target = t->target}};
    node_turn(n, &event);
    if (n->turn_result == ERR_NOT_FOUND) {
        complete_transfer(n, ERR_NOT_FOUND, "cannot transfer leadership: no such voter");
    } else if (n->turn_result != ERR_OK) {
        complete_transfer(n, n->turn_result, NULL);
    }
}

/* A pending confirm_leadership(). */
struct leader_check {
    struct node *n;
    raft_term term;
    node_reply_fn reply;
    void *ctx;
};

static void on_leadership_confirmed(void *ctx, const struct node_reply *reply)
{
    struct leader_check c = *(struct leader_check *)ctx;
    free(ctx);
    bool is_leader = node_is_leader(c.n) && raft_current_term(c.n->raft) == c.term;
    struct buffer name = {0};
    write_text(&name, c.n->name);
    struct node_reply response = {.result = buffer_bytes(&name)};
    if (reply->err != ERR_OK) {
        response = (struct node_reply){.err = reply->err};
    } else if (!is_leader) {
        response = (struct node_reply){.err = ERR_NOT_LEADER};
    }
    node_reply(c.n, c.reply, c.ctx, &response);
    buffer_close(&name);
}

/* Handles a transfer to this node by confirming its leadership with a quorum. */
static void confirm_leadership(struct node *n, uint64_t timeout_us, node_reply_fn reply, void *ctx)
{
    struct leader_check *c = NEW(struct leader_check);
    *c = (struct leader_check){
        .n = n, .term = raft_current_term(n->raft), .reply = reply, .ctx = ctx};
    reads_add(n, &(struct read_request){.kind = READ_INDEX,
                                        .level = READ_LINEARIZABLE,
                                        .timeout_us = timeout_us,
                                        .caller = {.reply = on_leadership_confirmed, .ctx = c}});
}

static void reject_transfer(struct node *n, node_reply_fn reply, void *ctx, enum err err,
                            const char *message)
{
    node_reply_later(n, reply, ctx, &(struct node_reply){.err = err, .message = message});
}

/* Checks that the target or, if it is 0, any other voter can take over. A voter that is still
 * connecting for the first time gets its chance. Errors: NOT_FOUND, REJECTED. */
static enum err check_target(struct node *n, raft_id target, struct errmsg *errmsg)
{
    if (peers_has_withdrawn(n, target)) {
        return err_format(errmsg, ERR_REJECTED,
                          "cannot transfer leadership: the state of the target has diverged. "
                          "Run moonkeeper status for the remedy");
    }
    bool has_voter = false;
    const struct membership *members = members_current(n);
    for (uint32_t i = 0; i < members->count; i++) {
        const struct membership_member *m = &members->at[i];
        const struct peer_link *link = peers_find(n, m->id); /* NULL for this node */
        if (link == NULL || !m->voter || (target != 0 && m->id != target)) {
            continue;
        }
        const bool is_lost = link->was_up && !link->up;
        if (!is_lost && !silence_is_unreachable(n, link)) {
            return ERR_OK;
        }
        has_voter = true;
    }
    if (!has_voter) {
        return err_format(errmsg, ERR_NOT_FOUND, "cannot transfer leadership: no such voter");
    }
    return err_format(errmsg, ERR_REJECTED,
                      "cannot transfer leadership: %s is unreachable. Run moonkeeper status for "
                      "the remedy",
                      target != 0 ? members_name(n, target) : "every other voter");
}

void transfer_begin(struct node *n, raft_id target, uint64_t timeout_us, node_reply_fn reply,
                    void *ctx)
{
    struct transfer *t = &n->transfer;
    if (t->active) {
        reject_transfer(n, reply, ctx, ERR_BUSY, "a leadership transfer is in progress");
        return;
    }
    if (!node_is_leader(n)) {
        reject_transfer(n, reply, ctx, ERR_NOT_LEADER, NULL);
        return;
    }
    if (target == n->id) {
        confirm_leadership(n, timeout_us, reply, ctx);
        return;
    }
    /* Even a transfer that fails interrupts the leader-only work, so a hopeless one must not begin. */
    struct errmsg errmsg;
    const enum err e = check_target(n, target, &errmsg);
    if (e != ERR_OK) {
        reject_transfer(n, reply, ctx, e, errmsg.text);
        return;
    }
    *t = (struct transfer){
        .active = true,
        .target = target,
        .term = raft_current_term(n->raft),
        .timeout_us = timeout_us,
        .deadline_us = node_now(n) + timeout_us + transfer_leader_work_grace_us(n),
        .reply = reply,
        .ctx = ctx,
    };
    if (transfer_has_leader_work(n)) {
        t->waiting_for_work = true;
        script_host_end_leader_work(n->scripts); /* The script host reports when it is idle. */
        return;
    }
    start_core_transfer(n);
}

static bool can_hurry(const struct transfer *t)
{
    return t->waiting_for_work && !t->is_urgent;
}

void transfer_hurry(struct node *n)
{
    struct transfer *t = &n->transfer;
    if (can_hurry(t)) {
        t->is_urgent = true;
        t->deadline_us =
            min_u64(t->deadline_us, node_now(n) + SCRIPT_URGENT_GRACE_US + t->timeout_us);
        script_host_hurry_leader_work(n->scripts);
    }
}

bool transfer_can_evacuate(const struct node *n)
{
    return node_is_leader(n) &&
           (n->transfer.active ? can_hurry(&n->transfer) : n->shutdown.stage == SHUTDOWN_NONE);
}

void transfer_evacuate(struct node *n, raft_id target, uint64_t timeout_us, node_reply_fn reply,
                       void *ctx)
{
    ASSERT(transfer_can_evacuate(n));
    if (!n->transfer.active) {
        transfer_begin(n, target, timeout_us, reply, ctx);
    }
    transfer_hurry(n);
}

void transfer_leader_idle(struct node *n)
{
    if (n->transfer.waiting_for_work) {
        start_core_transfer(n);
    }
}

void transfer_leader_changed(struct node *n)
{
    struct transfer *t = &n->transfer;
    if (!t->active || n->leader == 0) {
        return;
    }
    if (n->leader != n->id) {
        complete_transfer(n, ERR_OK, NULL);
    } else if (n->leader_term != t->term) {
        complete_transfer(n, ERR_CONFLICT, "this node was elected again");
    }
}

void transfer_aborted(struct node *n)
{
    /* Retry proposals blocked by the transfer, because there may be no commit to unblock them. */
    n->proposals.blocked = false;
    node_request_round(n);
    if (node_is_leader(n)) {
        complete_transfer(n, ERR_TIMEOUT,
                          "leadership transfer timed out; this node is still the leader");
    } else if (n->shutdown.stage == SHUTDOWN_NONE) {
        complete_transfer(n, ERR_TIMEOUT,
                          "leadership transfer timed out; an election is in progress");
    }
    /* A stopping node waits for the next leader, so transfer_leader_changed() ends its transfer. */
}

void transfer_tick(struct node *n, uint64_t now_us)
{
    if (n->transfer.active && now_us >= n->transfer.deadline_us) {
        complete_transfer(n, ERR_TIMEOUT, "leadership transfer timed out");
    }
}

uint64_t transfer_deadline(const struct node *n)
{
    return n->transfer.active ? n->transfer.deadline_us : UINT64_MAX;
}

void transfer_close(struct node *n)
{
    complete_transfer(n, ERR_SHUTDOWN, NULL);
}
