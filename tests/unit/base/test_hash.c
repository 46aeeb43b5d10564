/* Tests that keys chosen to collide under one secret are spread out under another. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#include "base/hash_table.h"
#include "base/rng.h"

enum { KEYS = 200, BUCKETS = 1024 };

struct item {
    uint64_t key;
    UT_hash_handle hh;
};

static void set_secret(uint64_t seed)
{
    struct rng rng;
    uint8_t secret[HASH_SECRET_BYTES];
    rng_seed(&rng, seed);
    for (size_t i = 0; i < sizeof secret; i++) {
        secret[i] = (uint8_t)rng_range(&rng, 0, 256);
    }
    hash_set_secret(secret);
}

static unsigned measure_longest_chain(struct item *items)
{
    struct item *table = NULL;
    for (size_t i = 0; i < KEYS; i++) {
        HASH_ADD(hh, table, key, sizeof items[i].key, &items[i]);
    }
    unsigned longest = 0;
    for (unsigned i = 0; i < table->hh.tbl->num_buckets; i++) {
        unsigned count = table->hh.tbl->buckets[i].count;
        longest = count > longest ? count : longest;
    }
    HASH_CLEAR(hh, table);
    return longest;
}

static void collisions_depend_on_the_secret(void **state)
{
    (void)state;
    struct item items[KEYS];
    set_secret(1);
    for (uint64_t key = 0, found = 0; found < KEYS; key++) {
        if (hash_bytes(bytes_of(&key, sizeof key)) % BUCKETS == 0) {
            items[found++].key = key;
        }
    }
    assert_int_equal(measure_longest_chain(items), KEYS);
    set_secret(2);
    assert_in_range(measure_longest_chain(items), 1, 20);
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(collisions_depend_on_the_secret)};
    return cmocka_run_group_tests(tests, NULL, NULL);
}
