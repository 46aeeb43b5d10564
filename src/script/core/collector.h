/* Selects the mode of an app's garbage collector.
 *
 * Most garbage consists of events that are used once. The generational mode reuses their memory while
 * it is still in the CPU's cache, and does not mark the loaded modules again. It cannot divide a
 * collection into steps, however, so it is used only while the heap is small. */
#ifndef MK_SCRIPT_CORE_COLLECTOR_H
#define MK_SCRIPT_CORE_COLLECTOR_H

#include <lua.h>
#include <stdint.h>

struct app;

struct collector {
    bool is_generational;
    uint64_t collected_at_bytes; /* memory.allocated_bytes at the last forced full collection */
};

/* Call this after each run of the host. It may collect garbage. */
void collector_update(struct app *app);
/* Takes a step of the collection. Returns true if it has finished a cycle. Stack: [-0, +0]. */
bool collector_step(lua_State *L);

#endif
