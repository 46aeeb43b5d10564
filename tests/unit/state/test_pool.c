#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#include <cmocka.h>

#include "base/rng.h"
#include "state/pool.h"

enum { CHUNKS = 3000, HEAD = sizeof(struct object) };

static uint32_t random_size(struct rng *r)
{
    static const uint32_t top[] = {64, 300, 2048, POOL_OBJECT_BYTES_MAX, 100000};
    return (uint32_t)rng_range(r, HEAD, top[rng_range(r, 0, 5)] + 1);
}

static void fill(struct object *o, uint8_t with)
{
    memset((uint8_t *)o + HEAD, with, o->size_bytes - HEAD);
}

static void assert_filled(const struct object *o, uint8_t with)
{
    const uint8_t *at = (const uint8_t *)o + HEAD;
    for (uint32_t i = 0; i < o->size_bytes - HEAD; i++) {
        assert_int_equal(at[i], with);
    }
}

static void allocations_do_not_overlap(void **ctx)
{
    (void)ctx;
    static struct object *chunks[CHUNKS];
    struct rng rng;
    struct pool p;
    rng_seed(&rng, 3);
    pool_init(&p);
    for (unsigned step = 0; step < 40000; step++) {
        size_t i = rng_range(&rng, 0, CHUNKS);
        if (chunks[i] != NULL) {
            assert_filled(chunks[i], (uint8_t)i);
            pool_free(&p, chunks[i]);
            chunks[i] = NULL;
        } else if (step < 30000) {
            uint32_t size = random_size(&rng);
            chunks[i] = pool_alloc(&p, size);
            assert_int_equal(chunks[i]->size_bytes, size);
            assert_int_equal((uintptr_t)chunks[i] % 8, 0);
            fill(chunks[i], (uint8_t)i);
        }
        if (step % 7 == 0 && pool_has_empty(&p)) {
            pool_trim(&p);
        }
    }
    for (size_t i = 0; i < CHUNKS; i++) {
        if (chunks[i] != NULL) {
            assert_filled(chunks[i], (uint8_t)i);
            pool_free(&p, chunks[i]);
        }
    }
    pool_close(&p);
}

static void every_size_can_be_allocated(void **ctx)
{
    (void)ctx;
    struct pool p;
    pool_init(&p);
    for (uint32_t size = HEAD; size <= POOL_OBJECT_BYTES_MAX + 8; size++) {
        struct object *a = pool_alloc(&p, size);
        struct object *b = pool_alloc(&p, size);
        fill(a, 1);
        fill(b, 2);
        assert_filled(a, 1);
        pool_free(&p, a);
        pool_free(&p, b);
    }
    pool_close(&p);
}

/* Freeing an object must not release its slab, because one time slice can free thousands of
 * objects. */
static void empty_slabs_are_released_incrementally(void **ctx)
{
    (void)ctx;
    static struct object *chunks[CHUNKS];
    struct pool p;
    pool_init(&p);
    for (size_t i = 0; i < CHUNKS; i++) {
        chunks[i] = pool_alloc(&p, 1000);
    }
    assert_false(pool_has_empty(&p));
    for (size_t i = 0; i < CHUNKS; i++) {
        pool_free(&p, chunks[i]);
    }
    size_t total = 0;
    unsigned slabs = 0;
    while (pool_has_empty(&p)) {
        size_t size = pool_trim(&p);
        assert_true(size <= 256 * 1024);
        total += size;
        slabs++;
    }
    assert_true(slabs > 5);
    assert_true(total > CHUNKS * 1000 * 9 / 10);
    pool_close(&p);
}

static void empty_slabs_are_reused(void **ctx)
{
    (void)ctx;
    static struct object *chunks[CHUNKS];
    struct pool p;
    pool_init(&p);
    for (unsigned round = 0; round < 2; round++) {
        for (size_t i = 0; i < CHUNKS; i++) {
            chunks[i] = pool_alloc(&p, round == 0 ? 1000 : 2000);
            fill(chunks[i], 3);
        }
        for (size_t i = 0; i < CHUNKS && round == 0; i++) {
            pool_free(&p, chunks[i]);
        }
    }
    /* Only the small initial slabs of each size class remain unused. */
    size_t left = 0;
    while (pool_has_empty(&p)) {
        left += pool_trim(&p);
    }
    assert_true(left < 256 * 1024);
    for (size_t i = 0; i < CHUNKS; i++) {
        assert_filled(chunks[i], 3);
        pool_free(&p, chunks[i]);
    }
    pool_close(&p);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(allocations_do_not_overlap),
        cmocka_unit_test(every_size_can_be_allocated),
        cmocka_unit_test(empty_slabs_are_released_incrementally),
        cmocka_unit_test(empty_slabs_are_reused),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
