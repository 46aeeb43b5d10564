/* Makes a state machine's definition and everything reachable from it immutable, so that only st
 * persists between commands. */
#ifndef MK_MACHINE_SANDBOX_FREEZE_H
#define MK_MACHINE_SANDBOX_FREEZE_H

#include <stdbool.h>

#include <lua.h>

#include "base/err.h"

/* Freezes the table at index, but not its nested tables. The contents move to a backing table
 * (value_contents_key), so every assignment triggers __newindex, which raises an error with the
 * given message. [-0, +0, m] */
void machine_freeze_table(lua_State *L, int index, const char *message);

/* Recursively freezes the value at index, including keys, elements and upvalues. Sets
 * *has_variable_cost if any function needs per-instruction metering. [-0, +0, e]
 * Errors: INVALID (an upvalue assignment or iterator would keep state outside st), VERSION
 * (unsupported bytecode). */
enum err machine_freeze(lua_State *L, int index, bool *has_variable_cost, struct errmsg *errmsg);

/* Pushes the backing table of a frozen table, or the table itself if it is not frozen. [-0, +1,
 * e] */
void machine_contents_push(lua_State *L, int index);

#endif
