/* Linearizable reads. The leader says which index a read must see (ReadIndex, thesis §6.4); the
 * node that was asked serves it from its own state once that is applied, so followers read too.
 *
 * Reads that arrive together are one batch, which moves as a whole from queue to queue:
 *
 *     fresh    to be asked for: its next round asks the core, or the leader elsewhere
 *     asked    the question is under way
 *     indexed  it waits until its index is applied here; in order of index. Whoever waits for what
 *              comes next asks for the index after the last one it has seen
 *     starting a local one, without an index: it waits until this process has caught up
 *     ready    it can be served
 *     (a lane) the ready reads of one user; lanes take turns, so a backlog delays only its owner
 *     held     whoever asked has answers enough to take (node_caller.takes)
 *     same     the answer is the one that is known already: it waits until something that the query
 *              has looked at is written. Meanwhile it costs next to nothing */
#include <stdlib.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "node/node_internal.h"
#include "wire/reader.h"
#include "wire/view.h"
#include "wire/writer.h"

enum {
    ASK_AGAIN_US = 20000,     /* how often what was refused is asked again */
    ASK_TIMEOUT_US = 1000000, /* then the leader is asked again */
    HELD_US = 1000000,
    SLICE_US = 1000,
    PAUSE_US_MAX = 100000,
    QUERY_BYTES_MAX = 64 << 20, /* of all that wait */
    FUTURE_READS_MAX = 1024,    /* shared by users; bounds the cost of keeping indexed sorted */
};

struct read_batch {
    TAILQ_ENTRY(read_batch) link;
    struct read_queue *queue; /* where it is */
    enum read_level level;
    bool index_only;  /* its reads want to know the index, and no more: nothing need be applied */
    uint64_t token;   /* asked: of the question */
    raft_index index; /* what its reads must see: in fresh and asked, as far as they say so */
    TAILQ_HEAD(, pending_read) reads;
};

struct read_lane {
    TAILQ_ENTRY(read_lane) link;
    share_id user;
    struct read_queue ready;
};

/* ---- batches -------------------------------------------------------------------------------- */

void reads_init(struct node *n)
{
    struct reads *r = &n->reads;
    TAILQ_INIT(&r->fresh);
    TAILQ_INIT(&r->asked);
    TAILQ_INIT(&r->indexed);
    TAILQ_INIT(&r->starting);
    TAILQ_INIT(&r->ready);
    TAILQ_INIT(&r->held);
    TAILQ_INIT(&r->same);
    TAILQ_INIT(&r->lanes);
    TAILQ_INIT(&r->all);
    r->bytes_pool.capacity = QUERY_BYTES_MAX;
    r->future_pool.capacity = FUTURE_READS_MAX;
    wheel_init(&r->deadlines, node_now(n));
}

static struct read_batch *batch_new(struct read_queue *queue, enum read_level level,
                                    bool index_only)
{
    struct read_batch *b = NEW(struct read_batch);
    TAILQ_INIT(&b->reads);
    b->level = level;
    b->index_only = index_only;
    b->queue = queue;
    TAILQ_INSERT_TAIL(queue, b, link);
    return b;
}

static void batch_move(struct read_batch *b, struct read_queue *to)
{
    TAILQ_REMOVE(b->queue, b, link);
    TAILQ_INSERT_TAIL(to, b, link);
    b->queue = to;
}

/* Behind all those of no greater index: mostly at the end. */
static void batch_move_in_order(struct read_batch *b, struct read_queue *to)
{
    struct read_batch *before = TAILQ_LAST(to, read_queue);
    while (before != NULL && before->index > b->index) {
        before = TAILQ_PREV(before, read_queue, link);
    }
    TAILQ_REMOVE(b->queue, b, link);
    if (before != NULL) {
        TAILQ_INSERT_AFTER(to, before, b, link);
    } else {
        TAILQ_INSERT_HEAD(to, b, link);
    }
    b->queue = to;
}

/* The read leaves its batch, which goes with the last one. */
static void batch_remove(struct pending_read *x)
{
    struct read_batch *b = x->batch;
    TAILQ_REMOVE(&b->reads, x, link);
    x->batch = NULL;
    if (TAILQ_EMPTY(&b->reads)) {
        TAILQ_REMOVE(b->queue, b, link);
        free(b);
    }
}

