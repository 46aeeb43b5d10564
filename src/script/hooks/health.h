/* The health problems of hooks and of the callbacks that Lua modules repeat: failures, lag and missed
 * entries. An operator can resolve a commit hook's problems by skipping an entry. */
#ifndef MK_SCRIPT_HOOKS_HEALTH_H
#define MK_SCRIPT_HOOKS_HEALTH_H

#include <stdbool.h>
#include <stdint.h>

struct app;
struct feed_item;
struct hook;
struct problems;
struct script_host;
struct task;

/* Records how far a commit hook is behind, and reports a new gap. Must be called before the item
 * becomes hook->commits.called. */
void hook_note_item(struct hook *hook, const struct feed_item *item);
/* Records that a commit hook has run out of entries, unless it is waiting for a read of the log. */
void hook_note_no_item(struct hook *hook);

/* Adds the problems of all hooks and callbacks. Returns true if time alone can change them. */
bool hooks_check_health(const struct script_host *host, struct problems *out);
/* Returns true if hook_failing is being reported for the hook or callback that the task runs. */
bool hook_is_call_reported(const struct task *task);
/* Removes the app's script_error from the problems if a hook_failing quotes the same error. */
void hooks_drop_repeated_error(struct app *app, struct problems *problems);

/* Gives up on a log index for the commit hooks of an app, or for the one with this name unless that is
 * empty. A hook that is failing on the index moves past it, and a gap that ends there is no longer
 * reported. Returns the number of hooks that were affected. */
uint32_t hooks_skip(struct script_host *host, const char *app, uint64_t index, const char *name);

#endif
