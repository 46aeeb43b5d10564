/* Tests that memory use stays proportional to the live data after deletions. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>

#include <cmocka.h>

#include "state/internal.h"

/* Writes 32 MiB and deletes all but every 50th record. */
static void fragment(struct state *s, size_t value_bytes)
{
    static const uint8_t value[4096];
    size_t count = (32 << 20) / value_bytes;
    for (size_t i = 0; i < 2 * count; i++) {
        char key[48];
        snprintf(key, sizeof key, "%zu/%zu", value_bytes, i % count);
        if (i < count) {
            assert_int_equal(state_set(s, bytes_of_string(key), bytes_of(value, value_bytes)),
                             ERR_OK);
        } else if (i % 50 != 0) {
            assert_true(state_delete(s, bytes_of_string(key)));
        }
    }
}

static struct state_hash rehash(const struct state_snapshot *snapshot)
{
    struct state_hash hash = {0};
    struct state_cursor c;
    for (bool on = state_seek_snapshot(&c, snapshot, bytes_of_string("")); on;
         on = state_next(&c)) {
        hash = state_hash_add_pair(hash, c.key, c.value);
    }
    return hash;
}

static void sparse_slabs_are_released(void **ctx)
{
    (void)ctx;
    struct state *s = state_new();
    for (size_t round = 1; round <= 4; round++) {
        fragment(s, 700 * round);
        assert_true(s->lifetime.pool.unused_bytes > 30 << 20);
        struct state_hash before = state_hash(s);
        struct state_snapshot *snapshot = round % 2 == 0 ? state_snapshot_take(s) : NULL;
        while (state_defragment(s)) {
            state_check(s);
        }
        if (snapshot != NULL) {
            assert_true(state_hash_equal(rehash(snapshot), before));
            state_snapshot_release(s, snapshot);
        }
        state_reclaim(s, SIZE_MAX);
        assert_false(state_defragment(s));
        state_check(s);
        assert_true(state_hash_equal(state_hash(s), before));
        assert_in_range(s->lifetime.pool.unused_bytes, 0, 4 << 20);
    }
    state_free(s);
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(sparse_slabs_are_released)};
    return cmocka_run_group_tests(tests, NULL, NULL);
}