static struct read_batch *batch_asked(struct reads *r, uint64_t token)
{
    struct read_batch *b;
    TAILQ_FOREACH (b, &r->asked, link) {
        if (b->token >= token) { /* tokens ascend */
            return b->token == token ? b : NULL;
        }
    }
    return NULL;
}

/* ---- coming and going ----------------------------------------------------------------------- */

static void answer(struct node *n, struct pending_read *x, const struct node_reply *reply)
{
    batch_remove(x);
    wheel_clear(&n->reads.deadlines, &x->deadline);
    n->reads.count--;
    TAILQ_REMOVE(&n->reads.all, x, review_link);
    share_release(&x->bytes_claim);
    share_release(&x->future_claim);
    n->reads.query_bytes -= x->query.size;
    node_answer(n, x->caller.reply, x->caller.ctx, reply);
    slice_close(&x->query);
    if (x->seen != NULL) {
        state_forget(n->state, x->seen);
        free(x->seen);
    }
    free(x);
}

static bool is_gone(const struct pending_read *x)
{
    return x->caller.is_gone != NULL && x->caller.is_gone(x->caller.ctx);
}

void reads_give_up(struct node *n)
{
    struct reads *r = &n->reads;
    struct pending_read *x;
    while ((x = TAILQ_FIRST(&r->all)) != NULL) {
        answer(n, x, &(struct node_reply){.err = ERR_SHUTDOWN});
    }
    ASSERT(r->count == 0);
    struct read_lane *lane;
    while ((lane = TAILQ_FIRST(&r->lanes)) != NULL) {
        TAILQ_REMOVE(&r->lanes, lane, link);
        free(lane);
    }
}

static struct read_queue *queue_for(struct node *n, const struct read_request *q)
{
    if (q->level != READ_LOCAL) {
        return &n->reads.fresh;
    }
    return q->index != 0 || n->catch_up.done ? &n->reads.ready : &n->reads.starting;
}

static struct read_batch *batch_for(struct node *n, const struct read_request *q)
{
    struct reads *r = &n->reads;
    bool index_only = q->kind == READ_INDEX;
    struct read_queue *queue = queue_for(n, q);
    struct read_batch *b = TAILQ_LAST(queue, read_queue);
    if (b != NULL && b->level == q->level && b->index_only == index_only && b->index == q->index) {
        return b;
    }
    b = batch_new(queue, q->level, index_only);
    b->index = q->index;
    if (q->level == READ_LOCAL && q->index != 0) {
        batch_move_in_order(b, &r->indexed);
    }
    return b;
}

static bool has_room(struct node *n, const struct read_request *q)
{
    const struct reads *r = &n->reads;
    return r->count < n->options.pending_max && r->query_bytes + q->query.size <= QUERY_BYTES_MAX;
}

static enum err may_add(struct node *n, const struct read_request *q)
{
    if (n->failed || stop_refuses(n)) {
        return ERR_SHUTDOWN;
    }
    if (n->stuck.at != 0 && q->kind != READ_INDEX && q->level != READ_LOCAL) {
        return ERR_STUCK; /* what it must see is not applied here */
    }
    return has_room(n, q) ? ERR_OK : ERR_BUSY;
}

/* Charges the read to its user. The minimum weight makes one pool limit both count and size. */
static bool charge(struct node *n, const struct read_request *q, struct pending_read *x)
{
    struct reads *r = &n->reads;
    uint64_t weight_min = QUERY_BYTES_MAX / n->options.pending_max;
    uint64_t weight = q->query.size > weight_min ? q->query.size : weight_min;
    x->user = share_id_of(q->caller.user);
    if (share_acquire(&r->bytes_pool, x->user, weight, &x->bytes_claim) &&
        (q->index <= node_last(n).index + 1 ||
         share_acquire(&r->future_pool, x->user, 1, &x->future_claim))) {
        return true;
    }
    share_release(&x->bytes_claim);
    return false;
}

