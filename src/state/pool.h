/* Constant-time slab allocator for state objects.
 *
 * General-purpose allocators have latency spikes. After a snapshot was released, glibc once
 * coalesced a million freed records in a single malloc() and stalled the event loop for 30 ms. This
 * pool keeps slabs per size class and releases empty slabs one at a time. Large objects are mapped
 * individually. */
#ifndef MK_STATE_POOL_H
#define MK_STATE_POOL_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/queue.h>

/* Header of every pool object. */
struct object {
    uint32_t epoch_low;  /* Low 32 bits of the creation epoch; see lifetime.h. */
    uint32_t size_bytes; /* Requested size. */
    uint16_t cell;       /* Index within the slab; UINT16_MAX for a large object. */
    uint16_t epoch_high;
};

#define OBJECT_EPOCH_MAX ((UINT64_C(1) << 48) - 1)

static inline uint64_t object_epoch(const struct object *o)
{
    return (uint64_t)o->epoch_high << 32 | o->epoch_low;
}

enum {
    POOL_OBJECT_BYTES_MAX = 32768, /* Larger objects are allocated individually. */
    POOL_CLASSES = 81 /* Number of size classes up to that size; pool_init() verifies it. */
};

struct slab;
LIST_HEAD(slab_list, slab);

struct pool {
    uint64_t unused_bytes;  /* free cells in slabs that belong to a size class */
    struct slab_list empty; /* Slabs awaiting reuse or release. */
    struct {
        struct slab_list open; /* Slabs with free cells. */
        uint32_t slab_count;
    } classes[POOL_CLASSES];
};

void pool_init(struct pool *p);
/* All objects must have been freed. */
void pool_close(struct pool *p);
/* Allocates size_bytes, including the header, and sets the header's size_bytes and cell. */
struct object *pool_alloc(struct pool *p, uint32_t size_bytes);
void pool_free(struct pool *p, struct object *o);
/* Returns true if reallocating the object would help to empty a sparsely used slab. */
bool pool_should_move(const struct pool *p, struct object *o);
static inline bool pool_has_empty(const struct pool *p)
{
    return !LIST_EMPTY(&p->empty);
}
/* Releases one empty slab, which must exist. Returns its size in bytes. */
size_t pool_trim(struct pool *p);

#endif
