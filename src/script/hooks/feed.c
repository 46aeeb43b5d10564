#include "script/hooks/feed.h"

#include <stdlib.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/min.h"
#include "script/core/app.h"
#include "script/hooks/hook.h"
#include "script/tasks/app_state.h"
#include "script/tasks/request.h"
#include "script/tasks/task.h"
#include "wire/writer.h"

enum { READ_RETRY_US = 1000000 };

static bool is_subscribed(const struct hook *hook)
{
    return hook->kind == HOOK_COMMIT && hook->state == HOOK_ON;
}

/* Moves the cursor past the index. Never moves it back. */
static void advance(struct feed_cursor *cursor, uint64_t index)
{
    cursor->next_index = max_u64(cursor->next_index, index + 1);
}

/* Converts a commit to an item, and returns true if the filter accepts it. */
static bool offer_entry(const struct commit_filter *filter, const struct script_commit *commit,
                        struct feed_item *out)
{
    out->first = out->last = commit->index;
    out->is_gap = false;
    out->term = commit->term;
    out->outcome = commit->outcome;
    commit_entry_parse(slice_bytes(commit->entry), &out->entry);
    return commit_filter_accepts(filter, &out->entry, out->outcome);
}

/* ---- window ---------------------------------------------------------------------------------- */

static struct script_commit *ring_slot(struct feed *feed, uint64_t position)
{
    return &feed->ring[position & (feed->capacity - 1)];
}

static void evict_oldest(struct feed *feed)
{
    struct script_commit *item = ring_slot(feed, feed->lo++);
    feed->floor = max_u64(feed->floor, item->index);
    feed->bytes -= item->entry.size;
    slice_close(&item->entry);
}

static void append_take(struct feed *feed, const struct script_commit *item)
{
    if (feed->ring == NULL) {
        feed->ring = alloc_zeroed(feed->capacity, sizeof *feed->ring);
    }
    while (feed->hi - feed->lo == feed->capacity || feed->bytes > COMMITS_BYTES_MAX) {
        evict_oldest(feed);
    }
    *ring_slot(feed, feed->hi++) = *item;
    feed->bytes += item->entry.size;
}

void feed_receive(struct script_host *host, struct inbox_batch *batch)
{
    struct feed *feed = &host->feed;
    for (size_t i = 0; i < batch->commits.count; i++) {
        append_take(feed, &batch->commits.items[i]);
    }
    free(batch->commits.items);
    const bool has_started = !host->view.is_catching_up;
    if (batch->commits_last == feed->last_index && has_started == feed->has_started) {
        return;
    }
    feed->floor = max_u64(feed->floor, batch->commits_floor);
    feed->last_index = batch->commits_last;
    feed->is_open = has_started || feed->last_index > atomic_load(&feed->replay_index);
    if (has_started != feed->has_started) {
        manager_notify(host); /* A new member has to save its start_index. */
    }
    feed->has_started = has_started;
    feed_wake_hooks(host);
}

void feed_wake_hooks(struct script_host *host)
{
    if (!script_host_wants_commits(host)) {
        return;
    }
    struct hook *hook;
    TAILQ_FOREACH (hook, &host->hooks, link) {
        if (is_subscribed(hook)) {
            hook_wake(hook);
        }
    }
}

/* Returns the first log index that any cursor needs, or UINT64_MAX. */
static uint64_t find_first_needed(const struct script_host *host)
{
    uint64_t index = UINT64_MAX;
    if (!script_host_wants_commits(host)) {
        return index;
    }
    const struct hook *hook;
    TAILQ_FOREACH (hook, &host->hooks, link) {
        if (is_subscribed(hook)) {
            index = min_u64(index, hook->commits.cursor.next_index);
        }
    }
    return index;
}

void feed_release(struct script_host *host)
{
    struct feed *feed = &host->feed;
    if (feed->lo == feed->hi) {
        return;
    }
    const uint64_t needed = find_first_needed(host);
    while (feed->lo < feed->hi && ring_slot(feed, feed->lo)->index < needed) {
        evict_oldest(feed);
    }
}