void reads_add(struct node *n, const struct read_request *q)
{
    struct reads *r = &n->reads;
    enum err err = may_add(n, q);
    if (err != ERR_OK) {
        node_answer_later(
            n, q->caller.reply, q->caller.ctx,
            &(struct node_reply){.err = err, .message = err == ERR_STUCK ? n->stuck.text : NULL});
        return;
    }
    uint64_t now_us = node_now(n);
    struct pending_read *x = NEW(struct pending_read);
    if (!charge(n, q, x)) {
        const struct node_reply busy = {.err = ERR_BUSY,
                                        .message = SHARE_EXCEEDED("pending reads")};
        node_answer_later(n, q->caller.reply, q->caller.ctx, &busy);
        free(x);
        return;
    }
    TAILQ_INSERT_TAIL(&r->all, x, review_link);
    x->users_version = node_users_changes(n);
    x->kind = q->kind;
    x->awaits_news = q->awaits_news;
    x->query = q->query.size > 0 ? slice_copy(q->query) : (struct slice){0};
    x->caller = q->caller;
    if (q->awaits_change) {
        x->seen = NEW(struct state_seen);
        x->seen->reader = x;
    }
    x->version = q->version;
    x->min_index = q->index;
    x->batch = batch_for(n, q);
    TAILQ_INSERT_TAIL(&x->batch->reads, x, link);
    bool starting = x->batch->queue == &r->starting; /* leave time to ask another node */
    wheel_set(&r->deadlines, &x->deadline, now_us + q->timeout_us / (starting ? 2 : 1));
    r->query_bytes += x->query.size;
    r->count++;
    node_want_round(n);
}

/* ---- asking which index --------------------------------------------------------------------- */

/* Moves all fresh batches of a level to asked. They share one ReadIndex request, whose token is
 * returned; 0 if there are none. */
static uint64_t ask(struct reads *r, enum read_level level)
{
    uint64_t token = 0;
    struct read_batch *next;
    for (struct read_batch *b = TAILQ_FIRST(&r->fresh); b != NULL; b = next) {
        next = TAILQ_NEXT(b, link);
        if (b->level == level) {
            token = token != 0 ? token : ++r->next_token;
            b->token = token;
            batch_move(b, &r->asked);
        }
    }
    return token;
}

static void ask_core(struct node *n, enum read_level level)
{
    uint64_t token = ask(&n->reads, level);
    if (token != 0) {
        struct raft_event event = {
            .type = RAFT_EVENT_READ,
            .now_us = node_now(n),
            .read = {.token = token, .allow_lease = level == READ_LEASE},
        };
        node_turn(n, &event);
    }
}

static void index_known(struct node *n, uint64_t token, raft_index index)
{
    struct reads *r = &n->reads;
    struct read_batch *b;
    while ((b = batch_asked(r, token)) != NULL) {
        b->index = b->index < index ? index : b->index;
        if (b->index_only) {
            batch_move(b, &r->ready);
        } else {
            batch_move_in_order(b, &r->indexed);
        }
        node_want_round(n);
    }
}

/* Queues the batches of a failed ReadIndex request for another attempt. */
static void index_refused(struct node *n, uint64_t token)
{
    struct read_batch *b;
    while ((b = batch_asked(&n->reads, token)) != NULL) {
        batch_move(b, &n->reads.fresh);
    }
}

void reads_answered(struct node *n, const struct raft_read_result *result)
{
    if (result->err == ERR_OK) {
        index_known(n, result->token, result->index);
    } else {
        index_refused(n, result->token);
    }
}

struct question { /* to the leader, until it is answered */
    struct node *n;
    uint64_t token;
};

static void leader_answered(void *ctx, const struct node_reply *reply)
{
    struct question q = *(struct question *)ctx;
    free(ctx);
    struct node *n = q.n;
    if (n->reads.asked_token == q.token) {
        n->reads.asked_token = 0; /* else the leader has changed, and another was asked */
    }
    struct reader r = reader_of(reply->result);
    raft_index index = reply->err == ERR_OK ? read_u64(&r) : 0;
    if (reply->err == ERR_OK && reader_end(&r) == ERR_OK) {
        index_known(n, q.token, index);
    } else {
        index_refused(n, q.token); /* asked again soon */
    }
}

