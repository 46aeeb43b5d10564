/* Commit feed: a sliding window over the log, in which each commit hook has its own cursor. When
 * the window is full, the node pauses delivery until half of it is free and the host sends
 * "commit_resume". Slow hooks therefore lag but never miss commits.
 *
 * The window holds only the commits that match at least one hook's filter. It is also rewound when
 * a hook with a new filter needs commits that were skipped. */
#ifndef MK_SCRIPT_HOOKS_FEED_H
#define MK_SCRIPT_HOOKS_FEED_H

#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>

#include "script/inbox.h"

struct hook;
struct script_host;

/* Read position of a commit hook. */
struct feed_cursor {
    uint64_t position;   /* window position of the next item */
    uint64_t next_index; /* lowest log index still to deliver */
    bool skips_replay;   /* the hook did not request a start index */
    uint64_t id;         /* subscription ID reported to the observer */
};

struct feed {
    struct commit_item **ring;
    uint64_t capacity; /* power of two */
    uint64_t lo;       /* positions [lo, hi) are in the window */
    uint64_t hi;
    uint64_t last_index;     /* newest commit received or skipped, initially the start index - 1 */
    uint64_t released_index; /* newest commit that left the window, initially the start index - 1 */
    bool running;
    atomic_bool wanted;
    _Atomic uint64_t replay_index; /* see script_host_set_replay_index() */
};

void feed_init(struct feed *feed, uint32_t commits_max);
void feed_close(struct feed *feed);

/* Subscribes a commit hook at from_index, or after the last applied entry if from_index is 0. For
 * a task that starts with its node (task.h), 0 means after the last replayed entry. */
void feed_subscribe(struct script_host *host, struct hook *hook, uint64_t from_index);
/* Subscribes a hook at the position of `old`, its predecessor in a reload. */
void feed_inherit(struct script_host *host, struct hook *hook, const struct hook *old);
/* Returns the index of the first commit not yet visible to scripts. */
uint64_t feed_next_index(struct script_host *host);
/* Unsubscribes a hook that was removed or disabled. */
void feed_unsubscribe(struct script_host *host, struct hook *hook);

/* Appends commits to the window and takes ownership of them. The filters have skipped all other
 * commits up to last_index. */
void feed_append_take(struct script_host *host, struct commit_items *items, uint64_t last_index);
/* Sets *out to the hook's next commit (borrowed). Returns false if the hook is caught up. */
bool feed_peek(struct script_host *host, struct hook *hook, const struct commit_item **out);
/* Advances the hook's cursor past item. */
void feed_advance(struct hook *hook, const struct commit_item *item);
/* Frees commits consumed by all hooks and resumes delivery if it was paused. */
void feed_release(struct script_host *host);

#endif
