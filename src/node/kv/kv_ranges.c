#include "node/kv/kv_ranges.h"

#include <inttypes.h>
#include <stdlib.h>

#include "base/alloc.h"
#include "base/min.h"
#include "machine/kv.h"
#include "node/node_internal.h"
#include "wire/writer.h"

enum {
    CURSORS_MAX = 4096, /* enforced by charging a minimum amount of memory for each cursor */
    LIST_DEFAULT = 100, /* as in kv.sm.lua */
};

struct kv_cursor {
    TAILQ_ENTRY(kv_cursor) link;
    /* The ID is random, so that a cursor from another node or process is not mistaken for this one.
     * It is 0 until the cursor needs to be kept open after its first step. */
    uint64_t id;
    uint64_t request_id; /* node_caller.request_id of the read that opened the cursor */
    share_id user;
    struct budget_account *account; /* NULL if the user is exempt */
    uint64_t deadline_us;
    struct slice args;
    struct kv_query query; /* points into args */
    bool is_list;          /* Returns one page in the format of the "list" query. */
    bool awaits_position;  /* The cursor is prepared, and its second scan has not started. */
    raft_index revision;   /* The history after this index is pinned. */
    struct kv_scan scan;
    uint64_t charged_bytes; /* counted in the account, the claim and kv_ranges.used_bytes */
    struct share_claim claim;
    uint64_t retained_total_bytes; /* state_retained_total_bytes() when the cursor was opened */
};

/* ---- Lifetime -------------------------------------------------------------------------------- */

void kv_ranges_init(struct node *n)
{
    TAILQ_INIT(&n->ranges.cursors);
    n->ranges.pool.capacity = n->options.range_bytes_max;
}

static void free_cursor(struct node *n, struct kv_cursor *c)
{
    TAILQ_REMOVE(&n->ranges.cursors, c, link);
    n->ranges.used_bytes -= c->charged_bytes;
    budget_subtract(c->account, c->charged_bytes);
    share_release(&c->claim);
    kv_scan_close(&c->scan);
    slice_close(&c->args);
    free(c);
}

void kv_ranges_close_all(struct node *n)
{
    struct kv_cursor *next;
    for (struct kv_cursor *c = TAILQ_FIRST(&n->ranges.cursors); c != NULL; c = next) {
        next = TAILQ_NEXT(c, link);
        free_cursor(n, c);
    }
    buffer_close(&n->ranges.page);
}

static struct kv_cursor *find_cursor(struct node *n, uint64_t id, share_id user)
{
    struct kv_cursor *c;
    TAILQ_FOREACH (c, &n->ranges.cursors, link) {
        if (c->id == id && c->user == user) {
            return c;
        }
    }
    return NULL;
}

static enum err report_missing_cursor(struct errmsg *errmsg)
{
    return err_format(errmsg, ERR_EXPIRED,
                      "cannot continue the range: its cursor is closed, is older than %d s, or "
                      "exceeded limits.range_bytes. Read the range again",
                      KV_CURSOR_SECONDS);
}

enum err kv_ranges_get_args(struct node *n, uint64_t cursor, share_id user, struct bytes *out,
                            struct errmsg *errmsg)
{
    const struct kv_cursor *c = find_cursor(n, cursor, user);
    if (c == NULL) {
        return report_missing_cursor(errmsg);
    }
    *out = slice_bytes(c->args);
    return ERR_OK;
}

void kv_ranges_close(struct node *n, uint64_t cursor, share_id user)
{
    struct kv_cursor *c = find_cursor(n, cursor, user);
    if (c != NULL) {
        free_cursor(n, c);
    }
}

void kv_ranges_cancel(struct node *n, uint64_t request_id)
{
    struct kv_cursor *c;
    TAILQ_FOREACH (c, &n->ranges.cursors, link) {
        if (c->request_id == request_id) {
            free_cursor(n, c);
            return;
        }
    }
}

/* All cursors have the same lifetime, so the list is in the order of their deadlines. */
void kv_ranges_tick(struct node *n, uint64_t now_us)
{
    struct kv_cursor *c = TAILQ_FIRST(&n->ranges.cursors);
    while (c != NULL && c->deadline_us <= now_us) {
        struct kv_cursor *next = TAILQ_NEXT(c, link);
        free_cursor(n, c);
        node_request_round(n); /* Reclaim the snapshot and the history. */
        c = next;
    }
}

