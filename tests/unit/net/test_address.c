/* Tests for address parsing, listening and name resolution. */
#include "check.h"

#include <sched.h>

#include "net/resolver.h"

static void addresses_are_parsed(void **state)
{
    (void)state;
    static const struct {
        const char *text;
        uint16_t default_port;
        const char *host;
        uint16_t port;
        const char *again;
    } good[] = {
        {"127.0.0.1:7117", 0, "127.0.0.1", 7117, "127.0.0.1:7117"},
        {":7117", 0, "127.0.0.1", 7117, "127.0.0.1:7117"},
        {"n1.example.org", 7118, "n1.example.org", 7118, "n1.example.org:7118"},
        {"localhost:0", 7118, "localhost", 0, "localhost:0"},
        {"[::1]:80", 0, "::1", 80, "[::1]:80"},
        {"[::1]", 81, "::1", 81, "[::1]:81"},
        {"::1", 82, "::1", 82, "[::1]:82"},
    };
    for (unsigned i = 0; i < sizeof good / sizeof good[0]; i++) {
        struct address a;
        char text[ADDRESS_TEXT_MAX];
        assert_int_equal(address_parse(good[i].text, good[i].default_port, &a, NULL), ERR_OK);
        assert_string_equal(a.host, good[i].host);
        assert_int_equal(a.port, good[i].port);
        assert_string_equal(address_text(&a, text), good[i].again);
    }
}

static void invalid_address_is_named_in_error(void **state)
{
    (void)state;
    static const char *bad[] = {"host",     "host:",   "host:x", "host:70000", "host:-1",
                                "[::1",     "[::1]x1", "::1",    "a b:1",      "host: 1",
                                "host:1 2", "",        "[]x:1"};
    for (unsigned i = 0; i < sizeof bad / sizeof bad[0]; i++) {
        struct address a;
        struct errmsg errmsg = {0};
        assert_int_equal(address_parse(bad[i], 0, &a, &errmsg), ERR_INVALID);
        assert_non_null(strstr(errmsg.text, bad[i]));
    }
    char long_host[400];
    memset(long_host, 'h', sizeof long_host);
    strcpy(long_host + 390, ":1");
    struct address a;
    assert_int_equal(address_parse(long_host, 0, &a, NULL), ERR_INVALID);
}

static void host_must_be_a_name_or_a_strict_number(void **state)
{
    (void)state;
    static const char *good[] = {"10.0.0.10",    "db_1.example.", "3com.example",
                                 "123456789012", "fe80::1%e.1",   "::ffff:10.0.0.1"};
    static const char *bad[] = {"10.0.0.010", "10.0.0.08", "10.0.0.256", "10.1",
                                "0x7f.1",     "167772161", "10.0.0.1.",  "10.0.0.1:80",
                                "1::2::3",    "fe80::1%",  "a..b",       ".a",
                                "-a",         "h\u00f4te", "a\r",        "*"};
    struct address a;
    char text[ADDRESS_TEXT_MAX];
    for (unsigned i = 0; i < sizeof good / sizeof good[0]; i++) {
        snprintf(text, sizeof text, "[%s]:1", good[i]);
        assert_int_equal(address_parse(text, 0, &a, NULL), ERR_OK);
    }
    for (unsigned i = 0; i < sizeof bad / sizeof bad[0]; i++) {
        snprintf(text, sizeof text, "[%s]:1", bad[i]);
        assert_int_equal(address_parse(text, 0, &a, NULL), ERR_INVALID);
        /* A cluster may have stored the address. */
        assert_int_equal(address_split(text, 0, &a, NULL), ERR_OK);
    }
}

