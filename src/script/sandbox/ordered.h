/* Deterministic pairs and next for simulation, ordered by value_key_compare(). Keys without a
 * defined order (tables, functions, ...) come last, in table order. */
#ifndef MK_SCRIPT_SANDBOX_ORDERED_H
#define MK_SCRIPT_SANDBOX_ORDERED_H

#include <lua.h>

/* Replaces the global pairs and next. Stack: [-0, +0]. Raises: out of memory. */
void ordered_open(lua_State *L);
/* The standard next(table, key), whose replacement scans the whole table on every call. */
int ordered_raw_next(lua_State *L);

#endif
