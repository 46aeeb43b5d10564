#include "node/core/log_cache.h"

#include <stdlib.h>

#include "base/alloc.h"
#include "base/assert.h"

enum {
    CAPACITY_MIN = 64,
    MALLOC_OVERHEAD_BYTES = 16, /* Average header and padding of an allocation. */
};

void log_cache_init(struct log_cache *c, raft_index next, size_t size_bytes_max)
{
    *c = (struct log_cache){.first = next, .size_bytes_max = size_bytes_max};
}

void log_cache_close(struct log_cache *c)
{
    log_cache_reset(c, c->first);
    free(c->ring);
    *c = (struct log_cache){0};
}

raft_index log_cache_last(const struct log_cache *c)
{
    return c->first + c->count - 1;
}

/* Returns the entry at a position that counts from the oldest entry. */
static struct log_cache_entry *slot(const struct log_cache *c, size_t position)
{
    return &c->ring[(c->head + position) & (c->capacity - 1)];
}

/* Returns the memory of the blob that only the entry at this position keeps in the cache, or 0 if
 * the blob is shared. The entries of one blob are consecutive, so only a neighbor can share it. */
static size_t unshared_bytes(const struct log_cache *c, size_t position)
{
    const struct blob *blob = slot(c, position)->body.owner;
    if (position > 0 && slot(c, position - 1)->body.owner == blob) {
        return 0;
    }
    if (position + 1 < c->count && slot(c, position + 1)->body.owner == blob) {
        return 0;
    }
    return MALLOC_OVERHEAD_BYTES + sizeof *blob + blob->size;
}

static size_t memory_bytes(const struct log_cache *c)
{
    return c->blob_bytes + c->capacity * sizeof *c->ring;
}

static void release_body(struct log_cache *c, size_t position)
{
    struct slice *body = &slot(c, position)->body;
    c->body_bytes -= body->size;
    c->blob_bytes -= unshared_bytes(c, position);
    slice_close(body);
}

static void drop_oldest(struct log_cache *c)
{
    release_body(c, 0);
    c->head = (c->head + 1) & (c->capacity - 1);
    c->count--;
    c->first++;
}

static void resize(struct log_cache *c, size_t capacity)
{
    struct log_cache_entry *ring = alloc_zeroed(capacity, sizeof *ring);
    for (size_t i = 0; i < c->count; i++) {
        ring[i] = *slot(c, i);
    }
    free(c->ring);
    c->ring = ring;
    c->capacity = capacity;
    c->head = 0;
}

void log_cache_add_take(struct log_cache *c, raft_term term, struct slice body)
{
    ASSERT(body.owner != NULL);
    if (c->count == c->capacity) {
        resize(c, c->capacity == 0 ? CAPACITY_MIN : c->capacity * 2);
    }
    *slot(c, c->count) = (struct log_cache_entry){.term = term, .body = body};
    c->count++;
    c->body_bytes += body.size;
    c->blob_bytes += unshared_bytes(c, c->count - 1);
}

void log_cache_trim(struct log_cache *c, struct raft_pos last)
{
    const struct log_cache_entry *entry = log_cache_at(c, last.index);
    if (entry == NULL || entry->term != last.term) {
        return; /* The entry was overwritten after this write. */
    }
    while (memory_bytes(c) > c->size_bytes_max && c->first < last.index) {
        /* After a burst of small entries, unused slots could otherwise take up the whole limit. */
        if (c->capacity > CAPACITY_MIN && c->count <= c->capacity / 4) {
            resize(c, c->capacity / 2);
        } else {
            drop_oldest(c);
        }
    }
}

void log_cache_truncate(struct log_cache *c, raft_index index)
{
    if (index <= c->first) {
        log_cache_reset(c, index);
        return;
    }
    while (log_cache_last(c) >= index) {
        release_body(c, c->count - 1);
        c->count--;
    }
}

void log_cache_reset(struct log_cache *c, raft_index next)
{
    while (c->count > 0) {
        drop_oldest(c);
    }
    ASSERT(c->body_bytes == 0);
    ASSERT(c->blob_bytes == 0);
    c->first = next;
}

const struct log_cache_entry *log_cache_at(const struct log_cache *c, raft_index index)
{
    if (index < c->first || index - c->first >= c->count) {
        return NULL;
    }
    return slot(c, index - c->first);
}
