/* Lua error objects and reporting of uncaught errors. */
#ifndef MK_SCRIPT_CORE_REPORT_H
#define MK_SCRIPT_CORE_REPORT_H

#include <lua.h>

#include "base/err.h"
#include "base/log.h"

struct app;
struct task;

/* Registers the error metatable. Call once per state. Stack: [-0, +0]. Raises: out of memory. */
void report_open(lua_State *L);

/* Pushes {code, message, reason?}, which prints as "code: message". A NULL or empty message selects the
 * default for the code. Stack: [-0, +1]. Raises: out of memory. */
void report_push(lua_State *L, enum err code, const char *message);
/* Pushes nil, err for an expected failure and returns 2. Stack: [-0, +2]. */
int report_fail(lua_State *L, enum err code, const char *message);
/* Raises an error object. Does not return. */
int report_raise(lua_State *L, enum err code, const char *message);
/* Raises a usage error attributed to the calling script line, skipping built-in modules. Does not
 * return. */
int report_usage_error(lua_State *L, const char *message);
/* Returns the code of the error object at index, or ERR_COUNT for any other value. Stack: [-0,
 * +0]. */
enum err report_code(lua_State *L, int index);

/* Formats any error value as a string without calling metamethods. Stack: [-0, +1]. */
const char *report_text(lua_State *L, int index);

/* Fills in the built-in log fields and returns their count: app, then hook and term for hook and
 * while_leader tasks, then the event's index if any. task may be NULL. Values are borrowed from app
 * and task. */
enum { REPORT_FIELDS_MAX = 4 };
size_t report_fields(const struct app *app, const struct task *task,
                     struct log_field out[REPORT_FIELDS_MAX]);

/* Writes a line to the node's log and to the buffer that `moonkeeper apps logs` reads, with the
 * app's secrets masked. The caller checks that the log exists and accepts the level. */
void report_log(const struct app *app, enum log_level level, struct bytes message,
                const struct log_field *fields, size_t fields_count);

/* Like report_log(), for a line that the script itself logs. Drops the line if the app has reached
 * its limit. A later line reports the number of dropped ones. */
void report_own_line(struct app *app, enum log_level level, struct bytes message,
                     const struct log_field *fields, size_t fields_count);

/* Returns app_public_error() for an error that is not passed to report_error(). If the text is
 * withheld, logs it, so that administrators can still read it. traceback may be NULL. */
const char *report_withhold(struct app *app, const char *where, const char *message,
                            const char *traceback);

/* Logs and counts an uncaught error, and emits an "error" event unless an error hook caused it.
 * Unless the task is anonymous, the error also becomes a health problem, and fails a trial unless it
 * is that of a hook that was already failing.
 * task and traceback may be NULL. count is the number of errors so far from the same source. */
void report_error(struct app *app, const struct task *task, const char *where, const char *message,
                  const char *traceback, uint64_t count);

/* Makes an app fail its trial because a task has received ERR_MACHINE_ERROR, unless the task acts for
 * a client. The node has already logged the error. message may be NULL. */
void report_machine_error(const struct task *task, const char *message);

#endif