/* Finds the next matching entry in the window, and moves the cursor up to it. If there is none,
 * moves the cursor past all entries that the feed has received. */
static bool peek_window(struct feed *feed, const struct commit_filter *filter,
                        struct feed_cursor *cursor, struct feed_item *out)
{
    for (cursor->position = max_u64(cursor->position, feed->lo); cursor->position < feed->hi;
         cursor->position++) {
        const struct script_commit *item = ring_slot(feed, cursor->position);
        if (item->index < cursor->next_index) {
            continue;
        }
        /* Another thread has written the entries, so the next one is not in this CPU's cache. */
        if (cursor->position + 1 < feed->hi) {
            __builtin_prefetch(ring_slot(feed, cursor->position + 1)->entry.data);
        }
        if (offer_entry(filter, item, out)) {
            cursor->next_index = item->index;
            return true;
        }
    }
    advance(cursor, feed->last_index);
    return false;
}

/* ---- reading the log ------------------------------------------------------------------------- */

static bool has_batch(const struct feed_cursor *cursor)
{
    return cursor->batch.end != 0;
}

static void close_batch(struct feed_batch *batch)
{
    slice_close(&batch->reply);
    *batch = (struct feed_batch){0};
}

bool feed_awaits_read(const struct hook *hook)
{
    return hook->commits.cursor.ticket != 0;
}

/* Puts the cursor at the end of the queue for reading the log. */
static void enqueue_last(struct feed *feed, struct feed_cursor *cursor)
{
    cursor->ticket = ++feed->tickets;
}

/* Returns the hook that has waited longest for a read, or NULL. */
static const struct hook *find_first_in_queue(const struct script_host *host)
{
    const struct hook *hook, *first = NULL;
    TAILQ_FOREACH (hook, &host->hooks, link) {
        if (feed_awaits_read(hook) &&
            (first == NULL || hook->commits.cursor.ticket < first->commits.cursor.ticket)) {
            first = hook;
        }
    }
    return first;
}

/* Sends the read of the first hook in the queue, unless a read or its retry is pending. */
static void send_next_read(struct script_host *host)
{
    struct feed *feed = &host->feed;
    if (feed->request_id != 0 || deadline_is_set(&feed->retry)) {
        return;
    }
    const struct hook *first = find_first_in_queue(host);
    if (first == NULL) {
        feed->failing_since_us = 0;
        return;
    }
    struct buffer params = {0};
    write_array(&params, 1);
    write_u64(&params, first->commits.cursor.next_index);
    feed->request_from = first->commits.cursor.next_index;
    feed->request_id = request_send(host, "read_commits", &params);
}

static void on_retry(struct deadline *d)
{
    send_next_read((struct script_host *)((char *)d - offsetof(struct script_host, feed.retry)));
}

static void on_read_failed(struct script_host *host, enum err err, const char *message)
{
    struct feed *feed = &host->feed;
    err_format(&feed->failure, err, "%s",
               message != NULL && message[0] != 0 ? message : err_message(err));
    if (feed->failing_since_us == 0) {
        feed->failing_since_us = host_now_us(host);
        LOG_AT(host->options.log, err == ERR_BUSY ? LOG_LEVEL_DEBUG : LOG_LEVEL_WARN,
               "cannot read the log for commit hooks; retrying",
               log_text("err", feed->failure.text));
    }
    /* The unreadable part of the log must not keep the other hooks from their turn. */
    struct hook *hook;
    TAILQ_FOREACH (hook, &host->hooks, link) {
        if (feed_awaits_read(hook) && hook->commits.cursor.next_index == feed->request_from) {
            enqueue_last(feed, &hook->commits.cursor);
        }
    }
    deadline_set(&host->deadlines, &feed->retry, host_now_us(host) + READ_RETRY_US);
}

