/* Commit hooks, which receive log entries from the feed (feed.h). The cursor of a hook moves past an
 * entry when a call for it has succeeded, or when an operator skips it.
 *
 * An active commit hook (hook.h) is in one of these states:
 *
 *   State        Condition                       Next state
 *   attaching    durable, but no saved position  idle, when positions_attach() succeeds
 *   idle         none of the others              calling, when the feed has an entry or a gap;
 *                                                reading, if the cursor is behind the window
 *   reading      cursor.ticket is not 0          idle, when the node has read the log
 *   calling      hook->call is set               idle after a success, and otherwise backing off
 *   backing off  hook->retry is set              idle, when the delay ends or the entry is skipped
 */
#ifndef MK_SCRIPT_HOOKS_COMMIT_HOOK_H
#define MK_SCRIPT_HOOKS_COMMIT_HOOK_H

#include "script/debug/trace.h"
#include "script/hooks/commit_event.h"
#include "script/hooks/feed.h"
#include "script/hooks/positions.h"

struct hook;
struct hook_spec;
struct task;

struct commit_hook {
    /* Options; see struct hook_spec. */
    uint64_t from_index;
    struct commit_filter filter;
    commit_fields fields;
    uint32_t batch_max;
    bool handles_gaps; /* has an on_gap function */

    /* Delivery. */
    struct feed_cursor cursor;
    uint64_t cursor_id;         /* see struct script_delivery */
    uint32_t batch_limit;       /* at most batch_max; lower after a failure */
    uint64_t single_until;      /* entries up to this index are delivered one at a time */
    struct commit_range called; /* the entries or gap of the latest call */
    bool is_gap_called;
    struct trace_run traced; /* the record of its successful calls */

    /* Resumption; see positions.h. */
    bool is_durable;           /* resumes where its predecessor stopped */
    uint32_t ordinal;          /* see struct position */
    struct position *position; /* NULL unless it is attached */
    uint64_t unmatched_us;     /* when its predecessor was found to be uncertain, or 0 */

    /* Health; see health.h. */
    bool is_behind;            /* has been called since it last ran out of entries */
    uint64_t behind_since_us;  /* cluster time of the entry that it has reached */
    uint64_t idle_since_us;    /* cluster time at which it ran out of entries */
    uint64_t writing_since_us; /* its first write since it was idle, or 0 */
};

/* Initializes hook->commits. `old` is the hook of the same name that it replaces, or NULL. */
void commit_hook_init(struct hook *hook, const struct hook_spec *spec, const struct hook *old);
/* Subscribes a hook that has become active. */
void commit_hook_start(struct hook *hook);
/* Ends the delivery to a hook that has been removed. Its last call may still be running. */
void commit_hook_stop(struct hook *hook);
/* Leaves the position of a removed hook to its successor, after its last call finishes. */
void commit_hook_release(struct hook *hook);

/* Starts a call if the hook is idle and has an entry or a gap to handle. */
void commit_hook_dispatch(struct hook *hook);
/* Returns true if the latest call was for several entries. */
bool commit_hook_is_batch(const struct hook *hook);
/* Must be called once for each finished call. Returns false if a call for several entries has
 * returned the error `conflict` or `exists`. That counts as a success for one entry, but the call
 * may not have reached the others, so the entries are delivered again one at a time. */
bool commit_hook_end_batch(struct hook *hook, const struct task *call);
/* Pushes a weak table with the error that mk.task.map has last returned for each list. A call that
 * returns such an error has not stopped at one entry, so commit_hook_end_batch() accepts it. Stack:
 * [-0, +1]. Raises: out of memory. */
void commit_hook_push_map_errors(lua_State *L);
/* Moves the cursor past the entries or gap in `called`, and reports the delivery to the
 * observer. */
void commit_hook_advance(struct hook *hook);
/* Returns the number of applied entries that the cursor has yet to pass. */
uint64_t commit_hook_lag(const struct hook *hook);

#endif
