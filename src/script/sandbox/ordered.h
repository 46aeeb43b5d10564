/* Deterministic pairs and next. Numbers come first, in ascending order, and then strings. Keys without a
 * defined order (tables, functions, ...) come last, in table order. */
#ifndef MK_SCRIPT_SANDBOX_ORDERED_H
#define MK_SCRIPT_SANDBOX_ORDERED_H

#include <lua.h>
#include <stdint.h>

struct ordered_options {
    uint64_t seed; /* Determines the order of strings. If it is 0, they are sorted. */
    /* Optional. Called by pairs or next if its result may depend on addresses. Stack: [-0, +0]. */
    void (*on_unordered)(lua_State *L);
};

/* Replaces the global pairs and next. Stack: [-0, +0]. Raises: out of memory. */
void ordered_open(lua_State *L, struct ordered_options options);
/* The standard next(table, key), whose replacement scans the whole table on every call. */
int ordered_raw_next(lua_State *L);

#endif
