/* Converts the Lua arguments of the bindings in exec.c. An invalid argument raises an error. */
#ifndef MK_SCRIPT_API_EXEC_ARGUMENTS_H
#define MK_SCRIPT_API_EXEC_ARGUMENTS_H

#include <lua.h>

#include "port/process.h"

struct task;

/* Reads the arguments of process_start() for a program of the task. The result borrows strings that
 * remain on the stack. A cleanup command also calls cleanup_problems_track(). Stack: [-0, +8]. */
struct process_spec exec_push_spec(lua_State *L, const struct task *task);

/* Raises a usage error at the calling script line if condition is false. The format is as for
 * lua_pushfstring(). Stack: [-0, +0]. */
void exec_check_usage(lua_State *L, bool condition, const char *format, ...);

/* Returns the account name at index, which becomes part of a path. Stack: [-0, +0]. */
const char *exec_check_user(lua_State *L, int index);

/* Formats the label of the cleanup command whose description is at index. Stack: [-0, +0]. */
void exec_format_label(lua_State *L, int index, char out[PROCESS_LABEL_BYTES]);

/* Returns the number of the signal whose name, such as "TERM", is at index. Stack: [-0, +0]. */
int exec_check_signal(lua_State *L, int index);

/* Returns the name of a signal, or NULL if it is unknown. */
const char *exec_find_signal_name(lua_Integer number);

#endif
