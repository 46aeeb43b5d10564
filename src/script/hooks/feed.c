#include "script/hooks/feed.h"

#include <stdlib.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "script/hooks/hook.h"
#include "script/tasks/request.h"
#include "script/tasks/task.h"
#include "wire/writer.h"

void feed_init(struct feed *feed, uint32_t commits_max)
{
    *feed = (struct feed){.capacity = 16};
    while (feed->capacity < commits_max) {
        feed->capacity *= 2;
    }
}

static struct commit_item **ring_slot(struct feed *feed, uint64_t position)
{
    return &feed->ring[position & (feed->capacity - 1)];
}

void feed_close(struct feed *feed)
{
    for (; feed->lo < feed->hi; feed->lo++) {
        commit_item_free(*ring_slot(feed, feed->lo));
    }
    free(feed->ring);
    feed->ring = NULL;
}

bool script_host_wants_commits(const struct script_host *host)
{
    return atomic_load_explicit(&host->feed.wanted, memory_order_relaxed);
}

void script_host_set_replay_index(struct script_host *host, uint64_t index)
{
    atomic_store(&host->feed.replay_index, index);
}

/* ---- requesting commits ---------------------------------------------------------------------- */

static void request_commits(struct script_host *host, uint64_t from_index, bool keep_waiting)
{
    uint64_t number = inbox_new_feed(&host->inbox, keep_waiting);
    struct buffer params = {0};
    write_array(&params, 2);
    write_u64(&params, from_index);
    write_u64(&params, number);
    request_send(host, "commit_resume", &params);
}

static void drop_window(struct script_host *host)
{
    struct feed *feed = &host->feed;
    uint32_t count = (uint32_t)(feed->hi - feed->lo);
    size_t bytes = 0;
    for (; feed->lo < feed->hi; feed->lo++) {
        bytes += commit_item_bytes(*ring_slot(feed, feed->lo));
        commit_item_free(*ring_slot(feed, feed->lo));
    }
    inbox_release_commits(&host->inbox, count, bytes);
}

static void start_at(struct script_host *host, uint64_t from_index)
{
    host->feed.last_index = host->feed.released_index = from_index - 1;
    request_commits(host, from_index, false);
}

/* Restarts the feed at the lowest index that a hook still needs. */
static void rewind_feed(struct script_host *host)
{
    uint64_t from = UINT64_MAX;
    struct hook *hook;
    TAILQ_FOREACH (hook, &host->hooks, link) {
        if (hook->kind == HOOK_COMMIT && hook->state != HOOK_OFF &&
            hook->cursor.next_index < from) {
            from = hook->cursor.next_index;
        }
    }
    ASSERT(from != UINT64_MAX);
    drop_window(host);
    TAILQ_FOREACH (hook, &host->hooks, link) {
        if (hook->kind == HOOK_COMMIT) {
            hook->cursor.position = host->feed.hi;
        }
    }
    start_at(host, from);
}

/* Positions the cursor at next_index. Rewinds the feed if the hook needs a commit up to
 * missing_index, the newest one that may be missing from the window. */
static void seek_cursor(struct script_host *host, struct hook *hook, uint64_t missing_index)
{
    hook->cursor.position = host->feed.lo;
    if (hook->cursor.next_index <= missing_index) {
        rewind_feed(host);
    }
}

/* Like seek_cursor(), for a hook whose filter was not in effect up to skipped_index. */
static void seek_new_cursor(struct script_host *host, struct hook *hook, uint64_t skipped_index)
{
    struct feed *feed = &host->feed;
    uint64_t before_window =
        feed->lo < feed->hi ? (*ring_slot(feed, feed->lo))->index - 1 : feed->last_index;
    seek_cursor(host, hook, before_window > skipped_index ? before_window : skipped_index);
}

/* Passes the filters of all subscribed hooks to the inbox. Returns the index of the last commit
 * that the inbox has skipped, or 0. */
static uint64_t update_filters(struct script_host *host)
{
    struct commit_filters filters = {0};
    const struct hook *hook;
    TAILQ_FOREACH (hook, &host->hooks, link) {
        if (hook->kind == HOOK_COMMIT && hook->state != HOOK_OFF) {
            commit_filters_add(&filters, &hook->filter);
        }
    }
    return inbox_set_filters(&host->inbox, &filters);
}

/* ---- subscriptions --------------------------------------------------------------------------- */

/* Either the view or the feed may be ahead, so use the maximum. */
uint64_t feed_next_index(struct script_host *host)
{
    struct script_view view;
    inbox_view(&host->inbox, &view);
    uint64_t seen = host->feed.last_index;
    return (view.last_applied > seen ? view.last_applied : seen) + 1;
}

/* The node applies entries while its local apps are loading. Those apps must receive all of them
 * that are not replayed. */
