/* Compares the index of waiters with a model that checks every waiter on each write. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#include <cmocka.h>

#include "base/hash.h"
#include "base/rng.h"
#include "base/waiters.h"

enum { READERS = 300, STEPS = 20000, KEY_BYTES_MAX = 5 };

struct key {
    char text[KEY_BYTES_MAX];
    size_t size;
};

struct model_reader {
    struct key_waiter waiter;
    struct key key;
    bool is_prefix;
    uint64_t woken_by; /* 0 if not woken */
};

static struct key random_key(struct rng *rng)
{
    struct key key = {.size = rng_range(rng, 0, KEY_BYTES_MAX + 1)};
    for (size_t i = 0; i < key.size; i++) {
        key.text[i] = (char)rng_range(rng, 0, 3);
    }
    return key;
}

static bool matches(const struct model_reader *r, const struct key *key)
{
    return (r->is_prefix ? r->key.size <= key->size : r->key.size == key->size) &&
           memcmp(r->key.text, key->text, r->key.size) == 0;
}

static void toggle_reader(struct waiters *w, struct model_reader *r, struct rng *rng)
{
    if (r->waiter.group != NULL) {
        waiters_remove(w, &r->waiter);
        return;
    }
    *r = (struct model_reader){
        .waiter.reader = r, .key = random_key(rng), .is_prefix = rng_range(rng, 0, 2) == 0};
    if (r->is_prefix) {
        waiters_add_prefix(w, &r->waiter, bytes_of(r->key.text, r->key.size));
    } else {
        waiters_add_key(w, &r->waiter, hash_bytes(bytes_of(r->key.text, r->key.size)));
    }
}

static void write_key(struct waiters *w, struct model_reader *readers, struct key key, uint64_t tag)
{
    waiters_wake(w, bytes_of(key.text, key.size), tag);
    for (struct model_reader *r = readers; r < readers + READERS; r++) {
        if (r->waiter.group == NULL) {
            continue;
        }
        if (r->woken_by == 0 && matches(r, &key)) {
            r->woken_by = tag;
        }
        uint64_t woken_by = 0;
        assert_int_equal(waiter_is_woken(&r->waiter, &woken_by), r->woken_by != 0);
        assert_int_equal(woken_by, r->woken_by);
    }
}

static void write_wakes_exactly_the_matching_waiters_in_order(void **state)
{
    (void)state;
    static struct model_reader readers[READERS];
    struct waiters w;
    struct rng rng;
    rng_seed(&rng, 5);
    waiters_init(&w);
    for (uint64_t step = 1; step <= STEPS; step++) {
        toggle_reader(&w, &readers[rng_range(&rng, 0, READERS)], &rng);
        if (step % 10 == 0) {
            write_key(&w, readers, random_key(&rng), step);
        }
    }
    waiters_wake_all(&w, STEPS + 1);
    assert_false(waiters_are_waiting(&w));
    assert_int_equal(w.prefix_size_end, 0);
    uint64_t previous = 0, tag = 0;
    for (struct key_waiter *first; (first = waiters_first_woken(&w)) != NULL; previous = tag) {
        assert_true(waiter_is_woken(first, &tag));
        assert_true(tag >= previous);
        waiters_remove(&w, first);
    }
    for (size_t i = 0; i < READERS; i++) {
        assert_null(readers[i].waiter.group);
    }
}

static void long_prefix_is_woken_by_its_keys(void **state)
{
    (void)state;
    const uint8_t key[3 * WAITERS_PREFIX_BYTES_MAX] = {0};
    struct waiters w;
    struct key_waiter waiter = {0};
    waiters_init(&w);
    waiters_add_prefix(&w, &waiter, bytes_of(key, sizeof key - 1));
    waiters_wake(&w, bytes_of(key, WAITERS_PREFIX_BYTES_MAX - 1), 1);
    assert_null(waiters_first_woken(&w));
    waiters_wake(&w, bytes_of(key, sizeof key), 2);
    assert_ptr_equal(waiters_first_woken(&w), &waiter);
    waiters_remove(&w, &waiter);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(write_wakes_exactly_the_matching_waiters_in_order),
        cmocka_unit_test(long_prefix_is_woken_by_its_keys),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
