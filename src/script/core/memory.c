#include "script/core/memory.h"

/* Free space in pages can make the heap larger than the memory limit. This overhead is capped at
 * the memory limit plus HEAP_SLACK_BYTES. */
enum { HEAP_SLACK_BYTES = 4 << 20 };

void memory_init(struct memory *m, size_t limit_bytes)
{
    *m = (struct memory){0};
    memory_set_limit(m, limit_bytes);
}

void memory_set_limit(struct memory *m, size_t limit_bytes)
{
    m->limit_bytes = limit_bytes;
    m->heap.limit_bytes = 2 * limit_bytes + HEAP_SLACK_BYTES;
}

void memory_close(struct memory *m)
{
    heap_close(&m->heap);
}

static bool should_inject_failure(struct memory *m)
{
    if (m->fail_after == 0) {
        return false;
    }
    m->fail_after--;
    /* The last two steps of the countdown fail: the allocation, and then its retry. */
    return m->fail_after <= 1;
}

static void record_refusal(struct memory *m, size_t held_bytes, size_t growth_bytes)
{
    if (m->on_refusal != NULL) {
        m->on_refusal(m, held_bytes);
    }
    if (m->was_refused) { /* This was Lua's retry after the emergency collection. */
        m->has_run_out = true;
        m->lacking_bytes = growth_bytes;
    }
    m->was_refused = true;
    m->has_refusals = true;
}

/* Not inlined, so that memory_resize() saves no registers when it frees a block. */
[[gnu::noinline]] static void *grow(struct memory *m, void *old, size_t old_size, size_t new_size)
{
    if (should_inject_failure(m)) {
        return NULL;
    }
    const size_t growth = new_size - old_size;
    const bool fits = growth <= m->limit_bytes && m->used_bytes <= m->limit_bytes - growth;
    void *block = fits ? heap_resize(&m->heap, old, old_size, new_size) : NULL;
    if (block == NULL) {
        record_refusal(m, old_size, growth);
        return NULL;
    }
    m->was_refused = false;
    m->allocated_bytes += growth;
    m->used_bytes += growth;
    return block;
}

/* Shrinking must never fail (lua_Alloc), even if the heap is over its limit. */
[[gnu::noinline]] static void *shrink(struct memory *m, void *old, size_t old_size, size_t new_size)
{
    void *block = heap_resize(&m->heap, old, old_size, new_size);
    if (block == NULL) { /* The system is out of memory. */
        record_refusal(m, old_size, 0);
        return NULL;
    }
    m->used_bytes -= old_size - new_size;
    return block;
}

void *memory_resize(void *ud, void *old, size_t old_size, size_t new_size)
{
    struct memory *m = ud;
    if (old == NULL) {
        /* Lua passes a type tag as the old size, and also frees the missing parts of each table. */
        return new_size > 0 ? grow(m, NULL, 0, new_size) : NULL;
    }
    if (new_size == 0) {
        m->used_bytes -= old_size;
        return heap_resize(&m->heap, old, old_size, 0);
    }
    return new_size > old_size ? grow(m, old, old_size, new_size)
                               : shrink(m, old, old_size, new_size);
}
