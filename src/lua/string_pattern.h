/* Metered string.find, match, gmatch and gsub (see pattern.h). State machines always use them;
 * apps use them when Lua's matcher could be too slow. */
#ifndef MK_LUA_STRING_PATTERN_H
#define MK_LUA_STRING_PATTERN_H

#include <lua.h>
#include <stdbool.h>
#include <stddef.h>

#include "lua/meter.h"

/* Budget callbacks. Must outlive the Lua state. */
struct string_budget {
    /* Returns the meter for the current call. */
    struct meter *(*meter)(lua_State *L);
    /* Raises an error when the budget is exhausted. */
    void (*exhausted)(lua_State *L);
    /* Returns the size limit for gsub results. */
    size_t (*string_bytes_max)(lua_State *L);
    /* Returns true if a userdata acts as a table. May be NULL. */
    bool (*is_table)(lua_State *L, int index);
    /* Called before a value is converted to a string, and may replace it. May be NULL. */
    void (*normalize)(lua_State *L, int index);
    /* Called before a capture is copied. Captures can overlap, so the cost of matching does not
     * bound their size. May be NULL. */
    void (*charge_capture)(lua_State *L, size_t size_bytes);
    /* See pattern.skips. False for state machines, whose costs must be equal in all releases. */
    bool skips;
    /* Additional cost of each match in gsub, with a string and with any other replacement. */
    uint32_t template_units, lookup_units;
};

/* Lua functions (manual §6.4). [-n, +m, e] */
int string_pattern_find(lua_State *L, const struct string_budget *budget);
int string_pattern_match(lua_State *L, const struct string_budget *budget);
int string_pattern_gmatch(lua_State *L, const struct string_budget *budget);
int string_pattern_gsub(lua_State *L, const struct string_budget *budget);

#endif
