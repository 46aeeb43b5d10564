/* Describes tasks for `moonkeeper apps tasks`. These functions neither run Lua code nor allocate
 * Lua memory, so they also work for an app that has exhausted its limits. */
#ifndef MK_SCRIPT_DEBUG_TASK_INFO_H
#define MK_SCRIPT_DEBUG_TASK_INFO_H

#include "script/tasks/task.h"

/* Sets the origin of a task that L has just spawned. Stack: [-0, +0]. */
void task_info_set_origin(lua_State *L, struct task *task);

/* Appends {id, parent, app, kind, label, origin, wait, location, traceback, age_ms, wait_ms,
 * due_ms, canceled}. The task must not be running. */
void task_info_write(const struct task *task, struct buffer *out);

#endif
