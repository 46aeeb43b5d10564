/* Tests the parsing and formatting of log lines. */
#include "check.h"

#include "cli/dev/log_line.h"

static void duplicate_keys_do_not_replace_the_message(void **state)
{
    (void)state;
    struct log_line *line =
        log_line_parse("{\"msg\":\"hi\",\"a\":\"b c\",\"a\":[1],\"d\":\"e\",\"msg\":2}\n");
    assert_non_null(line);
    char text[100];
    FILE *out = fmemopen(text, sizeof text, "w");
    log_line_print(line, "n1", NULL, NULL, out);
    fclose(out);
    assert_string_equal(text, " n1 hi a=\"b c\" a=[1] d=e\n");
    log_line_free(line);
}

static void other_text_is_rejected(void **state)
{
    (void)state;
    static const char *const texts[] = {"", "hi", "[1]", "{}", "{\"msg\":1}", "{\"msg\":\"a\"} b"};
    for (size_t i = 0; i < sizeof texts / sizeof *texts; i++) {
        assert_null(log_line_parse(texts[i]));
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(duplicate_keys_do_not_replace_the_message),
        cmocka_unit_test(other_text_is_rejected),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
