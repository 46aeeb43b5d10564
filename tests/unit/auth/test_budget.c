/* Tests the limits and the accounting of the memory budget. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#include "auth/budget.h"

enum { MIB = 1 << 20, CAPACITY = 96 * MIB, SECOND = 1000000, ALICE = 10, BOB = 11 };

static int set_up(void **state)
{
    *state = budget_new(CAPACITY);
    return 0;
}

static int tear_down(void **state)
{
    budget_free(*state);
    return 0;
}

static void one_user_waits_at_half_and_is_evicted_at_two_thirds(void **state)
{
    struct budget_account *a = budget_account(*state, ALICE);
    struct budget_charge held = {0};
    assert_int_equal(budget_room(a), 64 * MIB);
    budget_charge_set(&held, a, 48 * MIB - 1);
    assert_in_range(budget_room(a), 16 * MIB, 16 * MIB + 1);
    assert_false(budget_requires_eviction(a, 60 * SECOND));

    budget_charge_set(&held, a, 48 * MIB);
    assert_int_equal(budget_room(a), BUDGET_SMALL_BYTES);
    assert_int_equal(budget_headroom(a), 16 * MIB);
    assert_false(budget_requires_eviction(a, SECOND));
    assert_true(budget_requires_eviction(a, 5 * SECOND));

    budget_charge_set(&held, a, 64 * MIB);
    assert_false(budget_requires_eviction(a, 0));
    assert_true(budget_admits(a, BUDGET_SMALL_BYTES));
    budget_charge_set(&held, a, 64 * MIB + 1);
    assert_true(budget_requires_eviction(a, 0));
    assert_false(budget_admits(a, 1));
    assert_int_equal(budget_headroom(a), BUDGET_SMALL_BYTES);
    budget_charge_set(&held, NULL, 0);
}

static void second_user_has_room_and_displaces_the_first(void **state)
{
    struct budget_account *alice = budget_account(*state, ALICE);
    struct budget_account *bob = budget_account(*state, BOB);
    budget_add(alice, 64 * MIB);
    assert_true(budget_room(bob) > 20 * MIB);
    budget_add(bob, MIB);
    assert_true(budget_is_exceeded(alice));
    assert_false(budget_is_spent(bob));
    budget_subtract(alice, 64 * MIB);
    budget_subtract(bob, MIB);
}

static void users_and_administrators_do_not_affect_each_other(void **state)
{
    struct budget_account *user = budget_account(*state, ALICE);
    struct budget_account *admin = budget_account(*state, SHARE_EXEMPT);
    struct budget_charge held = {0};
    budget_charge_set(&held, user, CAPACITY);
    assert_int_equal(budget_room(admin), 128 * MIB);
    budget_charge_set(&held, admin, 96 * MIB);
    assert_int_equal(budget_room(user), 64 * MIB);
    assert_true(budget_requires_eviction(admin, SECOND));
    budget_charge_set(&held, NULL, 0);
}

static void copy_is_charged_until_its_last_reference_is_dropped(void **state)
{
    struct slice first = budget_copy(budget_account(*state, ALICE), bytes_of_string("reply"));
    struct slice second = slice_ref(first);
    slice_close(&first);
    assert_true(bytes_is(slice_bytes(second), "reply"));
    assert_int_equal(budget_used_bytes(*state), 5);
    slice_close(&second);
    assert_int_equal(budget_used_bytes(*state), 0);
}

#define BUDGET_TEST(test) cmocka_unit_test_setup_teardown(test, set_up, tear_down)

static void queue_stops_between_the_soft_and_the_hard_limit(void **state)
{
    (void)state;
    struct budget *b = budget_new(1000);
    struct budget_charge charge = {0};
    struct budget_account *a = budget_account(b, 10);
    budget_charge_set(&charge, a, 590);
    assert_true(budget_is_spent(a) && budget_can_queue(a));
    budget_charge_set(&charge, a, 600);
    assert_false(budget_is_exceeded(a) || budget_can_queue(a));
    budget_charge_set(&charge, NULL, 0);
    budget_free(b);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        BUDGET_TEST(one_user_waits_at_half_and_is_evicted_at_two_thirds),
        BUDGET_TEST(second_user_has_room_and_displaces_the_first),
        BUDGET_TEST(users_and_administrators_do_not_affect_each_other),
        BUDGET_TEST(copy_is_charged_until_its_last_reference_is_dropped),
        cmocka_unit_test(queue_stops_between_the_soft_and_the_hard_limit),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