static void loopback_is_recognized(void **state)
{
    (void)state;
    static const char *yes[] = {"127.0.0.1:1", "127.9.9.9:1", "[::1]:1", "localhost:1", ":1"};
    static const char *no[] = {"0.0.0.0:1", "10.0.0.1:1", "[::]:1", "example.org:1"};
    struct address a;
    for (unsigned i = 0; i < sizeof yes / sizeof yes[0]; i++) {
        assert_int_equal(address_parse(yes[i], 0, &a, NULL), ERR_OK);
        assert_true(address_is_loopback(&a));
    }
    for (unsigned i = 0; i < sizeof no / sizeof no[0]; i++) {
        assert_int_equal(address_parse(no[i], 0, &a, NULL), ERR_OK);
        assert_false(address_is_loopback(&a));
    }
}

static void port_0_reports_assigned_port(void **state)
{
    (void)state;
    struct address a = loopback(0), bound;
    int fd;
    assert_int_equal(address_listen(&a, &fd, &bound, NULL), ERR_OK);
    assert_true(bound.port != 0);
    assert_string_equal(bound.host, "127.0.0.1");
    close(fd);
}

static void port_in_use_error_includes_remedy(void **state)
{
    (void)state;
    struct address a = loopback(0), bound;
    int fd, second;
    assert_int_equal(address_listen(&a, &fd, &bound, NULL), ERR_OK);
    struct errmsg errmsg = {0};
    assert_int_equal(address_listen(&bound, &second, NULL, &errmsg), ERR_LOCKED);
    char text[ADDRESS_TEXT_MAX];
    assert_non_null(strstr(errmsg.text, address_text(&bound, text)));
    assert_non_null(strstr(errmsg.text, "in use"));
    assert_non_null(strstr(errmsg.text, "another port"));
    close(fd);
}

static void nonlocal_address_is_reported(void **state)
{
    (void)state;
    struct address a = {.host = "192.0.2.1", .port = 7117};
    int fd;
    struct errmsg errmsg = {0};
    assert_int_equal(address_listen(&a, &fd, NULL, &errmsg), ERR_UNREACHABLE);
    assert_non_null(strstr(errmsg.text, "192.0.2.1:7117"));
}

struct reply {
    bool received;
    bool found;
    char reason[600];
};

static void on_resolved(void *ctx, const struct address_list *address, const struct errmsg *errmsg)
{
    struct reply *a = ctx;
    a->received = true;
    a->found = address != NULL;
    snprintf(a->reason, sizeof a->reason, "%s", errmsg->text);
}

static void lookup_completes_on_event_loop(void **state)
{
    (void)state;
    struct loop *l = loop_new();
    struct reply a = {0}, b = {0};
    struct address here = loopback(7117);
    struct address nowhere = {.host = "no.such.host.invalid", .port = 1};
    resolver_start(l, &here, on_resolved, &a);
    resolver_start(l, &nowhere, on_resolved, &b);
    assert_false(a.received);
    run_until(l, a.received && b.received);
    assert_true(a.found);
    assert_false(b.found);
    assert_non_null(strstr(b.reason, "no.such.host.invalid"));
    loop_free(l);
}

static void canceled_lookup_skips_callback(void **state)
{
    (void)state;
    struct loop *l = loop_new();
    struct reply a = {0};
    struct address here = loopback(7117);
    for (int i = 0; i < 50; i++) {
        struct resolver *r = resolver_start(l, &here, on_resolved, &a);
        if (i % 2 == 0) {
            sched_yield(); /* Exercise both thread orderings. */
        }
        resolver_cancel(r);
    }
    run_for(l, 5000);
    assert_false(a.received);
    loop_free(l);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(addresses_are_parsed),
        cmocka_unit_test(invalid_address_is_named_in_error),
        cmocka_unit_test(host_must_be_a_name_or_a_strict_number),
        cmocka_unit_test(loopback_is_recognized),
        cmocka_unit_test(port_0_reports_assigned_port),
        cmocka_unit_test(port_in_use_error_includes_remedy),
        cmocka_unit_test(nonlocal_address_is_reported),
        cmocka_unit_test(lookup_completes_on_event_loop),
        cmocka_unit_test(canceled_lookup_skips_callback),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