/* Gives the reply to every waiting hook whose next entry it covers. A hook that needs an entry before
 * the request keeps waiting: the reply says nothing about that entry, so the hook would see a gap
 * where there may be none. */
static void share_batch(struct script_host *host, struct slice reply)
{
    /* The reply is the first index, followed by the term, the outcome and the bytes of each entry. */
    enum { ELEMENTS_PER_ENTRY = 3 };
    const struct feed *feed = &host->feed;
    struct feed_batch batch = {.rest = reader_of(slice_bytes(reply))};
    const uint32_t elements = read_array(&batch.rest);
    batch.index = read_u64(&batch.rest);
    batch.end = batch.index + elements / ELEMENTS_PER_ENTRY;
    const bool is_jump = elements == 2 && read_bool(&batch.rest);
    ASSERT(batch.end > feed->request_from);
    struct hook *hook;
    TAILQ_FOREACH (hook, &host->hooks, link) {
        struct feed_cursor *cursor = &hook->commits.cursor;
        if (feed_awaits_read(hook) && cursor->next_index >= feed->request_from &&
            cursor->next_index < batch.end) {
            if (is_jump && cursor->next_index == feed->request_from) {
                advance(cursor, batch.index - 1);
            }
            cursor->ticket = 0;
            cursor->batch = batch;
            cursor->batch.reply = slice_ref(reply);
            hook_wake(hook);
        }
    }
}

void feed_on_reply(struct script_host *host, uint64_t id, enum err err, const char *message,
                   struct slice result)
{
    struct feed *feed = &host->feed;
    if (feed->request_id == 0 || id != feed->request_id) {
        return;
    }
    feed->request_id = 0;
    if (err != ERR_OK) {
        on_read_failed(host, err, message);
        return;
    }
    feed->failing_since_us = 0;
    share_batch(host, result);
    send_next_read(host);
}

/* Finds the next matching entry in the cursor's batch, or the gap before the batch if the log
 * begins after the cursor. Returns false if the batch is used up. */
static bool peek_batch(const struct commit_filter *filter, struct feed_cursor *cursor,
                       struct feed_item *out)
{
    struct feed_batch *batch = &cursor->batch;
    /* The first snapshot discards entry 1 regardless of hold_bytes. That entry is never a command,
     * so its loss alone is not a gap. */
    if (batch->index == 2) {
        advance(cursor, 1);
    }
    if (cursor->next_index < batch->index) {
        *out = (struct feed_item){
            .first = cursor->next_index, .last = batch->index - 1, .is_gap = true};
        return true;
    }
    for (; batch->index < batch->end; batch->index++) {
        struct reader r = batch->rest;
        struct script_commit item = {.index = batch->index};
        item.term = read_u64(&r);
        item.outcome = (commit_outcome)read_u64(&r);
        const struct bytes entry = read_bin(&r, SIZE_MAX);
        item.entry = (struct slice){.data = entry.data, .size = entry.size};
        if (batch->index >= cursor->next_index && offer_entry(filter, &item, out)) {
            return true;
        }
        batch->rest = r;
        advance(cursor, batch->index);
    }
    return false;
}

/* ---- cursors --------------------------------------------------------------------------------- */

bool feed_find_start(struct hook *hook)
{
    const struct script_host *host = hook->app->host;
    if (hook->commits.cursor.awaits_start && host->feed.has_started) {
        hook->commits.cursor.awaits_start = false;
        feed_advance(hook, host->view.start_index);
    }
    return !hook->commits.cursor.awaits_start;
}

bool feed_peek(struct hook *hook, struct feed_item *out)
{
    struct script_host *host = hook->app->host;
    struct feed *feed = &host->feed;
    struct feed_cursor *cursor = &hook->commits.cursor;
    if (feed_awaits_read(hook) || !feed_find_start(hook) || !feed->is_open) {
        return false;
    }
    if (has_batch(cursor)) {
        if (peek_batch(&hook->commits.filter, cursor, out)) {
            return true;
        }
        close_batch(&cursor->batch);
    }
    /* The window is complete for this hook only above both floors. Earlier entries are read from
     * the log. */
    if (cursor->next_index > max_u64(feed->floor, cursor->floor)) {
        return peek_window(feed, &hook->commits.filter, cursor, out);
    }
    enqueue_last(feed, cursor);
    send_next_read(host);
    return false;
}

