#include "node/adopt.h"

#include <stdlib.h>

#include "base/alloc.h"
#include "node/node_internal.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum {
    PIECE_BYTES = 128 << 10,
    ANSWER_US = 5000000,
    BUSY_US = 10000,
    AGAIN_US = 1000000,     /* the other node may still be saving it */
    GIVE_WAY_US = 10000000, /* so that the leader's snapshot can come in first */
    LENT_US = 10000000,     /* how long a snapshot is kept after the last read */
};

/* ---- reading another node's snapshot -------------------------------------------------------- */

static void give_up(struct node *n, uint64_t for_us)
{
    n->adopt.active = false;
    n->adopt.whole = false;
    n->adopt.not_before_us = node_now(n) + for_us;
}

static void ask(struct node *n);

static void stored(struct store_receive *receive)
{
    struct node *n = receive->ctx;
    struct adopt *a = &n->adopt;
    uint64_t end_bytes = receive->offset_bytes + receive->bytes.size;
    slice_close(&receive->bytes);
    if (!a->active) {
        if (receive->err == ERR_OK && receive->end) {
            store_drop_incoming(n->store);
        }
        return;
    }
    if (receive->err != ERR_OK) {
        log_warn(n->ports.log, "the state of another node could not be stored",
                 log_text("err", err_name(receive->err)), log_text("reason", receive->why.text));
        give_up(n, GIVE_WAY_US);
    } else if (receive->end) {
        a->whole = true;
        node_want_round(n);
    } else {
        a->next_bytes = end_bytes;
        ask(n);
    }
}

struct asked {
    struct node *n;
    raft_id from;
    uint64_t offset_bytes;
};

static void take_piece(struct node *n, struct bytes answer)
{
    struct adopt *a = &n->adopt;
    struct reader r = reader_of(answer);
    read_array_of(&r, 4);
    struct raft_pos last = {.index = read_u64(&r)};
    last.term = read_u64(&r);
    bool end = read_bool(&r);
    struct bytes bytes = read_bin(&r, SIZE_MAX);
    bool other = a->last.index != 0 && (a->last.index != last.index || a->last.term != last.term);
    if (reader_end(&r) != ERR_OK || other || last.index < stuck_needs(n)) {
        give_up(n, AGAIN_US);
        return;
    }
    a->last = last;
    a->due_us = UINT64_MAX; /* the disk says when it is done */
    a->receive = (struct store_receive){.last = {.index = last.index, .term = last.term},
                                        .offset_bytes = a->next_bytes,
                                        .bytes = slice_copy(bytes),
                                        .end = end,
                                        .done = stored,
                                        .ctx = n};
    store_receive(n->store, &a->receive);
}

static void answered(void *ctx, const struct node_reply *reply)
{
    const struct asked q = *(struct asked *)ctx;
    free(ctx);
    struct adopt *a = &q.n->adopt;
    if (!a->active || a->from != q.from || a->next_bytes != q.offset_bytes ||
        a->due_us == UINT64_MAX) {
        return;
    }
    if (reply->err == ERR_OK) {
        take_piece(q.n, reply->result);
    } else if (reply->err == ERR_BUSY) {
        a->waits = true;
        a->due_us = node_now(q.n) + BUSY_US;
    } else {
        give_up(q.n, AGAIN_US);
    }
}

static void ask(struct node *n)
{
    struct adopt *a = &n->adopt;
    struct buffer params = {0};
    write_array(&params, 4);
    write_u64(&params, stuck_needs(n));
    write_u64(&params, a->last.index);
    write_u64(&params, a->last.term);
    write_u64(&params, a->next_bytes);
    a->waits = false;
    a->due_us = node_now(n) + ANSWER_US;
    struct asked *q = NEW(struct asked);
    *q = (struct asked){.n = n, .from = a->from, .offset_bytes = a->next_bytes};
    const struct relay_question question = {.to = a->from,
                                            .method = "snapshot_read",
                                            .timeout_us = ANSWER_US,
                                            .reply = answered,
                                            .ctx = q};
    if (relay_request_behind(n, &question, buffer_bytes(&params)) != ERR_OK) {
        free(q);
        give_up(n, AGAIN_US);
    }
    buffer_close(&params);
}

void adopt_begin(struct node *n, raft_id from)
{
    struct adopt *a = &n->adopt;
    if (a->active || quarantine_isolates(n) || snapshot_install_busy(n) ||
        node_now(n) < a->not_before_us || a->receive.bytes.owner != NULL) {
        return;
    }
    a->active = true;
    a->whole = false;
    a->from = from;
    a->last = (struct raft_pos){0};
    a->next_bytes = 0;
    ask(n);
}

void adopt_give_way(struct node *n)
{
    if (n->adopt.whole) {
        store_drop_incoming(n->store);
    }
    give_up(n, GIVE_WAY_US);
}

/* Install the snapshot once its last entry is committed here: the log is applied from there on. It
 * must not include the effect of an entry that was skipped. */
void adopt_round(struct node *n)
{
    struct adopt *a = &n->adopt;
    if (!a->whole || a->last.index > n->commit_index) {
        return;
    }
    bool fits = n->stuck.at != 0 && a->last.index >= stuck_needs(n) &&
                raft_term_at(n->raft, a->last.index) == a->last.term &&
                !node_is_disputed(n, a->last.index);
    give_up(n, AGAIN_US);
    if (fits) {
        snapshot_install_adopt(n, true);
    } else {
        store_drop_incoming(n->store);
    }
}

