/* Tests for the table of hosts that connect from outside the cluster. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>

#include <cmocka.h>

#include "net/peer/foreign_hosts.h"

static void assert_listed(const struct foreign_hosts *table, uint64_t now_us, const char *expected)
{
    struct buffer text = {0};
    foreign_hosts_list(table, now_us, &text);
    assert_string_equal(buffer_text(&text), expected);
    buffer_close(&text);
}

static void host_is_listed_only_while_its_attempts_persist(void **state)
{
    (void)state;
    struct foreign_hosts table = {0};
    foreign_hosts_record(&table, "10.0.0.2", 0);
    foreign_hosts_record(&table, "10.0.0.3", 0);
    foreign_hosts_record(&table, "10.0.0.2", FOREIGN_PERSIST_US - 1);
    assert_listed(&table, FOREIGN_PERSIST_US, "");
    foreign_hosts_record(&table, "10.0.0.2", FOREIGN_PERSIST_US);
    assert_listed(&table, FOREIGN_PERSIST_US, "10.0.0.2");
    foreign_hosts_record(&table, "10.0.0.3", FOREIGN_PERSIST_US);
    assert_listed(&table, FOREIGN_PERSIST_US, "10.0.0.2, 10.0.0.3");

    uint64_t later_us = FOREIGN_PERSIST_US + FOREIGN_FORGET_US;
    assert_listed(&table, later_us, "");
    foreign_hosts_record(&table, "10.0.0.2", later_us);
    assert_listed(&table, later_us, "");
}

static void other_hosts_do_not_displace_a_persistent_one(void **state)
{
    (void)state;
    struct foreign_hosts table = {0};
    foreign_hosts_record(&table, "10.0.0.2", 0);
    for (unsigned i = 0; i < 4 * FOREIGN_HOSTS_MAX; i++) {
        char host[32];
        snprintf(host, sizeof host, "10.0.1.%u", i);
        foreign_hosts_record(&table, host, 1);
    }
    foreign_hosts_record(&table, "10.0.0.2", FOREIGN_PERSIST_US);
    assert_listed(&table, FOREIGN_PERSIST_US, "10.0.0.2");
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(host_is_listed_only_while_its_attempts_persist),
        cmocka_unit_test(other_hosts_do_not_displace_a_persistent_one),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
