/* The failures of hook calls, and the backoff after them. health.h reports them. The failures of
 * leader-only work are handled in lead/lead.h instead. Callbacks that Lua modules repeat share the
 * backoff; see lua/moonkeeper/util/callback.lua. */
#ifndef MK_SCRIPT_HOOKS_FAILURES_H
#define MK_SCRIPT_HOOKS_FAILURES_H

#include <stdbool.h>
#include <stdint.h>

struct app;
struct hook;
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
/* Duration of a problem that no later call can resolve. */
enum { HOOK_SHOWN_US = 120000000 };

/* Returns the delay before the next call after this many consecutive failures. */
uint64_t hook_retry_delay_us(uint64_t failures);

/* Records an uncaught error with the hook that the task works for, if any. Returns true if that hook
 * was already failing. */
bool hook_note_error(const struct task *task, const char *message);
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

#endif