/* ---- others read our snapshots -------------------------------------------------------------- */

static void read_done(struct store_piece *piece)
{
    struct lent_read *read = piece->ctx;
    struct node *n = read->n;
    struct node_reply reply = {.err = piece->err,
                               .message = piece->why.text[0] != 0 ? piece->why.text : NULL};
    struct buffer result = {0};
    if (piece->err == ERR_OK) {
        write_array(&result, 4);
        write_u64(&result, piece->held->last.index);
        write_u64(&result, piece->held->last.term);
        write_bool(&result, piece->end);
        write_bin(&result, slice_bytes(piece->bytes));
        reply = (struct node_reply){.result = buffer_bytes(&result)};
    }
    slice_close(&piece->bytes);
    read->n = NULL;
    node_answer_later(n, read->reply, read->ctx, &reply);
    buffer_close(&result);
}

static bool is_read(const struct lent *l, const struct store_snapshot *held)
{
    size_t i = 0;
    while (i < LENT_MAX && (l->reads[i].n == NULL || l->reads[i].piece.held != held)) {
        i++;
    }
    return i < LENT_MAX;
}

/* Release the snapshots that nobody has read for a while. */
static void return_lent(struct node *n, uint64_t now_us)
{
    struct lent *l = &n->lent;
    for (size_t i = 0; i < LENT_MAX; i++) {
        if (l->at[i].held != NULL && now_us >= l->at[i].until_us && !is_read(l, l->at[i].held)) {
            store_unhold(n->store, l->at[i].held);
            l->at[i].held = NULL;
        }
    }
}

static bool is_of(const struct store_snapshot *s, struct raft_pos last)
{
    return s != NULL && s->last.index == last.index && s->last.term == last.term;
}

/* Find the snapshot that is asked for and keep it for a while. NULL: there is none, or not yet. */
static const struct store_snapshot *find(struct node *n, const struct snapshot_part *part)
{
    struct lent *l = &n->lent;
    const struct store_snapshot *newest = store_snapshot(n->store);
    struct raft_pos last = part->last;
    if (last.index == 0 && newest->last.index < part->min) {
        if (n->apply.last_applied >= part->min) {
            snapshot_take_renew(n);
        }
        return NULL;
    }
    if (last.index == 0) {
        last = (struct raft_pos){.index = newest->last.index, .term = newest->last.term};
    }
    size_t at = LENT_MAX;
    for (size_t i = 0; i < LENT_MAX && (at == LENT_MAX || !is_of(l->at[at].held, last)); i++) {
        at = l->at[i].held == NULL || is_of(l->at[i].held, last) ? i : at;
    }
    if (at == LENT_MAX || last.index == 0) {
        return NULL;
    }
    if (l->at[at].held == NULL && is_of(newest, last)) {
        l->at[at].held = store_hold(n->store);
    }
    l->at[at].until_us = node_now(n) + LENT_US;
    return l->at[at].held;
}

void adopt_lend(struct node *n, const struct snapshot_part *part, node_reply_fn reply, void *ctx)
{
    struct lent_read *read = n->lent.reads;
    while (read < n->lent.reads + LENT_MAX && read->n != NULL) {
        read++;
    }
    bool busy = read == n->lent.reads + LENT_MAX;
    const struct store_snapshot *s = busy ? NULL : find(n, part);
    if (s == NULL || part->offset_bytes > s->bytes) {
        const struct node_reply refusal = {
            .err = busy ? ERR_BUSY : ERR_NOT_FOUND,
            .message = busy ? NULL : "this node does not have that snapshot, or not yet",
        };
        node_answer_later(n, reply, ctx, &refusal);
        return;
    }
    *read = (struct lent_read){.n = n, .reply = reply, .ctx = ctx};
    read->piece = (struct store_piece){.held = s,
                                       .offset_bytes = part->offset_bytes,
                                       .bytes_max = PIECE_BYTES,
                                       .done = read_done,
                                       .ctx = read};
    store_piece(n->store, &read->piece);
}

/* ---- time ----------------------------------------------------------------------------------- */

void adopt_tick(struct node *n, uint64_t now_us)
{
    struct adopt *a = &n->adopt;
    if (a->active && !a->whole && now_us >= a->due_us) {
        if (a->waits) {
            ask(n);
        } else {
            give_up(n, AGAIN_US);
        }
    }
    return_lent(n, now_us);
}

uint64_t adopt_deadline(const struct node *n)
{
    const struct adopt *a = &n->adopt;
    const struct lent *l = &n->lent;
    uint64_t at = a->active && !a->whole ? a->due_us : UINT64_MAX;
    for (size_t i = 0; i < LENT_MAX; i++) {
        if (l->at[i].held != NULL && l->at[i].until_us < at && !is_read(l, l->at[i].held)) {
            at = l->at[i].until_us;
        }
    }
    return at;
}

void adopt_close(struct node *n)
{
    slice_close(&n->adopt.receive.bytes);
    for (size_t i = 0; i < LENT_MAX; i++) {
        struct lent_read *read = &n->lent.reads[i];
        if (read->n != NULL) {
            slice_close(&read->piece.bytes);
            read->piece.err = ERR_SHUTDOWN;
            read_done(&read->piece);
        }
    }
    return_lent(n, UINT64_MAX);
}
