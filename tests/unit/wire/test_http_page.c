/* Which requests are those of other web pages. */
#include "check.h"

#include "wire/http_origin.h"

static struct bytes text(const char *value)
{
    return value != NULL ? bytes_of(value, strlen(value)) : (struct bytes){0};
}

static bool is_foreign(const char *fetch_site, const char *origin)
{
    return http_is_cross_origin(&(struct http_origin_headers){
        .fetch_site = text(fetch_site), .origin = text(origin), .host = text("127.0.0.1:7129")});
}

static void whoever_is_no_browser_is_let_in(void **state)
{
    (void)state;
    assert_false(is_foreign(NULL, NULL));
}

static void a_page_of_another_host_or_port_is_foreign(void **state)
{
    (void)state;
    assert_false(is_foreign(NULL, "http://127.0.0.1:7129"));
    assert_true(is_foreign(NULL, "http://127.0.0.1:8000"));
    assert_true(is_foreign(NULL, "http://evil.example"));
    assert_true(is_foreign(NULL, "http://127.0.0.1:71290"));
    assert_true(is_foreign(NULL, "null"));
    assert_true(is_foreign(NULL, ""));
    assert_true(is_foreign(NULL, "://"));
}

static void an_origin_without_a_host_to_compare_with_is_foreign(void **state)
{
    (void)state;
    assert_true(http_is_cross_origin(&(struct http_origin_headers){.origin = text("http://a")}));
}

static void what_the_browser_says_of_the_site_counts_more(void **state)
{
    (void)state;
    assert_true(is_foreign("cross-site", NULL)); /* an image in somebody's page */
    assert_true(is_foreign("same-site", NULL));  /* another port of this machine */
    assert_true(is_foreign("", NULL));
    assert_true(is_foreign("cross-site", "http://127.0.0.1:7129"));
    assert_false(is_foreign("none", NULL)); /* typed by hand */
    assert_false(is_foreign("same-origin", NULL));
    assert_false(is_foreign("same-origin", "https://behind.a.proxy"));
}

static void a_host_is_an_address_or_one_of_the_names_of_this_node(void **state)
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
    assert_true(http_host_is_known((struct bytes){0}, "")); /* no browser */
    for (size_t i = 0; i < sizeof unknown / sizeof *unknown; i++) {
        assert_false(http_host_is_known(text(unknown[i]), names));
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(whoever_is_no_browser_is_let_in),
        cmocka_unit_test(a_page_of_another_host_or_port_is_foreign),
        cmocka_unit_test(an_origin_without_a_host_to_compare_with_is_foreign),
        cmocka_unit_test(what_the_browser_says_of_the_site_counts_more),
        cmocka_unit_test(a_host_is_an_address_or_one_of_the_names_of_this_node),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
