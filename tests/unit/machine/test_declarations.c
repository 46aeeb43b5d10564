/* Compares lua/moonkeeper/meta/machine.lua with the sandbox. */
#include "machine_fixture.h"

/* Returns a Lua list of the names that match a pattern within a part of the declarations. */
#define DECLARED(part, pattern)                                               \
    "(function() local names = {} "                                           \
    "local file <close> = assert(io.open 'lua/moonkeeper/meta/machine.lua') " \
    "for name in file:read('a'):match('" part "'):gmatch('" pattern "') do "  \
    "names[#names + 1] = name end table.sort(names) return names end)()"

static void library_matches_its_declarations(void **ctx)
{
    (void)ctx;
    struct host *h = host_new();
    install_m(h, "apply = { compare = function(st, declared) local names = {}"
                 "  for name, v in pairs(mk) do"
                 "    if type(v) == 'function' then names[#names + 1] = name end end"
                 "  assert(table.concat(names, ' ') == table.concat(declared, ' ')) end }");
    assert_applies(h, "m", "compare", DECLARED(".*", "function mk%.(%w+)"), "nil");
    host_free(h);
}

static void declared_meta_fields_exist(void **ctx)
{
    (void)ctx;
    struct host *h = host_new();
    h->fence = 1;
    h->quota = &(struct machine_quota){.limit_bytes = 1 << 20};
    h->user = bytes_of_string("ann");
    install_m(h, "apply = { absent = function(st, declared, meta) local names = {}"
                 "  for _, name in ipairs(declared) do"
                 "    if not meta[name] then names[#names + 1] = name end end"
                 "  return names end }");
    /* user and admin exclude each other. */
    assert_applies(h, "m", "absent", DECLARED("mk.machine.Meta\\n.-\\n\\n", "@field ([%w_]+)"),
                   "[\"admin\"]");
    host_free(h);
}

/* The error for an unknown field lists the valid ones. */
static void declared_definition_fields_are_accepted(void **ctx)
{
    (void)ctx;
    struct host *h = host_new();
    assert_int_equal(install(h, "return { name = 'm', version = 1, apply = {}, x = 1 }"),
                     ERR_INVALID);
    lua_pushstring(h->L, h->errmsg.text);
    lua_setglobal(h->L, "message");
    install_m(h, "apply = { compare = function(st, a) local names = {}"
                 "  for name in a[1]:match('expected (.*)'):gsub(' or ', ' '):gmatch('[%w_]+') do"
                 "    names[#names + 1] = name end table.sort(names)"
                 "  assert(table.concat(names, ' ') == table.concat(a[2], ' ')) end }");
    assert_applies(
        h, "m", "compare",
        "{ message, " DECLARED("%) mk.machine.Definition\\n.-\\n\\n", "@field ([%w_]+)") "}",
        "nil");
    host_free(h);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(library_matches_its_declarations),
        cmocka_unit_test(declared_meta_fields_exist),
        cmocka_unit_test(declared_definition_fields_are_accepted),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
