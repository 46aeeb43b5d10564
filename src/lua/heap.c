#include "lua/heap.h"

#include <stdbool.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#include "base/assert.h"
#include "base/min.h"
#include "base/poison.h"

enum {
    PAGE_ALIGNMENT = 64 * 1024, /* allows finding a block's page by masking */
    /* leaves space for the malloc header, so pages pack tightly */
    PAGE_BYTES = PAGE_ALIGNMENT - 64,
    EMPTY_KEPT_MAX = 16,
};

/* A page of equally sized blocks. It is open while it belongs to a size class and has room for
 * another block. */
struct heap_page {
    LIST_ENTRY(heap_page) entry; /* in the open or empty list; unlinked when full */
    void *free;                  /* intrusive free list */
    uint32_t used_count;
    uint32_t block_bytes;
    uint32_t fresh_offset; /* start of the never-allocated area */
    _Alignas(HEAP_POOL_STEP) unsigned char blocks[];
};

static bool is_pooled(size_t bytes)
{
    return bytes <= HEAP_POOL_BYTES_MAX;
}

static size_t size_class(size_t bytes)
{
    return (bytes - 1) / HEAP_POOL_STEP;
}

static struct heap_page *page_of(void *block)
{
    return (struct heap_page *)((uintptr_t)block & ~(uintptr_t)(PAGE_ALIGNMENT - 1));
}

static bool is_full(const struct heap_page *page)
{
    return page->free == NULL && page->fresh_offset + page->block_bytes > PAGE_BYTES;
}

static bool fits_limit(const struct heap *heap, size_t more_bytes)
{
    return more_bytes <= heap->limit_bytes && heap->used_bytes <= heap->limit_bytes - more_bytes;
}

static void add_used_bytes(struct heap *heap, size_t bytes)
{
    heap->used_bytes += bytes;
    heap->peak_bytes = max_u64(heap->peak_bytes, heap->used_bytes);
}

/* Adds an empty page to a size class. may_exceed_limit is set for a shrinking reallocation, which
 * must not fail. */
static struct heap_page *open_page(struct heap *heap, size_t class, bool may_exceed_limit)
{
    struct heap_page *page = LIST_FIRST(&heap->empty);
    if (page != NULL) {
        LIST_REMOVE(page, entry);
        heap->empty_count--;
    } else {
        if (!may_exceed_limit && !fits_limit(heap, PAGE_BYTES)) {
            return NULL;
        }
        void *fresh;
        if (posix_memalign(&fresh, PAGE_ALIGNMENT, PAGE_BYTES) != 0) {
            return NULL;
        }
        page = fresh;
        add_used_bytes(heap, PAGE_BYTES);
    }
    page->free = NULL;
    page->used_count = 0;
    page->block_bytes = (uint32_t)(class + 1) * HEAP_POOL_STEP;
    page->fresh_offset = sizeof *page;
    LIST_INSERT_HEAD(&heap->open[class], page, entry);
    return page;
}

static inline void *take_block(struct heap_page *page)
{
    void *block = page->free != NULL ? page->free : (unsigned char *)page + page->fresh_offset;
    ASAN_UNPOISON_MEMORY_REGION(block, page->block_bytes);
    if (page->free != NULL) {
        memcpy(&page->free, block, sizeof page->free);
    } else {
        page->fresh_offset += page->block_bytes;
    }
    page->used_count++;
    if (is_full(page)) {
        LIST_REMOVE(page, entry);
    }
    return block;
}

/* This and the other rare paths are not inlined, so that the common ones save no registers. */
[[gnu::noinline]] static void *take_from_new_page(struct heap *heap, size_t bytes,
                                                  bool may_exceed_limit)
{
    struct heap_page *page = open_page(heap, size_class(bytes), may_exceed_limit);
    return page != NULL ? take_block(page) : NULL;
}

/* Takes an empty page from its size class, and keeps it for reuse or frees it. */
[[gnu::noinline]] static void close_page(struct heap *heap, struct heap_page *page)
{
    LIST_REMOVE(page, entry);
    if (heap->empty_count < EMPTY_KEPT_MAX) {
        LIST_INSERT_HEAD(&heap->empty, page, entry);
        heap->empty_count++;
    } else {
        heap->used_bytes -= PAGE_BYTES;
        free(page);
    }
}