static uint64_t get_default_start(const struct script_host *host, uint64_t next_index)
{
    const uint64_t replay_index = atomic_load(&host->feed.replay_index);
    const bool starts_with_node = host->current != NULL && host->current->starts_with_node;
    return starts_with_node && replay_index < next_index ? replay_index + 1 : next_index;
}

void feed_subscribe(struct script_host *host, struct hook *hook, uint64_t from_index)
{
    struct feed *feed = &host->feed;
    uint64_t skipped_index = update_filters(host);
    uint64_t next = feed_next_index(host);
    next = next > skipped_index ? next : skipped_index + 1;
    bool skips_replay = from_index == 0;
    if (from_index == 0) {
        from_index = get_default_start(host, next);
    }
    hook->cursor = (struct feed_cursor){.position = feed->hi,
                                        .next_index = from_index,
                                        .skips_replay = skips_replay,
                                        .id = ++host->cursors};
    atomic_store_explicit(&feed->wanted, true, memory_order_relaxed);
    if (!feed->running) {
        if (feed->ring == NULL) {
            feed->ring = alloc_zeroed(feed->capacity, sizeof(struct commit_item *));
        }
        feed->running = true;
        /* Start no later than the next commit, because other hooks may subscribe. */
        start_at(host, from_index < next ? from_index : next);
    } else {
        seek_new_cursor(host, hook, skipped_index);
    }
}

void feed_inherit(struct script_host *host, struct hook *hook, const struct hook *old)
{
    hook->cursor = old->cursor;
    if (commit_filter_equal(&hook->filter, &old->filter)) {
        seek_cursor(host, hook, host->feed.released_index);
        return;
    }
    hook->cursor.id = ++host->cursors;
    seek_new_cursor(host, hook, update_filters(host));
}

void feed_unsubscribe(struct script_host *host, struct hook *leaving)
{
    update_filters(host);
    struct hook *hook;
    TAILQ_FOREACH (hook, &host->hooks, link) {
        if (hook != leaving && hook->kind == HOOK_COMMIT && hook->state != HOOK_OFF) {
            return;
        }
    }
    struct feed *feed = &host->feed;
    atomic_store_explicit(&feed->wanted, false, memory_order_relaxed);
    feed->running = false;
    drop_window(host);
    inbox_new_feed(&host->inbox, false); /* discard in-flight commits */
}

/* ---- window ---------------------------------------------------------------------------------- */

void feed_append_take(struct script_host *host, struct commit_items *items, uint64_t last_index)
{
    struct feed *feed = &host->feed;
    struct commit_item *item;
    while ((item = STAILQ_FIRST(items)) != NULL) {
        STAILQ_REMOVE_HEAD(items, link);
        ASSERT(feed->hi - feed->lo < feed->capacity);
        *ring_slot(feed, feed->hi) = item;
        feed->hi++;
    }
    struct hook *hook;
    if (last_index > feed->last_index) {
        feed->last_index = last_index;
        TAILQ_FOREACH (hook, &host->hooks, link) {
            if (hook->kind == HOOK_COMMIT) {
                hook_wake(hook);
            }
        }
    }
}

bool feed_peek(struct script_host *host, struct hook *hook, const struct commit_item **out)
{
    struct feed *feed = &host->feed;
    struct feed_cursor *cursor = &hook->cursor;
    for (; cursor->position < feed->hi; cursor->position++) {
        struct commit_item *item = *ring_slot(feed, cursor->position);
        if (item->index < cursor->next_index) {
            continue;
        }
        bool is_replay = cursor->skips_replay && item->index <= atomic_load(&feed->replay_index);
        if (!is_replay && commit_filter_accepts(&hook->filter, slice_bytes(item->entry))) {
            *out = item;
            return true;
        }
        cursor->next_index = item->index + 1;
    }
    if (cursor->next_index <= feed->last_index) {
        cursor->next_index = feed->last_index + 1;
    }
    return false;
}

void feed_advance(struct hook *hook, const struct commit_item *item)
{
    hook->cursor.position++;
    hook->cursor.next_index = item->index + 1;
}

void feed_release(struct script_host *host)
{
    struct feed *feed = &host->feed;
    if (!feed->running) {
        return;
    }
    uint64_t keep = feed->hi;
    struct hook *hook;
    TAILQ_FOREACH (hook, &host->hooks, link) {
        if (hook->kind == HOOK_COMMIT && hook->state != HOOK_OFF && hook->cursor.position < keep) {
            keep = hook->cursor.position;
        }
    }
    uint32_t count = 0;
    size_t bytes = 0;
    for (; feed->lo < keep; feed->lo++, count++) {
        feed->released_index = (*ring_slot(feed, feed->lo))->index;
        bytes += commit_item_bytes(*ring_slot(feed, feed->lo));
        commit_item_free(*ring_slot(feed, feed->lo));
    }
    if (inbox_release_commits(&host->inbox, count, bytes)) {
        request_commits(host, feed->last_index + 1, true);
    }
}