static void ask_leader(struct node *n)
{
    struct reads *r = &n->reads;
    const struct outlet *o = sender_outlet(n, n->leader);
    if (r->asked_token != 0 || o == NULL || !o->up) {
        return;
    }
    const struct read_batch *b = TAILQ_FIRST(&r->fresh);
    r->asked_token = ask(r, b->level);
    struct buffer params = {0};
    write_array(&params, 2);
    write_u64(&params, ASK_TIMEOUT_US / 1000);
    write_text(&params, b->level == READ_LEASE ? "lease" : "linearizable");
    struct question *q = NEW(struct question);
    *q = (struct question){.n = n, .token = b->token};
    relay_request(n, n->leader, "read_index", buffer_bytes(&params), ASK_TIMEOUT_US,
                  leader_answered, q);
    buffer_close(&params);
}

void reads_round(struct node *n)
{
    if (TAILQ_EMPTY(&n->reads.fresh)) {
        return;
    }
    if (node_is_leader(n)) {
        if (!proposals_kv_awaited(n)) {
            ask_core(n, READ_LINEARIZABLE);
            ask_core(n, READ_LEASE);
        }
    } else if (n->leader != 0) {
        ask_leader(n);
    }
}

/* Questions to the old leader, or asked as leader, are asked again. */
void reads_leader_changed(struct node *n)
{
    struct reads *r = &n->reads;
    struct read_batch *b;
    while ((b = TAILQ_FIRST(&r->asked)) != NULL) {
        batch_move(b, &r->fresh);
    }
    r->asked_token = 0; /* a leader that is gone need not be waited for */
    node_want_round(n);
}

/* ---- waiting for another answer ------------------------------------------------------------- */

static void move(struct pending_read *x, struct read_queue *to)
{
    struct read_batch *b = TAILQ_LAST(to, read_queue);
    if (b == NULL || b->index_only || b->index != 0) {
        b = batch_new(to, READ_LOCAL, false);
    }
    batch_remove(x);
    TAILQ_INSERT_TAIL(&b->reads, x, link);
    x->batch = b;
}

static void look_for_changes(struct node *n)
{
    struct state_seen *seen;
    while ((seen = state_next_woken(n->state)) != NULL) {
        move(seen->reader, &n->reads.ready);
    }
}

/* ---- serving -------------------------------------------------------------------------------- */

/* Decode the query, and check that the user still has the right to ask it. */
static enum err read_query(struct node *n, const struct pending_read *x, struct machine_query *out,
                           struct why *why)
{
    struct reader r = reader_of(slice_bytes(x->query));
    read_array_of(&r, 5);
    struct machine_query query = {
        .machine = read_str_or_bin(&r, MACHINE_NAME_BYTES_MAX),
        .name = read_str_or_bin(&r, SIZE_MAX),
        .args = read_raw(&r),
        .user = read_str_or_bin(&r, SIZE_MAX),
        .is_untrusted = x->user != SHARE_EXEMPT,
        .at = {.index = n->apply.last_applied,
               .term = raft_term_at(n->raft, n->apply.last_applied),
               .elapsed_ms = node_elapsed_ms(n),
               .wall_ms = node_wall_ms(n)},
    };
    struct bytes asker = read_str_or_bin(&r, SIZE_MAX);
    *out = query;
    enum err err = reader_end(&r);
    if (err == ERR_OK && asker.size > 0) {
        const struct machine_question asked = {
            .machine = query.machine, .name = query.name, .args = query.args, .is_query = true};
        err = users_may_still_ask(n, asker, &asked, why);
    }
    return err;
}

/* Wait until this entry is applied. */
static void wait_for(struct reads *r, struct pending_read *x, raft_index index)
{
    struct read_batch *b = TAILQ_LAST(&r->indexed, read_queue);
    if (b == NULL || b->index != index || b->index_only) {
        b = batch_new(&r->ready, READ_LOCAL, false);
        b->index = index;
        batch_move_in_order(b, &r->indexed);
    }
    batch_remove(x);
    TAILQ_INSERT_TAIL(&b->reads, x, link);
    x->batch = b;
}

