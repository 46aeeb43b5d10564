/* Lua error objects, and the log lines of apps. */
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
/* Likewise, for the error with which the node has answered a request. Its reason is derived from the
 * message; see wire/reason.h. */
int report_fail_reply(lua_State *L, enum err code, const char *message);
/* Sets the reason of the error object on top of the stack. reason may be NULL. Stack: [-0, +0]. */
void report_set_reason(lua_State *L, const char *reason);
/* Raises an error object. Does not return. */
int report_raise(lua_State *L, enum err code, const char *message);
/* Raises a usage error attributed to the calling script line, skipping built-in modules. The
 * observer of a simulation receives it as the event "usage_error". Does not return. */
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

/* An error that no task has caught. */
struct uncaught {
    const char *where; /* label of the task or callback */
    const char *message;
    const char *traceback; /* may be empty */
    uint64_t count;        /* field of the event "error"; not logged */
    uint64_t suppressed;   /* errors omitted from the log since the previous line */
};

/* Appends the fields of the event "error". */
void report_write_uncaught(struct buffer *out, const struct app *app, const struct uncaught *e);
/* Passes the error of a callback that has only failed, such as a queued function, to the observer of a
 * simulation, as the event "callback_failed". No hook receives that event. */
void report_observe_failure(const struct app *app, const char *where, const char *message,
                            const char *traceback);

/* Logs an uncaught error. task may be NULL. */
void report_log_uncaught(const struct app *app, const struct task *task, const struct uncaught *e);
/* Likewise, unless the app has logged too many errors recently. */
void report_log_uncaught_limited(struct app *app, const struct task *task, struct uncaught e);

/* Returns app_public_error() for an error that is not passed to uncaught_handle(). If the text is
 * withheld, logs it, so that administrators can still read it. traceback may be NULL. */
const char *report_withhold(struct app *app, const char *where, const char *message,
                            const char *traceback);

#endif
