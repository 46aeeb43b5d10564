/* Tests that the build has not mixed two installations of Lua. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>
#include <lua.h>
#include <string.h>

static void library_has_the_release_of_the_headers(void **state)
{
    (void)state;
    assert_non_null(strstr(lua_ident, LUA_COPYRIGHT));
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(library_has_the_release_of_the_headers)};
    return cmocka_run_group_tests(tests, NULL, NULL);
}
