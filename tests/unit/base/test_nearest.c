#include "base/nearest.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

static const char *const subcommands[] = {"start",    "status",  "members",
                                          "transfer", "propose", "kv"};
enum { SUBCOMMANDS = sizeof subcommands / sizeof subcommands[0] };

static void distance_counts_edits_and_swaps_once(void **state)
{
    (void)state;
    assert_int_equal(nearest_distance("status", "status"), 0);
    assert_int_equal(nearest_distance("status", "STATUS"), 0);
    assert_int_equal(nearest_distance("sttaus", "status"), 1);
    assert_int_equal(nearest_distance("statu", "status"), 1);
    assert_int_equal(nearest_distance("sstatus", "status"), 1);
    assert_int_equal(nearest_distance("", "kv"), 2);
    assert_int_equal(nearest_distance("kitten", "sitting"), 3);
}

static void typo_matches_nearest_name(void **state)
{
    (void)state;
    assert_string_equal(nearest_name("sttaus", subcommands, SUBCOMMANDS), "status");
    assert_string_equal(nearest_name("member", subcommands, SUBCOMMANDS), "members");
    assert_string_equal(nearest_name("vk", subcommands, SUBCOMMANDS), "kv");
    assert_string_equal(nearest_name("trans", subcommands, SUBCOMMANDS), "transfer");
}

static void unrelated_word_has_no_match(void **state)
{
    (void)state;
    assert_null(nearest_name("banana", subcommands, SUBCOMMANDS));
    assert_null(nearest_name("", subcommands, SUBCOMMANDS));
    assert_null(nearest_name("st", subcommands, SUBCOMMANDS)); /* Ambiguous: start or status. */
}

static void long_words_are_truncated(void **state)
{
    (void)state;
    char a[300], b[300];
    for (size_t i = 0; i < sizeof a; i++) {
        a[i] = 'a';
        b[i] = 'b';
    }
    a[sizeof a - 1] = b[sizeof b - 1] = 0;
    assert_int_equal(nearest_distance(a, b), 63);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(distance_counts_edits_and_swaps_once),
        cmocka_unit_test(typo_matches_nearest_name),
        cmocka_unit_test(unrelated_word_has_no_match),
        cmocka_unit_test(long_words_are_truncated),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
