#include "node/apply/resync.h"

#include <stdlib.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "node/node_internal.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum {
    REPLY_TIMEOUT_US = 5000000,
    BUSY_RETRY_US = 10000,
    RETRY_US = 1000000,    /* The source may still be saving its snapshot. */
    BACKOFF_US = 10000000, /* Leaves time to receive the leader's snapshot. */
};

/* Identifies a request, whose reply can outlast its download. */
struct chunk_request {
    struct node *n;
    raft_id from;
    uint64_t offset_bytes;
};

static void request_chunk(struct node *n);

/* Ends the download and delays the next one. The store cannot cancel a write, so on_chunk_stored()
 * completes the stop if a chunk is being stored. */
static void stop_resync(struct node *n, uint64_t backoff_us)
{
    struct resync *resync = &n->resync;
    const bool is_writing = resync->state == RESYNC_STORING || resync->state == RESYNC_DISCARDING;
    resync->state = is_writing ? RESYNC_DISCARDING : RESYNC_IDLE;
    resync->not_before_us = node_now(n) + backoff_us;
}

static void on_chunk_stored(struct store_receive *receive)
{
    struct node *n = receive->ctx;
    struct resync *resync = &n->resync;
    ASSERT(resync->state == RESYNC_STORING || resync->state == RESYNC_DISCARDING);
    const bool is_discarded = resync->state == RESYNC_DISCARDING;
    const uint64_t end_bytes = receive->offset_bytes + receive->bytes.size;
    slice_close(&receive->bytes);
    resync->state = RESYNC_IDLE;
    if (is_discarded) {
        if (receive->err == ERR_OK && receive->end) {
            store_drop_incoming(n->store);
        }
    } else if (receive->err != ERR_OK) {
        log_warn(n->ports.log, "cannot store snapshot for resync",
                 log_text("err", err_name(receive->err)), log_text("reason", receive->errmsg.text));
        stop_resync(n, BACKOFF_US);
    } else if (receive->end) {
        resync->state = RESYNC_COMPLETE;
        node_request_round(n);
    } else {
        resync->next_bytes = end_bytes;
        request_chunk(n);
    }
}

/* Stores a reply of the form [index, term, end, bytes], or stops if its snapshot is unusable. */
static void store_chunk(struct node *n, struct bytes reply)
{
    struct resync *resync = &n->resync;
    struct reader r = reader_of(reply);
    read_array_of(&r, 4);
    struct raft_pos last = {.index = read_u64(&r)};
    last.term = read_u64(&r);
    const bool end = read_bool(&r);
    const struct bytes bytes = read_bin(&r, SIZE_MAX);
    const bool is_other_snapshot = resync->last.index != 0 && (resync->last.index != last.index ||
                                                               resync->last.term != last.term);
    if (reader_end(&r) != ERR_OK || is_other_snapshot || last.index < stuck_required_index(n)) {
        stop_resync(n, RETRY_US);
        return;
    }
    resync->state = RESYNC_STORING;
    resync->last = last;
    resync->receive = (struct store_receive){.last = {.index = last.index, .term = last.term},
                                             .offset_bytes = resync->next_bytes,
                                             .bytes = slice_copy(bytes),
                                             .end = end,
                                             .done = on_chunk_stored,
                                             .ctx = n};
    store_receive(n->store, &resync->receive);
}

static void on_chunk_reply(void *ctx, const struct node_reply *reply)
{
    const struct chunk_request request = *(struct chunk_request *)ctx;
    free(ctx);
    struct resync *resync = &request.n->resync;
    if (resync->state != RESYNC_REQUESTING || resync->from != request.from ||
        resync->next_bytes != request.offset_bytes) {
        return; /* The reply belongs to an abandoned request. */
    }
    if (reply->err == ERR_OK) {
        store_chunk(request.n, reply->result);
    } else if (reply->err == ERR_BUSY) {
        resync->state = RESYNC_PAUSING;
        resync->due_us = node_now(request.n) + BUSY_RETRY_US;
    } else {
        stop_resync(request.n, RETRY_US);
    }
}

static void request_chunk(struct node *n)
{
    struct resync *resync = &n->resync;
    struct buffer params = {0};
    write_array(&params, 4);
    write_u64(&params, stuck_required_index(n));
    write_u64(&params, resync->last.index);
    write_u64(&params, resync->last.term);
    write_u64(&params, resync->next_bytes);
    resync->state = RESYNC_REQUESTING;
    resync->due_us = node_now(n) + REPLY_TIMEOUT_US;
    struct chunk_request *request = NEW(struct chunk_request);
    *request =
        (struct chunk_request){.n = n, .from = resync->from, .offset_bytes = resync->next_bytes};
    const struct peer_rpc_call call = {.to = resync->from,
                                       .method = "snapshot_read",
                                       .timeout_us = REPLY_TIMEOUT_US,
                                       .reply = on_chunk_reply,
                                       .ctx = request};
    if (peer_rpc_request_low_priority(n, &call, buffer_bytes(&params)) != ERR_OK) {
        free(request);
        stop_resync(n, RETRY_US);
    }
    buffer_close(&params);
}

void resync_begin(struct node *n, raft_id from)
{
    struct resync *resync = &n->resync;
    if (resync->state != RESYNC_IDLE || quarantine_isolates(n) || node_is_installing_snapshot(n) ||
        node_now(n) < resync->not_before_us) {
        return;
    }
    resync->from = from;
    resync->last = (struct raft_pos){0};
    resync->next_bytes = 0;
    request_chunk(n);
}

void resync_cancel(struct node *n)
{
    if (n->resync.state == RESYNC_COMPLETE) {
        store_drop_incoming(n->store);
    }
    stop_resync(n, BACKOFF_US);
}

/* Installs the snapshot once its last entry is committed locally. A snapshot that includes the
 * effects of a skipped entry is discarded instead. */
void resync_round(struct node *n)
{
    const struct raft_pos last = n->resync.last;
    if (n->resync.state != RESYNC_COMPLETE || last.index > n->commit_index) {
        return;
    }
    const bool is_usable = n->stuck.at != 0 && last.index >= stuck_required_index(n) &&
                           raft_term_at(n->raft, last.index) == last.term &&
                           !node_may_diverge_at(n, last.index);
    stop_resync(n, RETRY_US);
    if (is_usable) {
        snapshot_install_state_only(n, true);
    } else {
        store_drop_incoming(n->store);
    }
}

uint64_t resync_deadline(const struct node *n)
{
    const enum resync_state state = n->resync.state;
    return state == RESYNC_REQUESTING || state == RESYNC_PAUSING ? n->resync.due_us : UINT64_MAX;
}

void resync_tick(struct node *n, uint64_t now_us)
{
    if (now_us < resync_deadline(n)) {
        return;
    }
    if (n->resync.state == RESYNC_PAUSING) {
        request_chunk(n);
    } else {
        stop_resync(n, RETRY_US);
    }
}

void resync_close(struct node *n)
{
    slice_close(&n->resync.receive.bytes);
}
