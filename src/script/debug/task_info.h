/* Describes tasks for `moonkeeper apps tasks`. These functions neither run Lua code nor allocate
 * Lua memory, so they also work for an app that has exhausted its limits. */
#ifndef MK_SCRIPT_DEBUG_TASK_INFO_H
#define MK_SCRIPT_DEBUG_TASK_INFO_H

#include "script/tasks/task.h"

/* Finds the innermost line of the script that is calling. Returns false if there is none.
 * Stack: [-0, +0]. */
bool task_info_locate(lua_State *L, struct task_location *out);
/* Finds the definition of the value at index. Returns false unless it is a function of the script.
 * Stack: [-0, +0]. */
bool task_info_locate_function(lua_State *L, int index, struct task_location *out);
/* Returns true if the function at index is defined in the Lua library. A function without a location need
 * not be, because the result of coroutine.wrap is a C function. Stack: [-0, +0]. */
bool task_info_is_library_function(lua_State *L, int index);
/* Sets the origin of a task that L has just spawned. Stack: [-0, +0]. */
void task_info_set_origin(lua_State *L, struct task *task);
/* Returns the Unix time in ms for the running C function. Tells the observer if the user's script is
 * its caller. Stack: [-0, +0]. */
int64_t task_info_read_wall_ms(lua_State *L);
/* Tells the observer if the user's script has called the running C function, whose result depends on
 * addresses. Stack: [-0, +0]. */
void task_info_observe_unordered(lua_State *L);

/* Appends {id, parent, app, kind, label, origin, wait, target, location, traceback, age_ms,
 * wait_ms, due_ms, canceled, internal}. The task must not be running. */
void task_info_write(const struct task *task, struct buffer *out);

/* Returns the frame's short_src, unless that quotes source code, which may contain a secret. */
const char *task_info_file(const lua_Debug *frame);

/* Finds the script line that a task is executing. If its stack has none, as after a tail call, finds
 * the line that started it or registered its hook. Allocates nothing. Stack: [-0, +0]. */
void task_info_locate_task(const struct task *task, struct task_location *out);

#endif
