/* Tests for URL parsing. An accepted URL must be unambiguous and safe to put in a request line. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#include <cmocka.h>

#include "base/url.h"

static void url_is_split_into_components(void **state)
{
    (void)state;
    struct url u;
    char text[URL_TEXT_MAX];
    assert_int_equal(url_parse("HTTP://Hook.Example:8080/a/b?c=d#e", &u, NULL), ERR_OK);
    assert_false(u.tls);
    assert_string_equal(u.host, "hook.example");
    assert_int_equal(u.port, 8080);
    assert_string_equal(u.target, "/a/b?c=d");
    assert_string_equal(url_text(&u, text), "http://hook.example:8080/a/b?c=d");
    assert_string_equal(url_host_text(&u, text), "hook.example:8080");
}

static void omitted_components_use_defaults(void **state)
{
    (void)state;
    static const struct {
        const char *given, *same;
    } cases[] = {
        {"http://a", "http://a/"},
        {"https://a?b", "https://a/?b"},
        {"https://a:443/", "https://a/"},
        {"http://a:443/", "http://a:443/"},
        {"http://[::1]:80/x", "http://[::1]/x"},
        {"https://[FE80::1]:1", "https://[fe80::1]:1/"},
        {"http://192.0.2.1#x", "http://192.0.2.1/"},
    };
    for (size_t i = 0; i < sizeof cases / sizeof cases[0]; i++) {
        struct url u;
        char text[URL_TEXT_MAX];
        assert_int_equal(url_parse(cases[i].given, &u, NULL), ERR_OK);
        assert_string_equal(url_text(&u, text), cases[i].same);
    }
}

static void invalid_url_is_rejected_with_reason(void **state)
{
    (void)state;
    static const struct {
        const char *text, *errmsg;
    } cases[] = {
        {"", "must start with http://"},
        {"ftp://a/", "must start with http://"},
        {"http:/a", "must start with http://"},
        {"httpx://a", "must start with http://"},
        {"http://", "expected host"},
        {"http:///x", "expected host"},
        {"http://a:/", "expected host"},
        {"http://a:0/", "expected host"},
        {"http://a:65536/", "expected host"},
        {"http://a:1x/", "expected host"},
        {"http://a b/", "expected host"},
        {"http://[::1/", "expected host"},
        {"http://[::1]x/", "expected host"},
        {"http://me:secret@a/", "authorization"},
        {"http://a/b c", "percent-encoded"},
        {"http://a/b\r\nX: y", "percent-encoded"},
        {"http://a/\xc3\xa4", "percent-encoded"},
    };
    for (size_t i = 0; i < sizeof cases / sizeof cases[0]; i++) {
        struct url u;
        struct errmsg errmsg = {""};
        assert_int_equal(url_parse(cases[i].text, &u, &errmsg), ERR_INVALID);
        if (strstr(errmsg.text, cases[i].errmsg) == NULL) {
            fail_msg("%s: expected \"%s\" in \"%s\"", cases[i].text, cases[i].errmsg, errmsg.text);
        }
    }
}

static void oversized_url_is_rejected(void **state)
{
    (void)state;
    static char text[URL_TEXT_MAX * 2];
    struct url u;
    strcpy(text, "http://a/");
    memset(text + 9, 'x', URL_TARGET_MAX);
    assert_int_equal(url_parse(text, &u, NULL), ERR_INVALID);
    text[9 + URL_TARGET_MAX - 1] = 0;
    assert_int_equal(url_parse(text, &u, NULL), ERR_OK);
    assert_int_equal(strlen(u.target), URL_TARGET_MAX);
    memset(text + 7, 'h', 300);
    text[307] = 0;
    assert_int_equal(url_parse(text, &u, NULL), ERR_INVALID);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(url_is_split_into_components),
        cmocka_unit_test(omitted_components_use_defaults),
        cmocka_unit_test(invalid_url_is_rejected_with_reason),
        cmocka_unit_test(oversized_url_is_rejected),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
