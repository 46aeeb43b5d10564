/* Tests the search for a log index in the key history. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#include "node/kv/kv_history.h"

enum { ENTRIES = 1000, LAST_INDEX = 2 * ENTRIES, LARGE_BYTES = 100 << 10 };

/* Only even indexes have changes. An entry has up to seven, so it can span parts and blocks. */
static void record_entries(struct kv_history *h)
{
    static const uint8_t value[LARGE_BYTES];
    for (size_t entry = 1; entry <= ENTRIES; entry++) {
        for (size_t i = 0; i <= entry % 7; i++) {
            const size_t size = entry % 300 == 0 ? LARGE_BYTES : entry * i % 500;
            const struct kv_change change = {.index = 2 * entry,
                                             .key = bytes_of_string(i == 0 ? "first" : "later"),
                                             .after = bytes_of(value, size)};
            kv_history_record(h, &change);
        }
    }
}

static void seek_finds_first_change_at_or_after_each_index(void **state)
{
    (void)state;
    struct kv_history h;
    kv_history_init(&h, UINT64_MAX);
    record_entries(&h);
    struct kv_change change;
    for (raft_index from = 1; from <= LAST_INDEX; from++) {
        struct kv_history_position at = kv_history_seek(&h, from);
        assert_true(kv_history_next(&at, &change));
        assert_int_equal(change.index, from + from % 2);
        assert_true(bytes_equal(change.key, bytes_of_string("first")));
    }
    struct kv_history_position end = kv_history_seek(&h, LAST_INDEX + 1);
    assert_false(kv_history_next(&end, &change));
    kv_history_close(&h);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(seek_finds_first_change_at_or_after_each_index),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
