#include "pool.h"

#include <stdlib.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/hash.h"

enum { CAPACITY_MIN = 1024 };

struct pool_slot {
    uint32_t hash;
    uint32_t number; /* 0: the slot is free */
};

struct bytes pool_get(const struct pool *p, uint32_t number)
{
    const size_t start = number > 1 ? p->ends[number - 2] : 0;
    return bytes_of(p->strings.data + start, p->ends[number - 1] - start);
}

static void grow_table(struct pool *p)
{
    const size_t count = p->slots_count == 0 ? CAPACITY_MIN : 2 * p->slots_count;
    struct pool_slot *slots = alloc_zeroed(count, sizeof *slots);
    for (size_t i = 0; i < p->slots_count; i++) {
        if (p->slots[i].number == 0) {
            continue;
        }
        size_t at = p->slots[i].hash & (count - 1);
        while (slots[at].number != 0) {
            at = (at + 1) & (count - 1);
        }
        slots[at] = p->slots[i];
    }
    free(p->slots);
    p->slots = slots;
    p->slots_count = count;
}

uint32_t pool_add(struct pool *p, struct bytes string)
{
    if (p->count >= p->slots_count / 2) {
        grow_table(p);
    }
    const uint32_t hash = (uint32_t)hash_bytes(string);
    size_t at = hash & (p->slots_count - 1);
    for (; p->slots[at].number != 0; at = (at + 1) & (p->slots_count - 1)) {
        const struct pool_slot slot = p->slots[at];
        if (slot.hash == hash && bytes_equal(pool_get(p, slot.number), string)) {
            return slot.number;
        }
    }
    ASSERT(p->count < INT32_MAX);
    buffer_add_bytes(&p->strings, string);
    ARRAY_MAKE_ROOM(p->ends, p->count, p->ends_capacity, CAPACITY_MIN);
    p->ends[p->count++] = p->strings.size;
    p->slots[at] = (struct pool_slot){.hash = hash, .number = p->count};
    return p->count;
}

void pool_close(struct pool *p)
{
    buffer_close(&p->strings);
    free(p->ends);
    free(p->slots);
    *p = (struct pool){0};
}
