/* Insert-only uthash table that maps pairs of 64-bit integers to 64-bit values. A zero-initialized
 * map is empty. */
#ifndef MK_BASE_PAIR_MAP_H
#define MK_BASE_PAIR_MAP_H

#include <stddef.h>
#include <stdint.h>

struct pair_key {
    uint64_t a;
    uint64_t b;
};

struct pair_map {
    struct pair_entry *entries;
    size_t count;
};

void pair_map_close(struct pair_map *m);
/* Returns a pointer to the value, or NULL. The pointer is valid until pair_map_close(). */
uint64_t *pair_map_get(const struct pair_map *m, struct pair_key key);
/* Inserts value if key is absent. Returns the stored value. */
uint64_t pair_map_put(struct pair_map *m, struct pair_key key, uint64_t value);

#endif
