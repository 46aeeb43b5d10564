/* Tests for conversion between JSON and MessagePack. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#include <cmocka.h>
#include <jansson.h>

#include "base/rng.h"
#include "lua/json.h"
#include "wire/writer.h"

static void assert_round_trip(const char *in, const char *expected)
{
    struct buffer packed = {0};
    struct buffer text = {0};
    struct errmsg errmsg = {.text = ""};
    if (json_to_msgpack(bytes_of_string(in), &packed, &errmsg) != ERR_OK ||
        json_from_msgpack(buffer_bytes(&packed), NULL, &text, &errmsg) != ERR_OK) {
        fail_msg("%s: %s", in, errmsg.text);
    }
    assert_string_equal(buffer_text(&text), expected);
    buffer_close(&packed);
    buffer_close(&text);
}

static void assert_rejected(struct bytes in, enum err error, const char *words)
{
    struct buffer packed = {0};
    struct errmsg errmsg = {.text = ""};
    buffer_add_u8(&packed, 'x');
    assert_int_equal(json_to_msgpack(in, &packed, &errmsg), error);
    assert_int_equal(packed.size, 1);
    if (strstr(errmsg.text, words) == NULL) {
        fail_msg("\"%s\" does not contain \"%s\"", errmsg.text, words);
    }
    buffer_close(&packed);
}

static void values_round_trip(void **ctx)
{
    (void)ctx;
    static const char *const same[] = {
        "null",
        "true",
        "false",
        "0",
        "-1",
        "1.0",
        "0.1",
        "-2.5e-10",
        "1.5e+300",
        "9223372036854775807",
        "[]",
        "{}",
        "[[],{}]",
        "[null,1]",
        "-9223372036854775808",
        "\"\"",
        "\"æ\"",
        "\"\\u0000\"",
        "\"\\n\\\"\\\\\"",
        "{\"b\":1,\"a\":{\"c\":[]}}",
        "1e+20",
    };
    for (size_t i = 0; i < sizeof same / sizeof *same; i++) {
        assert_round_trip(same[i], same[i]);
    }
    assert_round_trip(" [ 1 , 2.50, \"\\u00e6\" ] ", "[1,2.5,\"æ\"]");
    assert_round_trip("1e2", "100.0");
    assert_round_trip("-0.0", "-0.0");
    assert_round_trip("3.141592653589793", "3.141592653589793");
}

static void large_integers_become_floats(void **ctx)
{
    (void)ctx;
    assert_round_trip("[9223372036854775808,9223372036854775807]",
                      "[9.223372036854776e+18,9223372036854775807]");
    assert_round_trip("[-9223372036854775809,-9223372036854775808]",
                      "[-9.223372036854776e+18,-9223372036854775808]");
    assert_round_trip("[100000000000000000000,0.500000000000000000000,\"100000000000000000000\"]",
                      "[1e+20,0.5,\"100000000000000000000\"]");
}

static void unpaired_surrogates_are_replaced(void **ctx)
{
    (void)ctx;
    assert_round_trip("{\"\\ud83d\":\"\\uDE00x\"}", "{\"\ufffd\":\"\ufffdx\"}");
    assert_round_trip("\"\\ud83d\\ud83d\\ude00\\\\ud83d\"", "\"\ufffd\U0001f600\\\\ud83d\"");
    assert_rejected(bytes_of_string("\"\\ud83"), ERR_INVALID, "line 1");
    assert_rejected(bytes_of_string("\"\\ud83d\\"), ERR_INVALID, "line 1");
}

static void errors_report_position(void **ctx)
{
    (void)ctx;
    assert_rejected(bytes_of_string("[1,\n  2,\n  oops]"), ERR_INVALID, "line 3, column ");
    assert_rejected(bytes_of_string(""), ERR_INVALID, "line 1");
    assert_rejected(bytes_of_string("[1] 2"), ERR_INVALID, "end of file expected");
    assert_rejected(bytes_of_string("{\"a\":1,\"a\":2}"), ERR_INVALID, "duplicate");
    assert_rejected(bytes_of_string("1e999"), ERR_INVALID, "overflow");
    assert_rejected(bytes_of_string("NaN"), ERR_INVALID, "line 1");
    assert_rejected(bytes_of_string("\"\xff\""), ERR_INVALID, "not valid UTF-8");
    assert_rejected(bytes_of_string("[[[[[[[[[[[[[[[[[[[[[[[[[\"x\"]]]]]]]]]]]]]]]]]]]]]]]]]"),
                    ERR_INVALID, "line 1, column 25: nested deeper than 24");
}

static void excessive_input_is_rejected_before_allocation(void **ctx)
{
    (void)ctx;
    size_t size = 1024 * 1024;
    char *text = malloc(size);
    memset(text, '[', size);
    assert_rejected(bytes_of(text, size), ERR_INVALID, "nested");
    for (size_t i = 0; i < size; i += 2) {
        text[i] = i == 0 ? '[' : ',';
        text[i + 1] = ' ';
    }
    for (size_t i = 1; i + 3 < size; i += 3) {
        memcpy(text + i, "[],", 3);
    }
    assert_rejected(bytes_of(text, size), ERR_TOO_LARGE, "262144 objects and arrays");
    free(text);
    struct bytes huge = {.data = (const uint8_t *)"", .size = (size_t)JSON_BYTES_MAX + 1};
    assert_rejected(huge, ERR_TOO_LARGE, "limit");
}

static void unrepresentable_values_are_rejected(void **ctx)
{
    (void)ctx;
    struct buffer value = {0};
    struct buffer text = {0};
    struct errmsg errmsg;
    write_f64(&value, __builtin_nan(""));
    assert_int_equal(json_from_msgpack(buffer_bytes(&value), NULL, &text, &errmsg), ERR_INVALID);
    buffer_clear(&value);
    write_bin(&value, bytes_of("\xff", 1));
    assert_int_equal(json_from_msgpack(buffer_bytes(&value), NULL, &text, &errmsg), ERR_INVALID);
    buffer_clear(&value);
    write_map(&value, 1);
    write_u64(&value, 1);
    write_nil(&value);
    assert_int_equal(json_from_msgpack(buffer_bytes(&value), NULL, &text, &errmsg), ERR_INVALID);
    assert_non_null(strstr(errmsg.text, "non-string keys"));
    value.size--;
    assert_int_equal(json_from_msgpack(buffer_bytes(&value), NULL, &text, &errmsg), ERR_INVALID);
    assert_int_equal(text.size, 0);
    buffer_close(&value);
    buffer_close(&text);
}

static void pretty_output_is_indented(void **ctx)
{
    (void)ctx;
    struct buffer packed = {0};
    struct buffer text = {0};
    struct json_style style = {.indent = 2};
    assert_int_equal(json_to_msgpack(bytes_of_string("{\"a\":[1,{}],\"b\":[]}"), &packed, NULL),
                     ERR_OK);
    assert_int_equal(json_from_msgpack(buffer_bytes(&packed), &style, &text, NULL), ERR_OK);
    assert_string_equal(buffer_text(&text), "{\n  \"a\": [\n    1,\n    {}\n  ],\n  \"b\": []\n}");
    buffer_close(&packed);
    buffer_close(&text);
}

static void display_mode_shows_unrepresentable_values(void **ctx)
{
    (void)ctx;
    const struct json_style style = {.lenient = true};
    struct buffer value = {0}, text = {0};
    write_array(&value, 6);
    write_f64(&value, __builtin_nan(""));
    write_bin(&value, bytes_of("\xff\x00\x01\x02", 4));
    write_bin(&value, bytes_of_string("text"));
    write_str(&value, bytes_of("a\xffz\x1b", 4));
    write_map(&value, 2);
    write_u64(&value, 1);
    write_bool(&value, true);
    write_bin(&value, bytes_of("\xfe", 1));
    write_nil(&value);
    buffer_add(&value, "\xd4\x05\x00", 3); /* an extension */
    assert_int_equal(json_from_msgpack(buffer_bytes(&value), &style, &text, NULL), ERR_OK);
    assert_string_equal(buffer_text(&text), "[null,{\"base64\":\"/wABAg==\"},\"text\","
                                            "\"a\\ufffdz\\u001b\","
                                            "{\"1\":true,\"\\ufffd\":null},null]");
    value.size--;
    buffer_clear(&text);
    assert_int_equal(json_from_msgpack(buffer_bytes(&value), &style, &text, NULL), ERR_INVALID);
    buffer_close(&value);
    buffer_close(&text);
}

