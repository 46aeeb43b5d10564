/* Converts the data of scripts to text for operators. */
#ifndef MK_SCRIPT_SANDBOX_DISPLAY_H
#define MK_SCRIPT_SANDBOX_DISPLAY_H

#include <lua.h>

#include "base/bytes.h"
#include "script/core/secrets.h"

/* Pushes and returns the text with the app's secrets masked. Stack: [-0, +1]. */
const char *display_push_masked(lua_State *L, struct bytes text);
/* Like display_push_masked(), but masks the strings of the list at an absolute index instead. */
const char *display_push_masked_with(lua_State *L, struct bytes text, int list_index);

/* Like luaL_tolstring(), but shows the contents of a table that has no __tostring metamethod; see
 * lua/moonkeeper/runtime/format_table.lua. Must be called in a task. Stack: [-0, +1]. */
const char *display_push_value(lua_State *L, int index, size_t *size);

#endif
