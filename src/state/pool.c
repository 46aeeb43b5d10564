#include "state/pool.h"

#include <stdlib.h>
#include <sys/mman.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/min.h"
#include "base/poison.h"

enum {
    EXACT_BYTES_LOG2 = 7,
    EXACT_BYTES_MAX = 1 << EXACT_BYTES_LOG2, /* Up to here, 8-byte steps; see size_class_for(). */
    EXACT_CLASSES = EXACT_BYTES_MAX / 8 + 1,
    SLAB_BYTES_MIN = 4096,  /* First slab size in a class; later slabs double. */
    SLAB_DOUBLINGS_MAX = 6, /* Up to 256 KiB, which takes about 20 µs to unmap. */
    SLAB_CELLS_MIN = 4,
    MAPPED_BYTES_MIN = 32768 /* malloc packs smaller slabs better. */
};

/* A cell in a slab's free list. The link overwrites the start of the object's header, but not its
 * index, which therefore survives until the cell is reused. */
struct free_cell {
    struct free_cell *next;
    uint16_t cell;
};
_Static_assert(offsetof(struct free_cell, cell) == offsetof(struct object, cell),
               "cell offsets must match");
_Static_assert((SLAB_BYTES_MIN << SLAB_DOUBLINGS_MAX) / sizeof(struct object) < UINT16_MAX,
               "cell indexes must fit");

struct slab {
    LIST_ENTRY(slab) link; /* In the open list of its class, or in pool.empty; unlinked if full. */
    struct free_cell *free;
    uint32_t capacity; /* cells */
    uint32_t touched;  /* High-water mark; all later cells are free. */
    uint32_t live;     /* Cells in use. */
    uint32_t cell_bytes;
    uint32_t size_bytes;
    _Alignas(8) uint8_t cells[];
};

struct size_class {
    uint32_t number;
    uint32_t cell_bytes;
};

/* Avoids mmap under AddressSanitizer, whose leak checker does not scan mappings. */
static bool is_mapped(size_t size_bytes)
{
#ifdef __SANITIZE_ADDRESS__
    (void)size_bytes;
    return false;
#else
    return size_bytes >= MAPPED_BYTES_MIN;
#endif
}

