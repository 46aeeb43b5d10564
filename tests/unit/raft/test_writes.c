/* Tests the queue of pending log writes. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>

#include "raft/writes.h"

static void writes_complete_in_sequence(void **state)
{
    (void)state;
    struct writes w;
    writes_init(&w);
    assert_null(writes_oldest(&w));
    for (uint64_t i = 1; i <= 100; i++) {
        assert_int_equal(writes_push(&w, (struct write){.hi = i + 1}), i);
    }
    for (uint64_t i = 1; i <= 50; i++) {
        assert_int_equal(writes_pop(&w).seq, i);
    }
    for (uint64_t i = 101; i <= 300; i++) {
        assert_int_equal(writes_push(&w, (struct write){.hi = i + 1}), i);
    }
    for (uint64_t i = 51; i <= 300; i++) {
        assert_int_equal(writes_oldest(&w)->seq, i);
        assert_int_equal(writes_pop(&w).hi, i + 1);
    }
    assert_int_equal(w.count, 0);
    writes_close(&w);
}

static void truncation_clamps_pending_writes(void **state)
{
    (void)state;
    struct writes w;
    writes_init(&w);
    (void)writes_push(&w, (struct write){.last = {.index = 3, .term = 1}, .hi = 4});
    (void)writes_push(&w, (struct write){0}); /* term and vote only */
    (void)writes_push(&w, (struct write){.last = {.index = 9, .term = 1}, .hi = 10});
    writes_truncate(&w, 3);
    struct write first = writes_pop(&w);
    assert_int_equal(first.hi, 3);
    assert_int_equal(first.last.index, 3); /* The reported position is not clamped. */
    assert_int_equal(writes_pop(&w).hi, 0);
    assert_int_equal(writes_pop(&w).hi, 3);
    writes_close(&w);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(writes_complete_in_sequence),
        cmocka_unit_test(truncation_clamps_pending_writes),
    };
    return cmocka_run_group_tests_name("raft/writes", tests, NULL, NULL);
}
