/* Methods for snapshots, backups and the repair of the log. */
#include "node/api/handlers.h"
#include "node/node_internal.h"
#include "wire/writer.h"

enum { DEFAULT_SNAPSHOT_TIMEOUT_MS = 60000 };

void method_snapshot(const struct call *c, struct params *p)
{
    uint64_t timeout_us =
        params_clamp_timeout(params_next(p) ? read_u64(&p->r) : DEFAULT_SNAPSHOT_TIMEOUT_MS);
    if (!params_end(p)) {
        call_reject_params(c, NULL);
        return;
    }
    snapshot_take_request(c->n, timeout_us, c->caller->reply, c->caller->ctx);
}

static bool parse_chunk_request(struct params *p, struct snapshot_chunk_request *out)
{
    out->min = params_optional_u64(p);
    out->last.index = params_optional_u64(p);
    out->last.term = params_optional_u64(p);
    out->offset_bytes = params_optional_u64(p);
    return params_end(p);
}

void method_snapshot_read(const struct call *c, struct params *p)
{
    struct snapshot_chunk_request request;
    if (!parse_chunk_request(p, &request)) {
        call_reject_params(c, NULL);
        return;
    }
    snapshot_export_read(c->n, &request, c->caller->reply, c->caller->ctx);
}

void method_state_read(const struct call *c, struct params *p)
{
    struct snapshot_chunk_request request;
    if (!parse_chunk_request(p, &request)) {
        call_reject_params(c, NULL);
        return;
    }
    struct errmsg errmsg = {""};
    struct buffer result = {0};
    enum err err = state_export_read(c->n, &request, &result, &errmsg);
    const struct node_reply reply = {
        .err = err, .message = err != ERR_OK ? errmsg.text : NULL, .result = buffer_bytes(&result)};
    node_reply_later(c->n, c->caller->reply, c->caller->ctx, &reply);
    buffer_close(&result);
}

void method_last_index(const struct call *c, struct params *p)
{
    if (!params_end(p)) {
        call_reject_params(c, NULL);
        return;
    }
    struct buffer result = {0};
    write_u64(&result, raft_last_index(c->n->raft));
    call_reply_buffer(c, &result);
}

void method_snapshot_resync(const struct call *c, struct params *p)
{
    struct errmsg errmsg = {""};
    enum err err = params_end(p) ? stuck_request_resync(c->n, &errmsg) : ERR_INVALID;
    call_reply_status(c, err, err != ERR_OK ? errmsg.text : NULL);
}

void method_scrub(const struct call *c, struct params *p)
{
    if (!params_end(p)) {
        call_reject_params(c, NULL);
        return;
    }
    struct buffer result = {0};
    write_u64(&result, repair_request_scrub(c->n));
    call_reply_buffer(c, &result);
}

static void forward_log_skip(const struct call *c, const struct skip_request *q)
{
    struct node *n = c->n;
    const struct peer_link *link = peers_find(n, raft_leader(n->raft));
    if (link == NULL || !link->up || peer_rpc_is_full(n)) {
        call_reply_status(c, ERR_NOT_LEADER, "no leader is available");
        return;
    }
    struct buffer params = {0};
    write_array(&params, 3);
    write_u64(&params, q->target);
    write_bool(&params, q->force);
    write_u64(&params, q->timeout_us / 1000);
    peer_rpc_request_mutating(n, link->id, "log_skip", buffer_bytes(&params), q->timeout_us,
                              q->reply, q->ctx);
    buffer_close(&params);
}

void method_log_skip(const struct call *c, struct params *p)
{
    struct skip_request q = {.reply = c->caller->reply, .ctx = c->caller->ctx};
    q.target = params_optional_u64(p);
    q.force = params_next(p) && read_bool(&p->r);
    q.timeout_us = params_timeout_us(p);
    if (!params_end(p) || q.target == 0) {
        call_reject_params(c, NULL);
    } else if (node_is_leader(c->n)) {
        skip_begin(c->n, &q);
    } else {
        forward_log_skip(c, &q);
    }
}