bool feed_peek_further(const struct hook *hook, struct feed_cursor *ahead, struct feed_item *item)
{
    advance(ahead, item->last);
    if (has_batch(ahead)) {
        return peek_batch(&hook->commits.filter, ahead, item);
    }
    return peek_window(&hook->app->host->feed, &hook->commits.filter, ahead, item);
}

void feed_advance(struct hook *hook, uint64_t index)
{
    advance(&hook->commits.cursor, index);
}

/* Either the view or the feed may be ahead, so use the maximum. */
uint64_t feed_next_index(struct script_host *host)
{
    struct script_view view;
    inbox_view(&host->inbox, &view);
    return max_u64(view.last_applied, host->feed.last_index) + 1;
}

/* Passes the filters of all subscribed hooks to the inbox. Returns the index of the last commit
 * that the previous filters have seen. */
static uint64_t update_filters(struct script_host *host)
{
    struct commit_filters filters = {0};
    const struct hook *hook;
    TAILQ_FOREACH (hook, &host->hooks, link) {
        if (is_subscribed(hook)) {
            commit_filters_add(&filters, &hook->commits.filter);
        }
    }
    atomic_store(&host->feed.wanted, filters.accepts_all || filters.count > 0);
    return inbox_set_filters(&host->inbox, &filters);
}

void feed_subscribe(struct hook *hook, uint64_t from_index)
{
    struct script_host *host = hook->app->host;
    const uint64_t floor = update_filters(host);
    hook->commits.cursor = (struct feed_cursor){
        .next_index = from_index, .awaits_start = from_index == 0, .floor = floor};
    if (from_index != 0) {
        return;
    }
    const uint64_t deployed_index = app_newest_version(hook->app)->index;
    if (hook->commits.is_durable && deployed_index != 0) {
        /* The hook of a deployed app begins after the entry that deployed its version. */
        hook->commits.cursor.next_index = deployed_index + 1;
        hook->commits.cursor.awaits_start = false;
    } else {
        /* The node applies entries while its local apps are loading, and their hooks must not miss
         * those. Such a cursor begins at 1, and feed_find_start() raises it to the start of the
         * node. */
        const bool starts_with_node = host->current != NULL && host->current->starts_with_node;
        hook->commits.cursor.next_index =
            starts_with_node ? 1 : max_u64(feed_next_index(host), floor + 1);
    }
}

void feed_seek(struct hook *hook, uint64_t next_index)
{
    close_batch(&hook->commits.cursor.batch);
    hook->commits.cursor =
        (struct feed_cursor){.next_index = next_index, .floor = hook->commits.cursor.floor};
}

void feed_unsubscribe(struct hook *hook)
{
    close_batch(&hook->commits.cursor.batch);
    hook->commits.cursor.ticket = 0;
    update_filters(hook->app->host);
}

/* ---- host ------------------------------------------------------------------------------------ */

void feed_init(struct feed *feed, uint32_t commits_max)
{
    *feed = (struct feed){.capacity = 1, .retry.fire = on_retry};
    while (feed->capacity < commits_max) {
        feed->capacity *= 2;
    }
}

void feed_close(struct script_host *host)
{
    struct feed *feed = &host->feed;
    deadline_clear(&host->deadlines, &feed->retry);
    while (feed->lo < feed->hi) {
        evict_oldest(feed);
    }
    free(feed->ring);
}

bool script_host_wants_commits(const struct script_host *host)
{
    return atomic_load_explicit(&host->feed.wanted, memory_order_relaxed);
}

void script_host_set_replay_index(struct script_host *host, uint64_t index)
{
    atomic_store(&host->feed.replay_index, index);
}
