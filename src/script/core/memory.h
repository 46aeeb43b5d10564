/* Lua allocator that enforces a memory limit. When an allocation fails, Lua runs a full collection,
 * retries, and then raises "not enough memory". */
#ifndef MK_SCRIPT_CORE_MEMORY_H
#define MK_SCRIPT_CORE_MEMORY_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "lua/heap.h"

struct memory {
    struct heap heap;
    size_t used_bytes; /* total size of Lua's live allocations, excluding overhead */
    size_t limit_bytes;
    uint64_t allocated_bytes; /* total of all allocations and growth; never decreases */
    bool was_refused;         /* the last request for more memory exceeded the limit */
    bool has_run_out;         /* so did its retry after the collection; the owner clears this */
    size_t lacking_bytes;     /* growth that such a retry asked for; the owner clears this */
    bool has_refusals;        /* any request has been refused; the owner clears this */
    /* Optional. Called from the allocator when a block of held_bytes, which may be 0, cannot grow. */
    void (*on_refusal)(struct memory *m, size_t held_bytes);
    /* Fault injection: a value of n + 1 fails the nth allocation from now and its retry after the
     * emergency collection. 0 disables injection. */
    uint64_t fail_after;
};

void memory_init(struct memory *m, size_t limit_bytes);
/* The limit must not be less than the memory in use. */
void memory_set_limit(struct memory *m, size_t limit_bytes);
/* The Lua state must already be closed. */
void memory_close(struct memory *m);
/* A lua_Alloc; ud is a struct memory. */
void *memory_resize(void *ud, void *old, size_t old_size, size_t new_size);

#endif
