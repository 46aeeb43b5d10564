/* Converts the data of scripts to text for operators. */
#ifndef MK_SCRIPT_DEBUG_DISPLAY_H
#define MK_SCRIPT_DEBUG_DISPLAY_H

#include <lua.h>

#include "base/bytes.h"

/* Appends text to the string `out` as a single line, which ends with "..." if it does not fit. Each
 * occurrence of a secret becomes "<secret>"; see script_app.secret_values. A secret of less than
 * six bytes must be the whole text, because it would also occur by chance. */
void display_append(struct bytes text, struct bytes secrets, char *out, size_t capacity);

/* Like luaL_tolstring(), but shows the contents of a table that has no __tostring metamethod; see
 * lua/moonkeeper/runtime/format_table.lua. Must be called in a task. Stack: [-0, +1]. */
const char *display_push_value(lua_State *L, int index, size_t *size);

#endif