static void serve_changes(struct node *n, struct pending_read *x)
{
    struct why why = {""};
    struct machine_query query;
    buffer_clear(&n->apply.result);
    enum err err = read_query(n, x, &query, &why);
    if (err == ERR_OK) {
        struct reader prefix = reader_of(view_get(query.args, "prefix"));
        const struct history_question q = {.from = x->version,
                                           .prefix = read_str_or_bin(&prefix, SIZE_MAX)};
        if (!history_read(n, &q, &n->apply.result)) {
            x->version = n->apply.last_applied + 1;
            if (x->awaits_news && !stop_refuses(n)) {
                wait_for(&n->reads, x, x->version);
                return;
            }
            history_write_none(x->version, &n->apply.result);
        }
    }
    answer(n, x,
           &(struct node_reply){.err = err,
                                .message = why.text[0] != 0 ? why.text : NULL,
                                .result = buffer_bytes(&n->apply.result)});
}

static void serve_query(struct node *n, struct pending_read *x)
{
    struct why why = {""};
    struct machine_query query;
    buffer_clear(&n->apply.result);
    enum err err = read_query(n, x, &query, &why);
    if (err == ERR_OK) {
        state_note_reads(n->state, x->seen);
        err = machines_query(n->machines, &query, &n->apply.result, &why);
        state_note_reads(n->state, NULL);
    }
    if (err == ERR_OK && x->seen != NULL && !stop_refuses(n) &&
        view_u64(buffer_bytes(&n->apply.result), "version") == x->version) {
        state_await(n->state, x->seen);
        move(x, &n->reads.same);
        return;
    }
    struct node_reply reply = {
        .err = err,
        .message = why.text[0] != 0 ? why.text : NULL,
        .result = buffer_bytes(&n->apply.result),
    };
    answer(n, x, &reply);
}

static void serve_machines(struct node *n, struct pending_read *x)
{
    struct buffer machines = {0};
    status_machines(n, &machines);
    answer(n, x, &(struct node_reply){.err = ERR_OK, .result = buffer_bytes(&machines)});
    buffer_close(&machines);
}

static void serve(struct node *n, struct pending_read *x)
{
    if (x->kind == READ_MACHINES) {
        serve_machines(n, x);
        return;
    }
    if (x->kind == READ_QUERY) {
        serve_query(n, x);
        return;
    }
    if (x->kind == READ_CHANGES) {
        serve_changes(n, x);
        return;
    }
    struct buffer index = {0};
    write_u64(&index, x->batch->index);
    answer(n, x, &(struct node_reply){.err = ERR_OK, .result = buffer_bytes(&index)});
    buffer_close(&index);
}

/* Moves a servable read to another queue and keeps its index, which is the result of a barrier. */
static void defer(struct pending_read *x, struct read_queue *to)
{
    struct read_batch *b = TAILQ_LAST(to, read_queue);
    if (b == NULL || b->index != x->batch->index) {
        b = batch_new(to, x->batch->level, x->batch->index_only);
        b->index = x->batch->index;
    }
    batch_remove(x);
    TAILQ_INSERT_TAIL(&b->reads, x, link);
    x->batch = b;
}

void node_drained(struct node *n)
{
    struct reads *r = &n->reads;
    struct read_batch *b;
    while ((b = TAILQ_FIRST(&r->held)) != NULL) {
        batch_move(b, &r->ready);
    }
    node_want_round(n);
}

void reads_give_up_on_news(struct node *n)
{
    struct read_batch *b;
    while ((b = TAILQ_FIRST(&n->reads.same)) != NULL) {
        answer(n, TAILQ_FIRST(&b->reads), &(struct node_reply){.err = ERR_SHUTDOWN});
    }
    while ((b = TAILQ_LAST(&n->reads.indexed, read_queue)) != NULL && b->index > n->commit_index) {
        answer(n, TAILQ_FIRST(&b->reads), &(struct node_reply){.err = ERR_SHUTDOWN});
    }
}

/* The disk is full, so the log cannot grow. Refuse the reads that wait for an entry beyond its end;
 * another node can answer them. */