static bool is_only_page(const struct heap_page_list *list, const struct heap_page *page)
{
    return LIST_FIRST(list) == page && LIST_NEXT(page, entry) == NULL;
}

static inline void pool_free(struct heap *heap, void *block)
{
    struct heap_page *page = page_of(block);
    struct heap_page_list *open = &heap->open[size_class(page->block_bytes)];
    if (is_full(page)) {
        LIST_INSERT_HEAD(open, page, entry);
    }
    memcpy(block, &page->free, sizeof page->free);
    ASAN_POISON_MEMORY_REGION(block, page->block_bytes);
    page->free = block;
    page->used_count--;
    /* Keep the last page of each size class to avoid thrashing. */
    if (page->used_count == 0 && !is_only_page(open, page)) {
        close_page(heap, page);
    }
}

[[gnu::noinline]] static void *allocate_large(struct heap *heap, size_t bytes)
{
    void *block = fits_limit(heap, bytes) ? malloc(bytes) : NULL;
    if (block != NULL) {
        add_used_bytes(heap, bytes);
    }
    return block;
}

static inline void *allocate_block(struct heap *heap, size_t bytes, bool may_exceed_limit)
{
    if (!is_pooled(bytes)) {
        return allocate_large(heap, bytes);
    }
    struct heap_page *page = LIST_FIRST(&heap->open[size_class(bytes)]);
    return page != NULL ? take_block(page) : take_from_new_page(heap, bytes, may_exceed_limit);
}

static inline void free_block(struct heap *heap, void *block, size_t bytes)
{
    if (is_pooled(bytes)) {
        pool_free(heap, block);
    } else {
        heap->used_bytes -= bytes;
        free(block);
    }
}

static void *resize_large(struct heap *heap, void *old, size_t old_bytes, size_t new_bytes)
{
    if (new_bytes > old_bytes && !fits_limit(heap, new_bytes - old_bytes)) {
        return NULL;
    }
    void *block = realloc(old, new_bytes);
    if (block == NULL) {
        return new_bytes <= old_bytes ? old : NULL;
    }
    heap->used_bytes -= old_bytes;
    add_used_bytes(heap, new_bytes);
    return block;
}

[[gnu::noinline]] static void *resize_block(struct heap *heap, void *old, size_t old_bytes,
                                            size_t new_bytes)
{
    if (!is_pooled(old_bytes) && !is_pooled(new_bytes)) {
        return resize_large(heap, old, old_bytes, new_bytes);
    }
    if (is_pooled(old_bytes) && is_pooled(new_bytes) &&
        size_class(old_bytes) == size_class(new_bytes)) {
        return old;
    }
    const bool may_exceed_limit = new_bytes < old_bytes;
    void *block = allocate_block(heap, new_bytes, may_exceed_limit);
    if (block == NULL) {
        return NULL;
    }
    memcpy(block, old, old_bytes < new_bytes ? old_bytes : new_bytes);
    free_block(heap, old, old_bytes);
    return block;
}

void *heap_resize(struct heap *heap, void *old, size_t old_bytes, size_t new_bytes)
{
    if (old == NULL || old_bytes == 0) {
        return new_bytes > 0 ? allocate_block(heap, new_bytes, false) : NULL;
    }
    if (new_bytes == 0) {
        free_block(heap, old, old_bytes);
        return NULL;
    }
    return resize_block(heap, old, old_bytes, new_bytes);
}

void heap_close(struct heap *heap)
{
    /* All blocks are free, so each size class has at most the one page that pool_free() has
     * kept. */
    for (size_t i = 0; i < sizeof heap->open / sizeof *heap->open; i++) {
        struct heap_page *page = LIST_FIRST(&heap->open[i]);
        if (page != NULL) {
            ASSERT(page->used_count == 0);
            LIST_REMOVE(page, entry);
            free(page);
        }
    }
    while (!LIST_EMPTY(&heap->empty)) {
        struct heap_page *page = LIST_FIRST(&heap->empty);
        LIST_REMOVE(page, entry);
        free(page);
    }
}
