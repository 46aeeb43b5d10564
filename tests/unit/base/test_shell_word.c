#include "base/shell_word.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>

#include <cmocka.h>

static const char *const words[] = {"build/moonkeeper",
                                    "my projects/moonkeeper",
                                    "",
                                    "it's < \"all\" & more # 1",
                                    "$HOME",
                                    "`id`",
                                    "a\\b",
                                    "two\nlines",
                                    "*",
                                    "~",
                                    "!x",
                                    "\xc3\xa9"};

static void quoted_word_round_trips_through_shell(void **state)
{
    (void)state;
    for (size_t i = 0; i < sizeof words / sizeof words[0]; i++) {
        struct buffer command = {0};
        buffer_add_format(&command, "printf '%%s|' ");
        shell_word_add(&command, words[i]);
        FILE *shell = popen(buffer_text(&command), "r"); /* NOLINT(cert-env33-c) */
        assert_non_null(shell);
        char output[64] = "", expected[64];
        output[fread(output, 1, sizeof output - 1, shell)] = 0;
        assert_int_equal(pclose(shell), 0);
        snprintf(expected, sizeof expected, "%s|", words[i]);
        assert_string_equal(output, expected);
        buffer_close(&command);
    }
}

static void plain_word_is_not_quoted(void **state)
{
    (void)state;
    struct buffer word = {0};
    shell_word_add(&word, words[0]);
    assert_string_equal(buffer_text(&word), words[0]);
    buffer_close(&word);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(quoted_word_round_trips_through_shell),
        cmocka_unit_test(plain_word_is_not_quoted),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
