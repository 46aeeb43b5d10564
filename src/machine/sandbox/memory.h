/* Allocator for the state machines' lua_State. Commands allocate many short-lived small blocks,
 * which come from pages with one size class each. Empty pages are reused for any class or freed.
 * Larger blocks use malloc.
 *
 * Whole pages count toward the limit. Fragmentation differs between nodes, so the limit must never
 * determine whether a command is rejected. */
#ifndef MK_MACHINE_SANDBOX_MEMORY_H
#define MK_MACHINE_SANDBOX_MEMORY_H

#include <stddef.h>
#include <sys/queue.h>

enum { MACHINE_POOL_STEP = 16, MACHINE_POOL_BYTES_MAX = 512 };

struct machine_page;
LIST_HEAD(machine_page_list, machine_page);

struct machine_memory {
    size_t limit_bytes;
    size_t used_bytes;
    size_t peak_bytes; /* for tests */
    /* open[i]: non-full pages with a block size of (i + 1) * MACHINE_POOL_STEP. */
    struct machine_page_list open[MACHINE_POOL_BYTES_MAX / MACHINE_POOL_STEP];
    struct machine_page_list empty;
    size_t empty_count;
};

/* Like realloc(); a size of 0 frees the block. Returns NULL if the limit would be exceeded or the
 * system is out of memory. Shrinking never fails. */
void *machine_memory_resize(struct machine_memory *m, void *old, size_t old_bytes,
                            size_t new_bytes);
/* Frees cached pages. All blocks must already be freed. */
void machine_memory_close(struct machine_memory *m);

#endif
