/* Source locations of tasks and callbacks. */
#ifndef MK_SCRIPT_TASKS_LOCATION_H
#define MK_SCRIPT_TASKS_LOCATION_H

#include <lua.h>

/* A line of a script. */
struct task_location {
    char file[LUA_IDSIZE];
    int line; /* 0 if unknown */
};

#endif
