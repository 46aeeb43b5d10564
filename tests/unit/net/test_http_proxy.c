/* Tests for proxy selection from settings and the standard environment variables. */
#include "check.h"

#include "net/http/proxy.h"

static const char *find(const struct http_proxy_settings *settings, const char *text)
{
    struct url url;
    assert_int_equal(url_parse(text, &url, NULL), ERR_OK);
    return http_proxy_select(settings, &url);
}

static const char *const variables[] = {"http_proxy",  "HTTP_PROXY", "https_proxy",
                                        "HTTPS_PROXY", "all_proxy",  "ALL_PROXY",
                                        "no_proxy",    "NO_PROXY",   "REQUEST_METHOD"};

static int clear(void **state)
{
    (void)state;
    for (size_t i = 0; i < sizeof variables / sizeof *variables; i++) {
        unsetenv(variables[i]);
    }
    return 0;
}

static void environment_selects_proxy(void **state)
{
    (void)state;
    const struct http_proxy_settings none = {0};
    assert_string_equal(find(&none, "http://a.example/"), "");
    setenv("HTTP_PROXY", "http://upper:1", 1);
    assert_string_equal(find(&none, "http://a.example/"), "http://upper:1");
    assert_string_equal(find(&none, "https://a.example/"), "");
    setenv("REQUEST_METHOD", "GET", 1); /* Under CGI, a client can set HTTP_PROXY. */
    assert_string_equal(find(&none, "http://a.example/"), "");
    setenv("http_proxy", "lower:2/", 1);
    assert_string_equal(find(&none, "http://a.example/"), "lower:2/");
    setenv("all_proxy", "http://[::1]", 1);
    assert_string_equal(find(&none, "https://a.example/"), "http://[::1]");
    setenv("HTTPS_PROXY", "HTTP://u%3a:p%40@secure:3/", 1);
    assert_string_equal(find(&none, "https://a.example/"), "HTTP://u%3a:p%40@secure:3/");
    setenv("no_proxy", "a.example", 1);
    assert_string_equal(find(&none, "https://a.example/"), "");
}

static void setting_overrides_environment(void **state)
{
    (void)state;
    setenv("http_proxy", "environment:1", 1);
    setenv("no_proxy", "*", 1);
    const struct http_proxy_settings settings = {.http = "set:2", .no_proxy = "b"};
    assert_string_equal(find(&settings, "http://a/"), "set:2");
    assert_string_equal(find(&settings, "http://b/"), "");
}

int main(void)
{
#define TEST(name) cmocka_unit_test_setup(name, clear)
    const struct CMUnitTest tests[] = {
        TEST(environment_selects_proxy),
        TEST(setting_overrides_environment),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