uint64_t kv_ranges_deadline(const struct node *n)
{
    const struct kv_cursor *oldest = TAILQ_FIRST(&n->ranges.cursors);
    return oldest != NULL ? oldest->deadline_us : UINT64_MAX;
}

/* ---- Memory budget --------------------------------------------------------------------------- */

/* Estimates the memory used by records that are no longer in the state but have not been freed. */
static uint64_t estimate_garbage_bytes(const struct state *s)
{
    uint64_t total = state_memory_bytes(s);
    uint64_t live = state_bytes(s) + state_count(s) * STATE_ENTRY_OVERHEAD_BYTES;
    return total > live ? total - live : 0;
}

/* Replaced data and excess history share one budget. Both are freed incrementally, so the totals
 * remain high for some time after a cursor is closed. A cursor is therefore closed only if it can
 * account for half of the budget, counting the data that newer cursors keep alive. */
void kv_ranges_round(struct node *n)
{
    struct kv_history *h = &n->history;
    uint64_t budget = n->options.range_bytes_max, retained = state_retained_total_bytes(n->state);
    uint64_t excess_history = h->bytes > h->bytes_max ? h->bytes - h->bytes_max : 0;
    bool is_over_budget = estimate_garbage_bytes(n->state) + excess_history > budget;
    raft_index pinned = KV_HISTORY_UNPINNED;
    struct kv_cursor *next;
    for (struct kv_cursor *c = TAILQ_FIRST(&n->ranges.cursors); c != NULL; c = next) {
        next = TAILQ_NEXT(c, link);
        bool holds_data = retained - c->retained_total_bytes > budget / 2;
        bool holds_history =
            excess_history > budget / 2 && kv_history_blocks_eviction(h, c->revision + 1);
        if (is_over_budget && (holds_data || holds_history)) {
            free_cursor(n, c);
            node_request_round(n); /* The next cursor may also exceed the budget. */
        } else if (c->revision + 1 < pinned) {
            pinned = c->revision + 1;
        }
    }
    if (kv_history_pin(h, pinned)) {
        node_request_round(n);
    }
}

/* Increases the memory charged for a cursor to match its current size. The charge never decreases,
 * so a prepared cursor retains the memory that its second scan needs. Errors: BUSY, after which the
 * caller must free the cursor to undo the charge. */
static enum err charge_cursor(struct kv_ranges *r, struct kv_cursor *c, struct errmsg *errmsg)
{
    uint64_t bytes = sizeof *c + c->args.size + kv_scan_memory_bytes(&c->scan);
    bytes = max_u64(bytes, r->pool.capacity / CURSORS_MAX);
    if (bytes <= c->charged_bytes) {
        return ERR_OK;
    }
    if (bytes - c->charged_bytes > budget_headroom(c->account)) {
        return err_format(errmsg, ERR_BUSY, BUDGET_EXCEEDED);
    }
    budget_add(c->account, bytes - c->charged_bytes);
    r->used_bytes += bytes - c->charged_bytes;
    c->charged_bytes = bytes;
    share_release(&c->claim);
    if (r->used_bytes > r->pool.capacity || !share_acquire(&r->pool, c->user, bytes, &c->claim)) {
        return err_format(errmsg, ERR_BUSY,
                          "cannot read the range: the memory for range reads is exhausted. Retry "
                          "later, read fewer keys, or raise limits.range_bytes");
    }
    return ERR_OK;
}

/* Allows a cursor to outlive the current step. Errors: BUSY. */
static enum err keep_cursor(struct node *n, struct kv_cursor *c, struct errmsg *errmsg)
{
    if (node_is_installing_snapshot(n)) {
        return err_format(errmsg, ERR_BUSY,
                          "cannot read the range: this node is installing a snapshot. Retry later");
    }
    if (c->id == 0) {
        /* The ID is nonzero and exactly representable as a JSON number. */
        c->id = entropy_u64(n->ports.entropy) >> 11 | 1;
    }
    if (c->revision + 1 < n->history.pinned) {
        kv_history_pin(&n->history, c->revision + 1);
    }
    return charge_cursor(&n->ranges, c, errmsg);
}

/* ---- Starting a scan ------------------------------------------------------------------------- */

/* Checks that the revision exists, has not been compacted by a client, and is still covered by this
 * node's history. Errors: INVALID, EXPIRED. */