/* Jansson's errors for unpaired surrogates, large integers and keys with a zero byte are deliberate
 * differences, so the tokens below cannot form them. */
static void parser_agrees_with_jansson(void **ctx)
{
    (void)ctx;
    static const char *const tokens[] = {"[",        "]",
                                         "{",        "}",
                                         ",",        ":",
                                         "\"",       "\"a\"",
                                         "\"b\":",   "\"a\":",
                                         "{\"a\":",  "[1,",
                                         "]}",       "0",
                                         "12",       "-",
                                         ".",        "e",
                                         "E+",       "1.5",
                                         "true",     "false",
                                         "null",     " ",
                                         "\n",       "\\",
                                         "\\n",      "\\u20Ac",
                                         "\\u1",     "x\\ud83d\\ude00",
                                         "\xc3\xa6", "\xc3",
                                         "\x01",     "1,1,1,1,1,1,1,1,1,1,1,1,1,1,1,1"};
    struct rng rng;
    rng_seed(&rng, 1);
    struct buffer text = {0}, packed = {0}, again = {0};
    unsigned accepted = 0;
    for (int i = 0; i < 300000; i++) {
        buffer_clear(&text);
        buffer_clear(&packed);
        buffer_clear(&again);
        for (uint64_t left = rng_range(&rng, 1, 8); left > 0; left--) {
            buffer_add_bytes(
                &text, bytes_of_string(tokens[rng_range(&rng, 0, sizeof tokens / sizeof *tokens)]));
        }
        json_t *expected =
            json_loads(buffer_text(&text), JSON_DECODE_ANY | JSON_REJECT_DUPLICATES, NULL);
        enum err err = json_to_msgpack(buffer_bytes(&text), &packed, NULL);
        if ((err == ERR_OK) != (expected != NULL)) {
            fail_msg("the parsers disagree on %s", buffer_text(&text));
        }
        if (expected != NULL) {
            assert_int_equal(json_from_msgpack(buffer_bytes(&packed), NULL, &again, NULL), ERR_OK);
            json_t *actual = json_loads(buffer_text(&again), JSON_DECODE_ANY, NULL);
            assert_true(json_equal(expected, actual));
            json_decref(actual);
            json_decref(expected);
            accepted++;
        }
    }
    assert_true(accepted > 5000);
    buffer_close(&text);
    buffer_close(&packed);
    buffer_close(&again);
}

