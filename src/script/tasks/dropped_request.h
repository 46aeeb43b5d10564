/* Reports the requests that a task attempts after it has received its cancellation, as in a <close>
 * handler or after pcall. Such a request raises the cancellation again, which is no error, so the
 * script would never learn that its cleanup has not happened. */
#ifndef MK_SCRIPT_TASKS_DROPPED_REQUEST_H
#define MK_SCRIPT_TASKS_DROPPED_REQUEST_H

#include <lua.h>
#include <stdbool.h>
#include <stdint.h>

#include "script/core/location.h"

struct app;
struct problems;

/* The last such request of an app. */
struct dropped_request {
    uint64_t until_us; /* end of the warning, or 0 */
    struct task_location at;
};

/* Called before the current task starts a request. Stack: [-0, +0]. */
void dropped_request_check(lua_State *L);
/* Adds the app's warning. Returns true if it has one, which ends as time passes. */
bool dropped_request_check_health(const struct app *app, struct problems *out);

#endif