static enum err check_revision(struct node *n, raft_index revision, struct errmsg *errmsg)
{
    if (revision > n->apply.last_applied) {
        return err_format(errmsg, ERR_INVALID,
                          "cannot read revision %" PRIu64 ": it is a future revision; the current "
                          "revision is %" PRIu64,
                          revision, n->apply.last_applied);
    }
    raft_index oldest = machine_kv_compacted(n->state);
    if (n->history.first > oldest + 1) {
        oldest = n->history.first - 1; /* A read needs only the changes after its revision. */
    }
    if (revision < oldest) {
        return err_format(errmsg, ERR_EXPIRED,
                          "cannot read revision %" PRIu64 ": it has been compacted; the oldest "
                          "available revision is %" PRIu64,
                          revision, oldest);
    }
    return ERR_OK;
}

static struct kv_cursor *new_cursor(struct node *n, const struct machine_query *query,
                                    share_id user, const struct node_caller *caller)
{
    struct kv_cursor *c = NEW(struct kv_cursor);
    c->user = user;
    c->account = user != SHARE_EXEMPT ? caller->account : NULL;
    c->request_id = caller->request_id;
    c->deadline_us = node_now(n) + KV_CURSOR_SECONDS * UINT64_C(1000000);
    c->args = slice_copy(query->args);
    c->is_list = bytes_is(query->name, "list");
    c->retained_total_bytes = state_retained_total_bytes(n->state);
    TAILQ_INSERT_TAIL(&n->ranges.cursors, c, link);
    return c;
}

