/* Tests that a version of a built-in state machine that only formats, renames and comments compiles
 * to the instructions of its predecessor. Delete a test when its state machine changes behavior. */
#include "machine_fixture.h"

#include <lauxlib.h>
#include <lualib.h>

#include "machine/sandbox/source.h"

#define RELEASE_0_7_0 "8f4de45e1ca688aee4e044bbfe32e9e1a85eee42"

/* Even a stripped dump has the first and last line of each function, so the lines are joined. */
static const char comparison[] = "local function compile(source)\n"
                                 "  source = source:gsub('\\n  version = %d+,', ' version = 1,')\n"
                                 "  source = source:gsub('%-%-[^\\n]*', ''):gsub('\\n', ' ')\n"
                                 "  return string.dump(assert(load(source)), true)\n"
                                 "end\n"
                                 "local released, current = ...\n"
                                 "return compile(released) == compile(current)";

/* Returns false if the checkout lacks the release. */
static bool read_released(const char *path, struct buffer *out)
{
    char command[256];
    snprintf(command, sizeof command, "git show " RELEASE_0_7_0 ":%s", path);
    FILE *git = popen(command, "r");
    assert_non_null(git);
    uint8_t *text = buffer_reserve(out, MACHINE_SOURCE_BYTES_MAX);
    out->size = fread(text, 1, MACHINE_SOURCE_BYTES_MAX, git);
    return pclose(git) == 0;
}

/* Pushes the text that a node would compile. */
static void push_translated(lua_State *L, struct bytes source)
{
    struct buffer text = {0};
    assert_int_equal(machine_source_translate(source, &text, NULL), ERR_OK);
    lua_pushstring(L, buffer_text(&text));
    buffer_close(&text);
}

static void assert_released_instructions(const char *path)
{
    struct buffer released = {0};
    if (!read_released(path, &released)) {
        buffer_close(&released);
        skip();
    }
    char *current = read_text_file(path);
    lua_State *L = luaL_newstate();
    luaL_openlibs(L);
    assert_int_equal(luaL_loadstring(L, comparison), LUA_OK);
    push_translated(L, buffer_bytes(&released));
    push_translated(L, bytes_of_string(current));
    if (lua_pcall(L, 2, 1, 0) != LUA_OK) {
        fail_msg("%s", lua_tostring(L, -1));
    }
    assert_true(lua_toboolean(L, -1));
    lua_close(L);
    free(current);
    buffer_close(&released);
}

static void apps_4_has_the_instructions_of_version_3(void **ctx)
{
    (void)ctx;
    assert_released_instructions("lua/moonkeeper/machines/apps.sm.lua");
}

static void users_3_has_the_instructions_of_version_2(void **ctx)
{
    (void)ctx;
    assert_released_instructions("lua/moonkeeper/machines/users.sm.lua");
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(apps_4_has_the_instructions_of_version_3),
        cmocka_unit_test(users_3_has_the_instructions_of_version_2),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
