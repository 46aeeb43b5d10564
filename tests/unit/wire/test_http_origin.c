/* Tests for cross-origin request detection and Host header validation. */
#include "check.h"

#include "wire/http_origin.h"

static struct bytes text(const char *value)
{
    return value != NULL ? bytes_of(value, strlen(value)) : (struct bytes){0};
}

static bool is_cross_origin(const char *fetch_site, const char *origin)
{
    return http_is_cross_origin(&(struct http_origin_headers){
        .fetch_site = text(fetch_site), .origin = text(origin), .host = text("127.0.0.1:7129")});
}

static void non_browser_client_is_allowed(void **state)
{
    (void)state;
    assert_false(is_cross_origin(NULL, NULL));
}

static void different_host_or_port_is_cross_origin(void **state)
{
    (void)state;
    assert_false(is_cross_origin(NULL, "http://127.0.0.1:7129"));
    assert_true(is_cross_origin(NULL, "http://127.0.0.1:8000"));
    assert_true(is_cross_origin(NULL, "http://evil.example"));
    assert_true(is_cross_origin(NULL, "http://127.0.0.1:71290"));
    assert_true(is_cross_origin(NULL, "null"));
    assert_true(is_cross_origin(NULL, ""));
    assert_true(is_cross_origin(NULL, "://"));
}

static void origin_without_host_header_is_cross_origin(void **state)
{
    (void)state;
    assert_true(http_is_cross_origin(&(struct http_origin_headers){.origin = text("http://a")}));
}

static void sec_fetch_site_takes_precedence(void **state)
{
    (void)state;
    assert_true(is_cross_origin("cross-site", NULL)); /* An image embedded in another site. */
    assert_true(is_cross_origin("same-site", NULL));  /* Another port on the same host. */
    assert_true(is_cross_origin("", NULL));
    assert_true(is_cross_origin("cross-site", "http://127.0.0.1:7129"));
    assert_false(is_cross_origin("none", NULL)); /* A URL entered by the user. */
    assert_false(is_cross_origin("same-origin", NULL));
    assert_false(is_cross_origin("same-origin", "https://behind.a.proxy"));
}

static void host_must_be_ip_address_or_known_name(void **state)
{
    (void)state;
    static const char names[] = "web1 moon.example.com";
    static const char *const known[] = {"127.0.0.1",
                                        "127.0.0.1:7119",
                                        "192.0.2.7:80",
                                        "[::1]:7119",
                                        "[2001:db8::1]",
                                        "localhost:7119",
                                        "LocalHost.",
                                        "web1",
                                        "WEB1:7119",
                                        "moon.example.com:80",
                                        "",
                                        "moon.example.com.:1"};
    static const char *const unknown[] = {"evil.example",
                                          "evil.example:7119",
                                          "localhost.evil.example",
                                          "127.0.0.1.evil.example",
                                          "web",
                                          "web1.evil.example",
                                          "moon.example.com web1",
                                          "[evil]",
                                          "0x7f.1",
                                          "web1 "};
    for (size_t i = 0; i < sizeof known / sizeof *known; i++) {
        assert_true(http_host_is_known(text(known[i]), names));
    }
    assert_true(http_host_is_known((struct bytes){0}, "")); /* Not a browser. */
    for (size_t i = 0; i < sizeof unknown / sizeof *unknown; i++) {
        assert_false(http_host_is_known(text(unknown[i]), names));
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(non_browser_client_is_allowed),
        cmocka_unit_test(different_host_or_port_is_cross_origin),
        cmocka_unit_test(origin_without_host_header_is_cross_origin),
        cmocka_unit_test(sec_fetch_site_takes_precedence),
        cmocka_unit_test(host_must_be_ip_address_or_known_name),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
