/* Insert-only, open-addressing hash table that maps pairs of 64-bit integers to 64-bit values. A
 * zero-initialized map is empty. */
#ifndef MK_BASE_PAIR_MAP_H
#define MK_BASE_PAIR_MAP_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

struct pair_key {
    uint64_t a;
    uint64_t b;
};

struct pair_map_slot {
    struct pair_key key;
    uint64_t value;
    bool used;
};

struct pair_map {
    struct pair_map_slot *slots;
    size_t capacity; /* a power of two, or 0 */
    size_t count;
};

void pair_map_close(struct pair_map *m);
/* Returns a pointer to the value, or NULL. The pointer is valid until the next pair_map_put(). */
uint64_t *pair_map_get(const struct pair_map *m, struct pair_key key);
/* Inserts value if key is absent. Returns the stored value. */
uint64_t pair_map_put(struct pair_map *m, struct pair_key key, uint64_t value);

#endif