static void refuse_for_space(struct node *n)
{
    struct read_batch *b;
    raft_index last = disk_full_last_index(n);
    while ((b = TAILQ_LAST(&n->reads.indexed, read_queue)) != NULL && b->index > last) {
        answer(n, TAILQ_FIRST(&b->reads),
               &(struct node_reply){.err = ERR_NO_SPACE, .message = DISK_FULL_REFUSAL});
    }
}

static void serve_or_hold(struct node *n, struct pending_read *x)
{
    if (is_gone(x)) {
        answer(n, x, &(struct node_reply){.err = ERR_TIMEOUT});
    } else if (x->caller.takes == NULL || x->caller.takes(x->caller.ctx)) {
        serve(n, x);
    } else if (n->stop.stage >= STOP_DRAIN) {
        answer(n, x, &(struct node_reply){.err = ERR_SHUTDOWN});
    } else {
        defer(x, &n->reads.held);
        x->was_held = true;
    }
}

static struct read_lane *lane_for(struct reads *r, share_id user)
{
    struct read_lane *lane;
    TAILQ_FOREACH (lane, &r->lanes, link) {
        if (lane->user == user) {
            return lane;
        }
    }
    lane = NEW(struct read_lane);
    lane->user = user;
    TAILQ_INIT(&lane->ready);
    TAILQ_INSERT_TAIL(&r->lanes, lane, link);
    return lane;
}

/* For one time slice, serves the ready reads of exempt callers and sorts the rest into lanes. */
static void serve_ready(struct node *n)
{
    struct reads *r = &n->reads;
    uint64_t end_us = node_now(n) + SLICE_US;
    while (!TAILQ_EMPTY(&r->ready) && node_now(n) <= end_us) {
        struct pending_read *x = TAILQ_FIRST(&TAILQ_FIRST(&r->ready)->reads);
        if (x->user == SHARE_EXEMPT) {
            serve_or_hold(n, x);
        } else {
            defer(x, &lane_for(r, x->user)->ready);
        }
    }
}

static bool lanes_are_due(const struct reads *r)
{
    return !TAILQ_EMPTY(&r->lanes) && r->lanes_resume_us == 0;
}

/* For one time slice, serves one read from each lane in turn. If a read overruns the slice by far,
 * the lanes pause for as long, which leaves half of the loop's time to everything else. */
static void serve_lanes(struct node *n)
{
    struct reads *r = &n->reads;
    uint64_t end_us = node_now(n) + SLICE_US;
    while (lanes_are_due(r) && node_now(n) <= end_us) {
        struct read_lane *lane = TAILQ_FIRST(&r->lanes);
        TAILQ_REMOVE(&r->lanes, lane, link);
        if (TAILQ_EMPTY(&lane->ready)) {
            free(lane);
        } else {
            TAILQ_INSERT_TAIL(&r->lanes, lane, link);
            serve_or_hold(n, TAILQ_FIRST(&TAILQ_FIRST(&lane->ready)->reads));
        }
    }
    uint64_t now_us = node_now(n);
    if (now_us > end_us + SLICE_US) {
        uint64_t overrun_us = now_us - end_us;
        r->lanes_resume_us = now_us + (overrun_us < PAUSE_US_MAX ? overrun_us : PAUSE_US_MAX);
    }
}

/* Cancels the read if its caller has disconnected or lost the permission. */
static void review(struct node *n, struct pending_read *x)
{
    bool awaits_write = x->seen != NULL || x->awaits_news || x->min_index > node_last(n).index;
    if (is_gone(x) ||
        (awaits_write && x->caller.is_closing != NULL && x->caller.is_closing(x->caller.ctx))) {
        answer(n, x, &(struct node_reply){.err = ERR_TIMEOUT});
    } else if (x->query.size > 0 && x->users_version != node_users_changes(n)) {
        struct why why = {""};
        struct machine_query query;
        x->users_version = node_users_changes(n);
        if (read_query(n, x, &query, &why) == ERR_DENIED) {
            answer(n, x, &(struct node_reply){.err = ERR_DENIED, .message = why.text});
        }
    }
}

