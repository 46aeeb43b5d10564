#include "os/systemd_sandbox.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#include <cmocka.h>

static void errors_are_explained_only_in_the_sandbox(void **state)
{
    (void)state;
    static const char *const cases[][2] = {
        {"open /etc/a: read-only file system", "ReadWritePaths="},
        {"/home: Read-only file system", "home directories"},
        {"mkdir: \u2018/root/a\u2019: Permission denied", "home directories"},
        {"No such file or directory: '/var/tmp/a'", "private /tmp"},
        {"/tmp/a: no such file\n/dev/sda: no such file\ngiving up\n", "devices"},
    };
    for (size_t i = 0; i < sizeof cases / sizeof cases[0]; i++) {
        unsetenv("MOONKEEPER_SANDBOX");
        assert_null(systemd_sandbox_hint(cases[i][0]));
        setenv("MOONKEEPER_SANDBOX", "1", 1);
        assert_non_null(strstr(systemd_sandbox_hint(cases[i][0]), cases[i][1]));
    }
}

static void other_errors_are_not_explained(void **state)
{
    (void)state;
    setenv("MOONKEEPER_SANDBOX", "1", 1);
    assert_null(systemd_sandbox_hint("/etc/shadow: Permission denied"));
    assert_null(systemd_sandbox_hint("/srv/tmp/a: no such file"));
    assert_null(systemd_sandbox_hint("/homepage/a: no such file"));
    assert_null(systemd_sandbox_hint("wrote /tmp/a\nb: no such file"));
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(errors_are_explained_only_in_the_sandbox),
                                       cmocka_unit_test(other_errors_are_not_explained)};
    return cmocka_run_group_tests(tests, NULL, NULL);
}
