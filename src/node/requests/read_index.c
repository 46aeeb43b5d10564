/* Linearizable reads (ReadIndex, thesis §6.4). The leader determines the index that a read must
 * observe. The node that received the read serves it after applying that index, so followers can
 * serve reads. */
#include <stdlib.h>

#include "base/alloc.h"
#include "base/min.h"
#include "node/node_internal.h"
#include "node/requests/read_queues.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum { REQUEST_TIMEOUT_US = 1000000 };

static struct read_batch *find_requested_batch(struct reads *r, uint64_t token)
{
    struct read_batch *b;
    TAILQ_FOREACH (b, &r->requested, link) {
        if (b->token >= token) { /* tokens ascend */
            return b->token == token ? b : NULL;
        }
    }
    return NULL;
}

/* Moves all batches of the given level from the fresh queue to the requested queue. The batches
 * share one ReadIndex request. Returns the token of that request, or 0 if there are no such
 * batches. */
static uint64_t start_request(struct reads *r, enum read_level level)
{
    uint64_t token = 0;
    struct read_batch *next;
    for (struct read_batch *b = TAILQ_FIRST(&r->fresh); b != NULL; b = next) {
        next = TAILQ_NEXT(b, link);
        if (b->level == level) {
            if (token == 0) {
                token = ++r->next_token;
            }
            b->token = token;
            read_batch_move(b, &r->requested);
        }
    }
    return token;
}

static void request_from_core(struct node *n, enum read_level level)
{
    uint64_t token = start_request(&n->reads, level);
    if (token != 0) {
        struct raft_event event = {
            .type = RAFT_EVENT_READ,
            .now_us = node_now(n),
            .read = {.token = token, .allow_lease = level == READ_LEASE},
        };
        node_turn(n, &event);
    }
}

/* Passes the result of a ReadIndex request to all batches that share it. */
static void on_read_index(struct node *n, uint64_t token, raft_index index)
{
    struct reads *r = &n->reads;
    struct read_batch *b;
    while ((b = find_requested_batch(r, token)) != NULL) {
        b->index = max_u64(b->index, index); /* The caller may have requested a later index. */
        if (b->index_only) {
            read_batch_move(b, &r->ready);
        } else {
            read_batch_move_in_order(b, &r->indexed);
        }
        node_request_round(n);
    }
}

/* Queues the batches of a failed ReadIndex request for another attempt. */
static void on_read_index_failed(struct node *n, uint64_t token)
{
    struct read_batch *b;
    while ((b = find_requested_batch(&n->reads, token)) != NULL) {
        read_batch_move(b, &n->reads.fresh);
    }
}

void reads_on_result(struct node *n, const struct raft_read_result *result)
{
    if (result->err == ERR_OK) {
        on_read_index(n, result->token, result->index);
    } else {
        on_read_index_failed(n, result->token);
    }
}

struct index_request {
    struct node *n;
    uint64_t token;
};

static void on_leader_reply(void *ctx, const struct node_reply *reply)
{
    struct index_request q = *(struct index_request *)ctx;
    free(ctx);
    struct node *n = q.n;
    /* If the token differs, the leader has changed since the request was sent. */
    if (n->reads.request_token == q.token) {
        n->reads.request_token = 0;
    }
    struct reader r = reader_of(reply->result);
    raft_index index = reply->err == ERR_OK ? read_u64(&r) : 0;
    if (reply->err == ERR_OK && reader_end(&r) == ERR_OK) {
        on_read_index(n, q.token, index);
    } else {
        on_read_index_failed(n, q.token);
    }
}

/* Requests a read index for the level of the oldest fresh batch. Only one request is outstanding at
 * a time, so the reads that arrive meanwhile share the next one. */
static void request_from_leader(struct node *n)
{
    struct reads *r = &n->reads;
    const struct peer_link *link = peers_find(n, n->leader);
    if (r->request_token != 0 || link == NULL || !link->up) {
        return;
    }
    const struct read_batch *b = TAILQ_FIRST(&r->fresh);
    r->request_token = start_request(r, b->level);
    struct buffer params = {0};
    write_array(&params, 2);
    write_u64(&params, REQUEST_TIMEOUT_US / 1000);
    write_text(&params, b->level == READ_LEASE ? "lease" : "linearizable");
    struct index_request *q = NEW(struct index_request);
    *q = (struct index_request){.n = n, .token = r->request_token};
    peer_rpc_request(n, n->leader, "read_index", buffer_bytes(&params), REQUEST_TIMEOUT_US,
                     on_leader_reply, q);
    buffer_close(&params);
}

void reads_round(struct node *n)
{
    if (TAILQ_EMPTY(&n->reads.fresh)) {
        return;
    }
    if (node_is_leader(n)) {
        if (!proposals_is_installing_kv(n)) {
            request_from_core(n, READ_LINEARIZABLE);
            request_from_core(n, READ_LEASE);
        }
    } else if (n->leader != 0) {
        request_from_leader(n);
    }
}

/* Retries all outstanding read index requests. */
void reads_leader_changed(struct node *n)
{
    struct reads *r = &n->reads;
    struct read_batch *b;
    while ((b = TAILQ_FIRST(&r->requested)) != NULL) {
        read_batch_move(b, &r->fresh);
    }
    r->request_token = 0; /* Do not wait for the previous leader's reply. */
    node_request_round(n);
}
