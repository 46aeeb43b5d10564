/* Tests for the masking of referenced values. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#include "script/core/secrets.h"

static void expect_masked(const struct secrets *set, const char *text, const char *expected)
{
    struct buffer out = {0};
    secrets_mask(set, bytes_of_string(text), &out);
    assert_string_equal(buffer_text(&out), expected);
    buffer_close(&out);
}

static void expect(const char *value, const char *text, const char *expected)
{
    struct secrets *set = NULL;
    secrets_add(&set, bytes_of_string(value), "x");
    expect_masked(set, text, expected);
    secrets_free(set);
}

static void only_a_short_value_must_be_a_whole_word(void **state)
{
    (void)state;
    expect("sesame", "-psesame SESAME1", "-p<x> <x>1");
    expect("eth0", "eth0 veth0 eth01 'eth0' eth0", "<x> veth0 eth01 '<x>' <x>");
    expect(" \n", "a \n", "a \n");
}

static void a_quoted_value_is_masked(void **state)
{
    (void)state;
    expect("\"a\\b<%41", "(\\\"a\\\\b\\u003c%41)", "(<x>)");
    expect("@pass/%", "u:%40pass%2F%25@host", "u:<x>@host");
    expect("it's me", "'it''s me' 'it'\\''s me'", "'<x>' '<x>'");
    expect("a\\\\b%25c", "(a\\\\b%25c)", "(<x>)");
    expect("a\r\nb", "(a\\r\\nb) %4", "(<x>) %4");
}

static void each_line_of_a_value_is_masked(void **state)
{
    (void)state;
    expect("{\n  first line\r\n  second\n}", "1: first line, 2: second }", "1: <x>, 2: <x> }");
}

static void a_part_is_masked_only_next_to_a_cut(void **state)
{
    (void)state;
    expect("swordfish42", "fish42 and swordf", "<x> and <x>");
    expect("swordfish42", "a ...fish42, swordf... ...ordfish...", "a ...<x>, <x>... ...<x>...");
    expect("swordfish42", "ish42 fish42 swordf sword", "ish42 fish42 swordf sword");
    expect("sword.fish42", "a ....fish42", "a ....<x>");
    expect("sesame...open", "(sesame...open)", "(<x>)");
}

static void the_longest_value_wins_and_keeps_its_label(void **state)
{
    (void)state;
    struct secrets *set = NULL, *copy = NULL;
    secrets_add(&set, bytes_of_string("sesame"), NULL);
    secrets_add(&set, bytes_of_string("sesame seed"), "x");
    secrets_add(&set, bytes_of_string("sesame seed"), NULL);
    secrets_add_all(&copy, set);
    secrets_free(set);
    expect_masked(copy, "(sesame seed, sesame)", "(<x>, <secret>)");
    secrets_free(copy);
}

static void only_a_whole_value_occurs_in_a_text(void **state)
{
    (void)state;
    struct secrets *set = NULL;
    secrets_add(&set, bytes_of_string("sesame"), NULL);
    secrets_add(&set, bytes_of_string("sesame seed"), NULL);
    secrets_add(&set, bytes_of_string("postgres://db/orders"), NULL);
    assert_false(secrets_occur_in(set, bytes_of_string("orders in postgres... or postgres")));
    assert_true(secrets_occur_in(set, bytes_of_string("-postgres:%2F%2Fdb%2Forders")));
    assert_true(secrets_occur_in(set, bytes_of_string("sesame se")));
    secrets_free(set);
}

static void a_long_value_occurs_wherever_a_chunk_ends(void **state)
{
    (void)state;
    uint8_t value[6000];
    for (size_t i = 0; i < sizeof value; i++) {
        value[i] = i == 0 ? 'x' : (uint8_t)('0' + i % 10);
    }
    struct secrets *set = NULL;
    secrets_add(&set, bytes_of(value, sizeof value), NULL);
    static const size_t chunk_sizes[] = {5, 4095, 4096, 4097, 5999};
    for (size_t i = 0; i < sizeof chunk_sizes / sizeof *chunk_sizes; i++) {
        const struct bytes chunk = bytes_of(value, chunk_sizes[i]);
        assert_true(secrets_occur_in(set, chunk) || secrets_measure_complete(set, chunk) == 0);
    }
    secrets_free(set);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(only_a_short_value_must_be_a_whole_word),
        cmocka_unit_test(a_quoted_value_is_masked),
        cmocka_unit_test(each_line_of_a_value_is_masked),
        cmocka_unit_test(a_part_is_masked_only_next_to_a_cut),
        cmocka_unit_test(the_longest_value_wins_and_keeps_its_label),
        cmocka_unit_test(only_a_whole_value_occurs_in_a_text),
        cmocka_unit_test(a_long_value_occurs_wherever_a_chunk_ends),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
