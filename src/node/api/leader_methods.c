/* Methods that move the leadership. */
#include "node/api/handlers.h"
#include "node/node_internal.h"
#include "wire/writer.h"

static void forward_transfer(const struct call *c, struct bytes name, uint64_t timeout_us,
                             bool is_urgent)
{
    struct node *n = c->n;
    const struct peer_link *link = peers_find(n, raft_leader(n->raft));
    if (link == NULL || !link->up) {
        call_reply_status(c, ERR_NOT_LEADER, "no leader is available");
        return;
    }
    if (peer_rpc_is_full(n)) {
        call_reply_status(c, ERR_BUSY, NULL);
        return;
    }
    struct buffer params = {0};
    write_array(&params, 3);
    if (name.size > 0) {
        write_str(&params, name);
    } else {
        write_nil(&params);
    }
    write_u64(&params, timeout_us / 1000);
    write_bool(&params, is_urgent);
    /* The leader normally runs the same apps as this node, with the same grace periods. */
    peer_rpc_request_mutating(n, link->id, "transfer", buffer_bytes(&params),
                              timeout_us + transfer_grace_us(n), c->caller->reply, c->caller->ctx);
    buffer_close(&params);
}

void method_transfer(const struct call *c, struct params *p)
{
    struct node *n = c->n;
    struct bytes name = params_optional_text(p, MEMBER_NAME_MAX);
    uint64_t timeout_us = params_timeout_us(p);
    bool is_urgent = params_next(p) && read_bool(&p->r);
    raft_id target;
    if (!params_end(p)) {
        call_reject_params(c, NULL);
        return;
    }
    if (!call_find_member(c, name, &target)) {
        return;
    }
    if (node_is_leader(n)) {
        transfer_begin(n, target, timeout_us, c->caller->reply, c->caller->ctx);
        if (is_urgent) {
            transfer_hurry(n);
        }
        return;
    }
    forward_transfer(c, name, timeout_us, is_urgent);
}

void method_step_down(const struct call *c, struct params *p)
{
    (void)p;
    struct node *n = c->n;
    if (!node_is_leader(n)) {
        call_reply_status(c, ERR_NOT_LEADER, NULL);
        return;
    }
    struct raft_event event = {.type = RAFT_EVENT_STEP_DOWN,
                               .now_us = node_now(n),
                               .step_down = {.reason = RAFT_STEP_DOWN_REQUESTED}};
    node_turn(n, &event);
    call_reply_status(c, n->turn_result, NULL);
}
