#include "lua/collisions.h"

#include <math.h>
#include <stdlib.h>

#include "base/alloc.h"
#include "base/min.h"
#include "lua/value.h"

enum { EXPECTED_COMPARISONS_PER_KEY = 16 }; /* summed over all sizes of a growing table */

/* Returns the hash that Lua 5.4.4 and later compute for a numeric key. */
static uint64_t hash_number(const struct value_key *key)
{
    if (key->kind == VALUE_KEY_INTEGER) {
        return (uint64_t)key->integer;
    }
    if (isinf(key->number)) {
        return 0;
    }
    int exponent;
    int64_t mantissa = (int64_t)(frexp(key->number, &exponent) * 0x1p31);
    uint32_t sum = (uint32_t)exponent + (uint32_t)mantissa;
    return sum <= INT32_MAX ? sum : ~sum;
}

/* Returns an upper bound on the number of comparisons needed to fill a table that has `size` slots
 * with any subset of the keys. A new key is compared with each key that is already in its chain. */
static uint64_t estimate_at_size(const uint64_t *hashes, uint32_t count, uint64_t size)
{
    uint32_t *chain_lengths = alloc_zeroed(size, sizeof *chain_lengths);
    uint64_t for_all_keys = 0, longest = 0;
    for (uint32_t i = 0; i < count; i++) {
        /* Lua reduces a numeric hash modulo size - 1, not modulo the size. */
        uint64_t length = chain_lengths[hashes[i] % (size - 1)]++;
        for_all_keys += length;
        longest = max_u64(longest, length);
    }
    free(chain_lengths);
    /* The table grows after at most `size` insertions. In the worst case all of them go to the
     * longest chain, which on average has half of its final length. */
    uint64_t until_full = size * min_u64(longest, size) / 2;
    return min_u64(for_all_keys, until_full);
}

uint64_t collisions_estimate(struct reader pairs, uint32_t count)
{
    uint64_t *hashes = alloc_resize(NULL, count, sizeof *hashes);
    uint32_t numeric = 0;
    struct value_key key;
    for (uint32_t i = 0; i < count && value_key_read(&pairs, &key); i++) {
        if (key.kind != VALUE_KEY_STRING) {
            hashes[numeric++] = hash_number(&key);
        }
        read_skip(&pairs);
    }
    /* A growing table can pass through every power-of-two size, and different keys collide at each
     * size. */
    uint64_t total = 0;
    for (uint64_t size = COLLISIONS_KEYS_MIN; size / 2 < count; size *= 2) {
        total += estimate_at_size(hashes, numeric, size);
    }
    free(hashes);
    uint64_t expected = (uint64_t)numeric * EXPECTED_COMPARISONS_PER_KEY;
    return total > expected ? total - expected : 0;
}