static enum err start_scan(struct node *n, struct kv_cursor *c, struct errmsg *errmsg)
{
    struct kv_query *q = &c->query;
    enum err e = kv_query_parse(slice_bytes(c->args), q, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    if (q->revision != 0) {
        e = check_revision(n, q->revision, errmsg);
        if (e != ERR_OK) {
            return e;
        }
    }
    if (c->is_list && (q->sort != KV_SORT_KEY || q->descending || q->prepare)) {
        return err_format(errmsg, ERR_INVALID,
                          "cannot list the keys: sort, descending and prepare require the range "
                          "method");
    }
    if (c->is_list && q->limit == 0) {
        q->limit = LIST_DEFAULT;
    }
    c->revision = q->revision != 0 ? q->revision : n->apply.last_applied;
    kv_scan_init(&c->scan, n, q, (struct kv_version){.revision = c->revision});
    return ERR_OK;
}

/* Returns true if the position is between the cursor's revision and the current state. */
static bool is_readable_position(const struct node *n, const struct kv_cursor *c,
                                 struct kv_version at)
{
    if (at.revision < c->revision || at.revision > n->apply.last_applied) {
        return false;
    }
    /* The changes belong to the entry after the revision, which must have been applied too. */
    return at.changes == 0 || at.revision < n->apply.last_applied;
}

/* Starts the second scan of a prepared cursor. A compaction since its preparation does not affect
 * it, because the history is pinned. Does nothing for other cursors. */
static enum err set_position(struct node *n, struct kv_cursor *c, struct kv_version at,
                             struct errmsg *errmsg)
{
    if (!c->awaits_position && at.revision == 0 && at.changes == 0) {
        return ERR_OK;
    }
    if (!c->awaits_position || !is_readable_position(n, c, at)) {
        return err_format(errmsg, ERR_INVALID,
                          "cannot continue the range read: a revision is allowed only in the first "
                          "request on a prepared cursor, and it must be between the prepared "
                          "revision and the current revision");
    }
    c->awaits_position = false;
    kv_scan_init(&c->scan, n, &c->query, at);
    return ERR_OK;
}

/* ---- Replies --------------------------------------------------------------------------------- */

static void write_page(const struct kv_cursor *c, struct bytes page, struct buffer *out)
{
    write_text(out, "items");
    if (c->query.packed) {
        write_bin(out, page);
    } else {
        write_raw(out, page);
    }
}

static void write_list_reply(struct kv_cursor *c, struct bytes page, struct buffer *out)
{
    struct kv_scan *s = &c->scan;
    bool has_more = s->written < s->matched;
    const uint32_t optional_fields = (uint32_t)c->query.count + !c->query.count_only + has_more;
    write_map(out, 1 + optional_fields);
    write_u64_field(out, "index", s->at.revision);
    if (c->query.count) {
        write_u64_field(out, "count", s->count);
    }
    if (!c->query.count_only) {
        write_page(c, page, out);
    }
    if (has_more) {
        write_text(out, "next");
        machine_kv_write_key(kv_scan_last_key(s), out);
    }
}

static void write_range_reply(const struct kv_cursor *c, struct bytes page, bool stays_open,
                              struct buffer *out)
{
    const struct kv_scan *s = &c->scan;
    const uint32_t optional_fields = (uint32_t)c->query.count + stays_open + !c->query.prepare;
    write_map(out, 6 + optional_fields);
    write_u64_field(out, "index", s->index);
    write_u64_field(out, "revision", s->at.revision);
    write_u64_field(out, "offset", s->written);
    write_u64_field(out, "records", s->selected);
    write_u64_field(out, "bytes", s->selected_bytes);
    write_bool_field(out, "more", s->selected < s->matched);
    if (c->query.count) {
        write_u64_field(out, "count", s->count);
    }
    if (stays_open) {
        write_u64_field(out, "cursor", c->id);
    }
    if (!c->query.prepare) {
        write_page(c, page, out);
    }
}

/* ---- Steps ----------------------------------------------------------------------------------- */

/* Replies with the measurements of the first scan, and leaves the cursor ready for set_position(). */
static enum err finish_preparing(struct node *n, struct kv_cursor *c, struct buffer *out,
                                 struct errmsg *errmsg)
{
    enum err e = keep_cursor(n, c, errmsg);
    if (e == ERR_OK) {
        write_range_reply(c, (struct bytes){0}, true, out);
        kv_scan_close(&c->scan);
        c->query.prepare = false;
        c->awaits_position = true;
    }
    return e;
}

/* Keeps a cursor, and the state that its scan points into, for another step. Errors: BUSY. */
static enum err suspend_scan(struct node *n, struct kv_cursor *c, struct errmsg *errmsg)
{
    enum err e = keep_cursor(n, c, errmsg);
    if (e == ERR_OK) {
        kv_scan_pin(&c->scan);
    }
    return e;
}

/* Performs one step, and sets *stays_open unless the cursor has returned its last page. Writes no
 * reply while the scan is incomplete. */
static enum err advance_cursor(struct node *n, struct kv_cursor *c, struct buffer *out,
                               bool *stays_open, struct errmsg *errmsg)
{
    const bool is_done = kv_scan_step(&c->scan);
    *stays_open = true;
    if (!is_done) {
        return suspend_scan(n, c, errmsg);
    }
    if (c->query.prepare) {
        return finish_preparing(n, c, out, errmsg);
    }
    struct buffer *page = &n->ranges.page;
    buffer_clear(page);
    kv_scan_write(&c->scan, page);
    if (c->is_list) {
        *stays_open = false;
        write_list_reply(c, buffer_bytes(page), out);
        return ERR_OK;
    }
    *stays_open = c->scan.written < c->scan.selected;
    if (*stays_open) {
        enum err e = suspend_scan(n, c, errmsg);
        if (e != ERR_OK) {
            return e;
        }
    }
    write_range_reply(c, buffer_bytes(page), *stays_open, out);
    return ERR_OK;
}

enum err kv_ranges_step(struct node *n, const struct machine_query *query, share_id user,
                        const struct node_caller *caller, struct kv_range_read *read,
                        struct buffer *out, struct errmsg *errmsg)
{
    bool is_new = read->cursor == 0, stays_open = false;
    struct kv_cursor *c =
        is_new ? new_cursor(n, query, user, caller) : find_cursor(n, read->cursor, user);
    if (c == NULL) {
        return report_missing_cursor(errmsg);
    }
    enum err e = is_new ? start_scan(n, c, errmsg) : set_position(n, c, read->at, errmsg);
    if (e == ERR_OK && read->offset != c->scan.written) {
        /* Otherwise, a client that retries after a lost reply would silently skip a page. */
        e = err_format(
            errmsg, ERR_EXPIRED,
            "cannot continue the range: the cursor is at another offset. Read the range again");
    }
    if (e == ERR_OK) {
        e = advance_cursor(n, c, out, &stays_open, errmsg);
    }
    /* The caller repeats the call with *read, and the position applies only to the first step. */
    *read = (struct kv_range_read){.cursor = c->id, .offset = read->offset};
    if (e != ERR_OK || !stays_open) {
        free_cursor(n, c);
    }
    return e;
}