static void steps_are_bounded_and_do_not_split_characters(void **ctx)
{
    (void)ctx;
    struct buffer text = {0}, packed = {0}, out = {0};
    buffer_add_format(&text, "{\"long\":\"x");
    for (int i = 0; i < 50000; i++) {
        buffer_add_format(&text, "\U0001f600");
    }
    buffer_add_format(&text, "\",\"list\":[");
    for (int i = 0; i < 70000; i++) {
        buffer_add_format(&text, "%d,", i);
    }
    buffer_add_format(&text, "{}]}");
    assert_int_equal(json_to_msgpack(buffer_bytes(&text), &packed, NULL), ERR_OK);
    struct json_writer w = {.reader = reader_of(buffer_bytes(&packed))};
    for (bool is_done = false; !is_done;) {
        size_t before = out.size;
        assert_int_equal(json_writer_step(&w, 1000, &out, &is_done, NULL), ERR_OK);
        assert_in_range(out.size - before, 1, 20000);
    }
    assert_true(bytes_equal(buffer_bytes(&out), buffer_bytes(&text)));
    buffer_close(&text);
    buffer_close(&packed);
    buffer_close(&out);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(values_round_trip),
        cmocka_unit_test(large_integers_become_floats),
        cmocka_unit_test(unpaired_surrogates_are_replaced),
        cmocka_unit_test(errors_report_position),
        cmocka_unit_test(excessive_input_is_rejected_before_allocation),
        cmocka_unit_test(unrepresentable_values_are_rejected),
        cmocka_unit_test(display_mode_shows_unrepresentable_values),
        cmocka_unit_test(pretty_output_is_indented),
        cmocka_unit_test(parser_agrees_with_jansson),
        cmocka_unit_test(steps_are_bounded_and_do_not_split_characters),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
