/* A set of byte strings that numbers them from 1, in the order of their insertion. Strings are
 * compared in full, so a collision of hashes cannot hide a state. A zeroed pool is empty. */
#ifndef MK_TESTS_MODEL_POOL_H
#define MK_TESTS_MODEL_POOL_H

#include "base/bytes.h"

struct pool {
    uint32_t count;
    struct buffer strings; /* All strings, one after the other. */
    size_t *ends;          /* Offset of the end of each string. */
    uint32_t ends_capacity;
    struct pool_slot *slots; /* Hash table with linear probing. */
    size_t slots_count;      /* power of two */
};

/* Adds a copy of the string unless it is present, and returns its number. */
uint32_t pool_add(struct pool *p, struct bytes string);
/* Returns a string, which is valid until the next pool_add(). */
struct bytes pool_get(const struct pool *p, uint32_t number);
void pool_close(struct pool *p);

#endif