static void *system_alloc(size_t size_bytes)
{
    if (!is_mapped(size_bytes)) {
        return alloc_bytes(size_bytes);
    }
    void *memory =
        mmap(NULL, size_bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    ASSERT(memory != MAP_FAILED);
    /* Faulting in or splitting a huge page takes about 250 µs. Failure is harmless. */
    (void)madvise(memory, size_bytes, MADV_NOHUGEPAGE);
    return memory;
}

static void system_free(void *memory, size_t size_bytes)
{
    if (!is_mapped(size_bytes)) {
        free(memory);
        return;
    }
    int result = munmap(memory, size_bytes);
    ASSERT(result == 0);
}

static struct size_class size_class_for(uint32_t size_bytes)
{
    ASSERT(size_bytes >= sizeof(struct object));
    ASSERT(size_bytes <= POOL_OBJECT_BYTES_MAX);
    if (size_bytes <= EXACT_BYTES_MAX) {
        uint32_t number = (size_bytes + 7) / 8;
        return (struct size_class){.number = number, .cell_bytes = 8 * number};
    }
    /* The size is in (2^log2, 2^(log2 + 1)]. That range is divided into 8 equal parts, and the size
     * is rounded up to the end of its part. */
    uint32_t log2 = 31 - (uint32_t)__builtin_clz(size_bytes - 1);
    uint32_t step = (1u << log2) / 8;
    uint32_t part = (size_bytes - 1 - (1u << log2)) / step;
    return (struct size_class){.number = EXACT_CLASSES + (log2 - EXACT_BYTES_LOG2) * 8 + part,
                               .cell_bytes = (1u << log2) + (part + 1) * step};
}

void pool_init(struct pool *p)
{
    LIST_INIT(&p->empty);
    p->unused_bytes = 0;
    ASSERT(size_class_for(POOL_OBJECT_BYTES_MAX).number == POOL_CLASSES - 1);
    for (size_t i = 0; i < POOL_CLASSES; i++) {
        LIST_INIT(&p->classes[i].open);
        p->classes[i].slab_count = 0;
    }
}

/* Moves an unused slab to the empty list. */
static void retire_slab(struct pool *p, uint32_t class_number, struct slab *s)
{
    ASSERT(s->live == 0);
    LIST_REMOVE(s, link);
    p->classes[class_number].slab_count--;
    p->unused_bytes -= (uint64_t)s->capacity * s->cell_bytes;
    ASAN_UNPOISON_MEMORY_REGION(s->cells, (size_t)s->capacity * s->cell_bytes);
    LIST_INSERT_HEAD(&p->empty, s, link);
}

size_t pool_trim(struct pool *p)
{
    struct slab *s = LIST_FIRST(&p->empty);
    ASSERT(s != NULL);
    size_t size_bytes = s->size_bytes;
    LIST_REMOVE(s, link);
    system_free(s, size_bytes);
    return size_bytes;
}

void pool_close(struct pool *p)
{
    for (uint32_t i = 0; i < POOL_CLASSES; i++) {
        /* pool_free() keeps the last slab of a class even if it is unused. */
        struct slab *s = LIST_FIRST(&p->classes[i].open);
        if (s != NULL) {
            retire_slab(p, i, s);
        }
        ASSERT(p->classes[i].slab_count == 0);
    }
    while (pool_has_empty(p)) {
        pool_trim(p);
    }
}

static uint32_t next_slab_bytes(const struct pool *p, struct size_class c)
{
    const uint64_t doublings = min_u64(p->classes[c.number].slab_count, SLAB_DOUBLINGS_MAX);
    const uint32_t min_bytes = (uint32_t)sizeof(struct slab) + SLAB_CELLS_MIN * c.cell_bytes;
    return (uint32_t)max_u64((uint64_t)SLAB_BYTES_MIN << doublings, min_bytes);
}

static struct slab *add_slab(struct pool *p, struct size_class c)
{
    const uint32_t size_bytes = next_slab_bytes(p, c);
    p->classes[c.number].slab_count++;
    /* Only the first empty slab is considered for reuse, which keeps the time constant. */
    struct slab *s = LIST_FIRST(&p->empty);
    if (s != NULL && s->size_bytes == size_bytes) {
        LIST_REMOVE(s, link);
    } else {
        s = system_alloc(size_bytes);
    }
    s->size_bytes = size_bytes;
    s->free = NULL;
    s->capacity = (size_bytes - (uint32_t)sizeof *s) / c.cell_bytes;
    s->touched = 0;
    s->live = 0;
    s->cell_bytes = c.cell_bytes;
    p->unused_bytes += (uint64_t)s->capacity * s->cell_bytes;
    ASSERT(s->capacity >= SLAB_CELLS_MIN);
    LIST_INSERT_HEAD(&p->classes[c.number].open, s, link);
    ASAN_POISON_MEMORY_REGION(s->cells, (size_t)s->capacity * c.cell_bytes);
    return s;
}

/* Returns a cell whose index is set. A cell that was freed has kept its index. */
static struct object *alloc_cell(struct slab *s)
{
    if (s->free != NULL) {
        struct free_cell *reused = s->free;
        ASAN_UNPOISON_MEMORY_REGION(reused, s->cell_bytes);
        s->free = reused->next;
        return (struct object *)(void *)reused;
    }
    uint8_t *cell = s->cells + (size_t)s->touched * s->cell_bytes;
    ASAN_UNPOISON_MEMORY_REGION(cell, s->cell_bytes);
    struct object *o = (struct object *)(void *)cell;
    o->cell = (uint16_t)s->touched++;
    return o;
}

struct object *pool_alloc(struct pool *p, uint32_t size_bytes)
{
    if (size_bytes > POOL_OBJECT_BYTES_MAX) {
        struct object *large = system_alloc(size_bytes);
        large->size_bytes = size_bytes;
        large->cell = UINT16_MAX;
        return large;
    }
    struct size_class c = size_class_for(size_bytes);
    struct slab *s = LIST_FIRST(&p->classes[c.number].open);
    if (s == NULL) {
        s = add_slab(p, c);
    }
    struct object *o = alloc_cell(s);
    p->unused_bytes -= c.cell_bytes;
    o->size_bytes = size_bytes;
    s->live++;
    if (s->live == s->capacity) {
        LIST_REMOVE(s, link);
    }
    return o;
}

static struct slab *slab_of(struct object *o, struct size_class c)
{
    uint8_t *cells = (uint8_t *)o - (size_t)o->cell * c.cell_bytes;
    return (struct slab *)(void *)(cells - offsetof(struct slab, cells));
}

bool pool_should_move(const struct pool *p, struct object *o)
{
    if (o->size_bytes > POOL_OBJECT_BYTES_MAX) {
        return false;
    }
    struct size_class c = size_class_for(o->size_bytes);
    const struct slab *s = slab_of(o, c);
    bool is_being_filled = s == LIST_FIRST(&p->classes[c.number].open);
    bool is_sparse = 4 * s->live < 3 * s->capacity;
    return !is_being_filled && is_sparse;
}

void pool_free(struct pool *p, struct object *o)
{
    if (o->size_bytes > POOL_OBJECT_BYTES_MAX) {
        system_free(o, o->size_bytes);
        return;
    }
    struct size_class c = size_class_for(o->size_bytes);
    uint8_t *at = (uint8_t *)o;
    struct slab *s = slab_of(o, c);
    ASSERT(o->cell < s->touched);
    ASSERT(s->live > 0);

    struct free_cell *cell = (struct free_cell *)(void *)at;
    cell->next = s->free;
    s->free = cell;
    p->unused_bytes += c.cell_bytes;
    ASAN_POISON_MEMORY_REGION(at, c.cell_bytes);
    struct slab_list *open = &p->classes[c.number].open;
    if (s->live == s->capacity) {
        LIST_INSERT_HEAD(open, s, link);
    }
    s->live--;
    /* Keep the last open slab to avoid repeatedly creating and freeing it. */
    bool alone = LIST_FIRST(open) == s && LIST_NEXT(s, link) == NULL;
    if (s->live == 0 && !alone) {
        retire_slab(p, c.number, s);
    }
}