static void review_slice(struct node *n)
{
    struct reads *r = &n->reads;
    uint64_t end_us = node_now(n) + SLICE_US;
    for (; r->unreviewed > 0 && node_now(n) <= end_us; r->unreviewed--) {
        struct pending_read *x = TAILQ_FIRST(&r->all);
        if (x != NULL) {
            TAILQ_REMOVE(&r->all, x, review_link);
            TAILQ_INSERT_TAIL(&r->all, x, review_link);
            review(n, x);
        }
    }
}

void node_review_reads(struct node *n)
{
    if (n->reads.count > 0) {
        n->reads.unreviewed = n->reads.count;
        node_want_round(n);
    }
}

static bool has_work(const struct reads *r)
{
    return !TAILQ_EMPTY(&r->ready) || lanes_are_due(r) || r->unreviewed > 0;
}

bool reads_serve(struct node *n)
{
    struct reads *r = &n->reads;
    struct read_batch *b;
    while ((b = TAILQ_FIRST(&r->indexed)) != NULL && b->index <= n->apply.last_applied) {
        batch_move(b, &r->ready);
    }
    while ((b = TAILQ_FIRST(&r->starting)) != NULL && n->catch_up.done) {
        batch_move(b, &r->ready);
    }
    look_for_changes(n);
    if (!TAILQ_EMPTY(&r->indexed) && disk_full_here(n)) {
        refuse_for_space(n);
    }
    while (n->stuck.at != 0 && (b = TAILQ_FIRST(&r->indexed)) != NULL) {
        answer(n, TAILQ_FIRST(&b->reads),
               &(struct node_reply){.err = ERR_STUCK, .message = n->stuck.text});
    }
    if (!has_work(r)) {
        return false;
    }
    page_work_begins(n, GUARDIAN_WORK_QUERY);
    serve_ready(n);
    serve_lanes(n);
    review_slice(n);
    page_work_begins(n, GUARDIAN_WORK_NONE);
    return has_work(r);
}

/* ---- time ----------------------------------------------------------------------------------- */

static struct pending_read *read_of(struct wheel_timer *deadline)
{
    return (struct pending_read *)((char *)deadline - offsetof(struct pending_read, deadline));
}

void reads_tick(struct node *n, uint64_t now_us)
{
    struct reads *r = &n->reads;
    struct wheel_timer *t;
    while ((t = wheel_take(&r->deadlines, now_us)) != NULL) {
        struct pending_read *x = read_of(t);
        if (x->was_held) {
            /* The caller's connection ends the wait. It may also be ready again by now, and not yet
             * have had its turn. */
            wheel_set(&r->deadlines, t, now_us + HELD_US);
            continue;
        }
        if (x->batch->queue == &r->starting) {
            answer(n, x, &(struct node_reply){.err = ERR_BUSY, .message = CATCH_UP_REFUSAL});
            continue;
        }
        if (x->kind == READ_CHANGES && x->version <= n->apply.last_applied + 1) {
            struct buffer none = {0};
            history_write_none(x->version, &none);
            answer(n, x, &(struct node_reply){.err = ERR_OK, .result = buffer_bytes(&none)});
            buffer_close(&none);
            continue;
        }
        enum err err = n->leader == 0 ? ERR_NOT_LEADER : ERR_TIMEOUT;
        answer(n, x, &(struct node_reply){.err = err});
    }
    if (r->lanes_resume_us != 0 && now_us >= r->lanes_resume_us) {
        r->lanes_resume_us = 0;
        node_want_round(n);
    }
    if (!TAILQ_EMPTY(&r->fresh) && now_us >= r->ask_us) {
        r->ask_us = now_us + ASK_AGAIN_US;
        node_want_round(n);
    }
}

uint64_t reads_deadline(const struct node *n)
{
    const struct reads *r = &n->reads;
    uint64_t at = wheel_deadline(&r->deadlines);
    if (r->lanes_resume_us != 0 && r->lanes_resume_us < at) {
        at = r->lanes_resume_us;
    }
    return TAILQ_EMPTY(&r->fresh) || r->ask_us > at ? at : r->ask_us;
}
