/* The commit feed, in which each commit hook has its own cursor.
 *
 * The node pushes each applied entry that matches the filter of any hook into a window. The window
 * is only a cache: when it is full, its oldest entries are evicted. A hook that has fallen behind
 * the window reads batches from the log until it has caught up, so no hook waits for another. If the
 * log no longer has the entries, the hook receives a gap in their place.
 *
 * A restarted node applies its log before it has found a leader. Hooks wait for one, because their
 * reads and writes would fail, and they would take a future leader for a follower. */
#ifndef MK_SCRIPT_HOOKS_FEED_H
#define MK_SCRIPT_HOOKS_FEED_H

#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>

#include "script/core/inbox.h"
#include "script/hooks/commit_entry.h"
#include "script/tasks/deadlines.h"
#include "wire/reader.h"

struct hook;
struct script_host;

/* The next item for a commit hook: an entry, or a range of entries that are gone. */
struct feed_item {
    uint64_t first, last; /* inclusive log indexes; equal for an entry */
    bool is_gap;          /* the fields below are unused */
    uint64_t term;
    struct commit_entry entry; /* valid until the next call of a feed function */
    commit_outcome outcome;
};

/* A reply to "read_commits", which the hooks that need it share. A zeroed batch is empty. */
struct feed_batch {
    struct slice reply;
    struct reader rest; /* the entries [index, end) */
    uint64_t index, end;
};

struct feed_cursor {
    uint64_t next_index; /* the hook has handled all matching entries before this one */
    bool awaits_start;   /* next_index has yet to be raised above script_view.start_index */
    uint64_t floor;      /* the hook's filter was not in effect for the entries up to this one */
    uint64_t position;   /* no earlier item in the window is of interest */
    struct feed_batch batch;
    uint64_t ticket; /* place in the queue for reading the log, or 0 */
};

struct feed {
    struct script_commit *ring;
    uint64_t capacity; /* power of two */
    uint64_t lo, hi;   /* positions [lo, hi) are in the window */
    size_t bytes;      /* total size of their entries */
    /* The window has all entries in (floor, last_index] that matched a filter when they arrived. */
    uint64_t floor, last_index;
    bool has_started; /* the node has caught up */
    bool is_open;     /* it has caught up, or has applied an entry beyond its recovered log */

    /* One read at a time is sent to the node. */
    uint64_t tickets;          /* last value given to a feed_cursor.ticket */
    uint64_t request_id;       /* 0 if no read is pending */
    uint64_t request_from;     /* first index that the latest read has asked for */
    struct deadline retry;     /* set after a failed read */
    uint64_t failing_since_us; /* 0 if the last read succeeded */
    struct errmsg failure;     /* error of the latest failed read */

    atomic_bool wanted;            /* see script_host_wants_commits() */
    _Atomic uint64_t replay_index; /* see script_host_set_replay_index() */
};

void feed_init(struct feed *feed, uint32_t commits_max);
void feed_close(struct script_host *host);

/* Subscribes an active commit hook at from_index, or at the present if that is 0. For a task that
 * starts with its node (task.h), the present is the start of the node. */
void feed_subscribe(struct hook *hook, uint64_t from_index);
/* Makes next_index final for a hook that starts at the present. That is impossible until the node has
 * caught up, in which case the result is false and the hook will be woken. */
bool feed_find_start(struct hook *hook);
/* Moves the cursor of a subscribed hook. */
void feed_seek(struct hook *hook, uint64_t next_index);
/* Must be called after a hook was removed or disabled. */
void feed_unsubscribe(struct hook *hook);
/* Returns the index of the first commit not yet visible to scripts. */
uint64_t feed_next_index(struct script_host *host);

/* Moves the commits of a drained batch to the window, and wakes the hooks. */
void feed_receive(struct script_host *host, struct inbox_batch *batch);
void feed_wake_hooks(struct script_host *host);
/* Accepts the reply to any internal request. */
void feed_on_reply(struct script_host *host, uint64_t id, enum err err, const char *message,
                   struct slice result);
/* Finds the hook's next item, without moving past it. If there is none, returns false, and the hook
 * is woken when there may be one. */
bool feed_peek(struct hook *hook, struct feed_item *out);
/* Returns true if the hook is waiting for a read of the log. */
bool feed_awaits_read(const struct hook *hook);
/* Replaces an entry with the hook's next one, or returns false if that is not in memory. `ahead`
 * starts as a copy of the hook's cursor after feed_peek(), and owns nothing. */
bool feed_peek_further(const struct hook *hook, struct feed_cursor *ahead, struct feed_item *item);
/* Moves the cursor past the entries up to this index. */
void feed_advance(struct hook *hook, uint64_t index);
/* Frees the commits that all hooks have passed. */
void feed_release(struct script_host *host);

#endif
