/* Source locations of tasks and callbacks. */
#ifndef MK_SCRIPT_CORE_LOCATION_H
#define MK_SCRIPT_CORE_LOCATION_H

#include <lua.h>
#include <stdio.h>

/* A line of a script. */
struct task_location {
    char file[LUA_IDSIZE];
    int line; /* 0 if unknown */
};

enum { LOCATION_SUFFIX_BYTES = LUA_IDSIZE + 20 };

/* Returns " (at worker.lua:7)", or "" if the line is unknown. */
static inline const char *location_suffix(const struct task_location *at,
                                          char out[LOCATION_SUFFIX_BYTES])
{
    snprintf(out, LOCATION_SUFFIX_BYTES, " (at %s:%d)", at->file, at->line);
    return at->line != 0 ? out : "";
}

#endif
