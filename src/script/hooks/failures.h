/* Failing and lagging hooks: their backoff, their health problems, and an operator's order to skip
 * an entry. The failures of leader-only work are handled in hooks/lead.h instead. Callbacks that Lua
 * modules repeat share the backoff and the problem; see lua/moonkeeper/util/callback.lua. */
#ifndef MK_SCRIPT_HOOKS_FAILURES_H
#define MK_SCRIPT_HOOKS_FAILURES_H

#include <stdbool.h>
#include <stdint.h>

struct app;
struct feed_item;
struct hook;
struct problems;
struct script_host;
struct task;

/* A hook passes this on to its successor in the next version, unless the hook is for a state event
 * and its source has been edited. */
struct hook_failures {
    uint32_t count;    /* calls that have failed since the last success */
    uint64_t since_us; /* start of the first of them */
    uint64_t last_us;  /* end of the latest */
    uint64_t index;    /* log entry on which they have failed (commit hooks only) */
    bool is_batch;     /* the latest call had further entries, any of which may be the cause */
    char message[256]; /* the hook's latest error, which a success does not clear */
};

/* A function that keeps failing for this long is an error. */
enum { HOOK_ERROR_AFTER_US = 10000000 };

/* Returns the delay before the next call after this many consecutive failures. */
uint64_t hook_retry_delay_us(uint64_t failures);

/* Records an uncaught error with the hook that the task works for, if any. Returns true if that hook
 * was already failing. */
bool hook_note_error(const struct task *task, const char *message);
/* Returns true if hook_failing is being reported for the hook or callback that the task runs. */
bool hook_is_call_reported(const struct task *task);
/* Counts the latest call as failed. */
void hook_count_failure(struct hook *hook);
/* Forgets the failures of an idle event hook if they are old and no call is to be repeated. */
void hook_expire_failures(struct hook *hook);
/* Delays the repetition of the latest call. */
void hook_back_off(struct hook *hook);
/* Returns true if the hook's work is undone because of a failure. */
bool hook_is_failing(const struct hook *hook);

/* Keeps the failures of an event hook that new settings remove, in case they register it again. */
void hook_leave_failures(const struct hook *hook);
/* Gives those failures to a new hook if it is the same one. An unnamed hook also takes the generated
 * name of its predecessor, which identifies its problem. */
void hook_take_failures(struct hook *hook);
/* Discards the failures that no hook has taken. */
void hooks_drop_failures(struct app *app);

/* Records how far a commit hook is behind, and reports a new gap. Must be called before the item
 * becomes hook->commits.called. */
void hook_note_item(struct hook *hook, const struct feed_item *item);
/* Records that a commit hook has run out of entries, unless it is waiting for a read of the log. */
void hook_note_no_item(struct hook *hook);

/* Adds the problems of all hooks and callbacks. Returns true if time alone can change them. */
bool hooks_check_health(const struct script_host *host, struct problems *out);
/* Removes the app's script_error from the problems if a hook_failing quotes the same error. */
void hooks_drop_repeated_error(struct app *app, struct problems *problems);

/* Gives up on a log index for the commit hooks of an app, or for the one with this name unless that is
 * empty. A hook that is failing on the index moves past it, and a gap that ends there is no longer
 * reported. Returns the number of hooks that were affected. */
uint32_t hooks_skip(struct script_host *host, const char *app, uint64_t index, const char *name);

#endif
