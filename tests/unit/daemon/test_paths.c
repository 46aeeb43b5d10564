/* Checks that scripts cannot register a route for any of the node's built-in HTTP paths. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#include "daemon/http.h"
#include "script/http/route.h"

static void check_path(void *ctx, const struct daemon_http_path *path)
{
    struct errmsg errmsg;
    assert_int_equal(route_check(path->path, &errmsg), ERR_EXISTS);
    ++*(int *)ctx;
}

static void builtin_paths_are_reserved(void **state)
{
    (void)state;
    int count = 0;
    daemon_http_list(check_path, &count);
    assert_true(count > 10);
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(builtin_paths_are_reserved)};
    return cmocka_run_group_tests(tests, NULL, NULL);
}
