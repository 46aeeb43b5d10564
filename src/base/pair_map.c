#include "base/pair_map.h"

#include <stdlib.h>

#include "base/alloc.h"

enum { GROUP_SIZE = 8, FIRST_CAPACITY = 1024 };

/* Returns the slot at which the search for a key starts. The hash, whose multipliers come from
 * splitmix64, selects a group of slots, and the low bits of key.a select the slot within it.
 * Consecutive keys therefore share cache lines. */
static size_t home_slot(const struct pair_map *m, struct pair_key key)
{
    uint64_t h = key.a / GROUP_SIZE * UINT64_C(0x9e3779b97f4a7c15);
    h = (h ^ (h >> 31) ^ key.b) * UINT64_C(0xbf58476d1ce4e5b9);
    return (size_t)((h ^ (h >> 32)) * GROUP_SIZE + key.a % GROUP_SIZE) & (m->capacity - 1);
}

/* Returns the slot containing key, or the free slot to insert it into. */
static struct pair_map_slot *find_slot(const struct pair_map *m, struct pair_key key)
{
    size_t i = home_slot(m, key);
    while (m->slots[i].used && (m->slots[i].key.a != key.a || m->slots[i].key.b != key.b)) {
        i = (i + 1) & (m->capacity - 1);
    }
    return &m->slots[i];
}

static void grow(struct pair_map *m)
{
    struct pair_map old = *m;
    m->capacity = old.capacity == 0 ? FIRST_CAPACITY : old.capacity * 2;
    m->slots = alloc_zeroed(m->capacity, sizeof *m->slots);
    for (size_t i = 0; i < old.capacity; i++) {
        if (old.slots[i].used) {
            *find_slot(m, old.slots[i].key) = old.slots[i];
        }
    }
    free(old.slots);
}

void pair_map_close(struct pair_map *m)
{
    free(m->slots);
    *m = (struct pair_map){0};
}

uint64_t *pair_map_get(const struct pair_map *m, struct pair_key key)
{
    if (m->count == 0) {
        return NULL;
    }
    struct pair_map_slot *slot = find_slot(m, key);
    return slot->used ? &slot->value : NULL;
}

uint64_t pair_map_put(struct pair_map *m, struct pair_key key, uint64_t value)
{
    if (m->count * 2 >= m->capacity) {
        grow(m);
    }
    struct pair_map_slot *slot = find_slot(m, key);
    if (!slot->used) {
        *slot = (struct pair_map_slot){.key = key, .value = value, .used = true};
        m->count++;
    }
    return slot->value;
}
