/* Per-user shares of a resource. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#include "auth/share.h"

enum { CAPACITY = 64, FIRST_USER = 100 };

static void each_user_leaves_room_for_the_next_and_a_reserve_remains(void **ctx)
{
    (void)ctx;
    static const size_t expected[] = {32, 16, 6, 2};
    struct share_pool pool = {.capacity = CAPACITY};
    struct share_claim claims[CAPACITY] = {0};
    size_t count = 0;
    for (size_t user = 0; user < 4; user++) {
        size_t before = count;
        while (share_acquire(&pool, FIRST_USER + user, 1, &claims[count])) {
            count++;
        }
        assert_int_equal(count - before, expected[user]);
    }
    assert_true(share_acquire(&pool, SHARE_EXEMPT, 1, &claims[count]));
    for (size_t i = 0; i < CAPACITY; i++) {
        share_release(&claims[i]);
    }
    assert_int_equal(pool.used, 0);
    assert_null(pool.shares);
}

static void only_ordinary_users_and_unauthenticated_clients_are_limited(void **ctx)
{
    (void)ctx;
    const struct user admin = {.name = bytes_of_string("a"), .permissions = user_owner.permissions};
    const struct user b = {.name = bytes_of_string("b"), .permissions = user_anonymous.permissions};
    const struct user c = {.name = bytes_of_string("c"), .permissions = user_anonymous.permissions};
    assert_int_equal(share_id_of(NULL), SHARE_EXEMPT);
    assert_int_equal(share_id_of(&admin), SHARE_EXEMPT);
    assert_int_equal(share_id_of(&user_anonymous), SHARE_EXEMPT);
    assert_int_equal(share_id_of(&user_unauthenticated), SHARE_UNAUTHENTICATED);
    assert_true(share_id_of(&b) > SHARE_UNAUTHENTICATED);
    assert_int_not_equal(share_id_of(&b), share_id_of(&c));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(each_user_leaves_room_for_the_next_and_a_reserve_remains),
        cmocka_unit_test(only_ordinary_users_and_unauthenticated_clients_are_limited),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
