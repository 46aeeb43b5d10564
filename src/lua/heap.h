/* Allocator for one lua_State. Lua allocates many short-lived small blocks, which come from pages
 * with one size class each. Empty pages are reused for any class or freed. Larger blocks use
 * malloc.
 *
 * Whole pages count toward the limit. Fragmentation differs between nodes, so the limit must never
 * determine whether a state machine rejects a command. */
#ifndef MK_LUA_HEAP_H
#define MK_LUA_HEAP_H

#include <stddef.h>
#include <sys/queue.h>

enum { HEAP_POOL_STEP = 16, HEAP_POOL_BYTES_MAX = 512 };

struct heap_page;
LIST_HEAD(heap_page_list, heap_page);

struct heap {
    size_t limit_bytes;
    size_t used_bytes;
    size_t peak_bytes; /* for tests */
    /* open[i]: non-full pages with a block size of (i + 1) * HEAP_POOL_STEP. */
    struct heap_page_list open[HEAP_POOL_BYTES_MAX / HEAP_POOL_STEP];
    struct heap_page_list empty;
    size_t empty_count;
};

/* Like realloc(); a size of 0 frees the block. Returns NULL if the limit would be exceeded or the
 * system is out of memory. The limit does not apply to shrinking. */
void *heap_resize(struct heap *heap, void *old, size_t old_bytes, size_t new_bytes);
/* Frees cached pages. All blocks must already be freed. */
void heap_close(struct heap *heap);

#endif
