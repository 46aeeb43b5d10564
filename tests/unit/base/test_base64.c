/* Tests for Base64 encoding and decoding. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#include <cmocka.h>

#include "base/base64.h"

static void rfc_vectors_round_trip(void **state)
{
    (void)state;
    static const struct {
        const char *plain, *coded;
    } pairs[] = {/* RFC 4648 §10 */
                 {"", ""},
                 {"f", "Zg=="},
                 {"fo", "Zm8="},
                 {"foo", "Zm9v"},
                 {"foob", "Zm9vYg=="},
                 {"fooba", "Zm9vYmE="},
                 {"foobar", "Zm9vYmFy"},
                 {"\xfb\xff\xbf", "+/+/"}};
    for (size_t i = 0; i < sizeof pairs / sizeof pairs[0]; i++) {
        struct buffer out = {0};
        base64_add(&out, bytes_of_string(pairs[i].plain));
        assert_string_equal(buffer_text(&out), pairs[i].coded);
        buffer_clear(&out);
        assert_true(base64_read(bytes_of_string(pairs[i].coded), &out));
        assert_string_equal(buffer_text(&out), pairs[i].plain);
        buffer_close(&out);
    }
}

static void invalid_input_produces_no_output(void **state)
{
    (void)state;
    static const char *const none[] = {
        "Z", "Zg", "Zg=", "Zm9vZg", "Z===", "====", "Zg==Zg==", "Zm 9", "Zm9-"};
    for (size_t i = 0; i < sizeof none / sizeof none[0]; i++) {
        struct buffer out = {0};
        buffer_add_format(&out, "kept");
        assert_false(base64_read(bytes_of_string(none[i]), &out));
        assert_string_equal(buffer_text(&out), "kept");
        buffer_close(&out);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(rfc_vectors_round_trip),
        cmocka_unit_test(invalid_input_produces_no_output),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
