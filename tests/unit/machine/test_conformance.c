/* Tests that commands have the same effect on every platform. See tests/conformance/run.sh.
 *
 * tests/conformance/version_3.txt has the effects that cluster version 3 prescribes, and version
 * 4 apart from the error codes. After adding a case, run this test with --record to print the
 * new file. Existing lines must not change once the cluster version has been released. To
 * examine a digest that differs, run the test with the argument SEEDS in both builds, and
 * compare the output. */
#include "machine_fixture.h"

#include <fenv.h>
#include <inttypes.h>
#include <xxhash.h>

#include "machine/internal.h"

enum { RECORDED_SEEDS = 60 };

static const char expressions_path[] = "tests/conformance/expressions.lua";

/* Pushes the result of a Lua file, and returns it if it is a string. */
static const char *generate(lua_State *L, const char *path, int seed, bool is_plain)
{
    assert_int_equal(luaL_loadfile(L, path), LUA_OK);
    lua_pushinteger(L, seed);
    lua_pushboolean(L, is_plain);
    lua_call(L, 2, 1);
    return lua_tostring(L, -1);
}

static void add_escaped(const char *text, struct buffer *out)
{
    for (const uint8_t *c = (const uint8_t *)text; *c != 0; c++) {
        buffer_add_format(out, *c >= ' ' && *c <= '~' ? "%c" : "\\x%02x", *c);
    }
}

/* Runs the commands f1, f2 and so on, and appends a line with all their effects. */
static void add_effects(const char *source, struct buffer *out)
{
    struct host *h = host_new();
    machines_set_cluster_version(h->machines, 3); /* It is part of the recorded state hashes. */
    if (install(h, source) != ERR_OK) {
        add_escaped(h->errmsg.text, out);
    }
    for (char name[] = "f1"; h->machines->count > 0; name[1]++) {
        /* Sampling would hide a difference of a few instructions, so run the command again. */
        struct machine *machine = h->machines->list[0];
        const char *arguments = "{ list = { 3, 0/0, 'x' }, deep = { {} }, text = '20\\xb0C' }";
        enum err e = apply(h, "drawn", name, arguments);
        if (e == ERR_NOT_FOUND) {
            buffer_add_format(out, "load=%" PRIu64, machine->load_units);
            break;
        }
        add_escaped(e == ERR_OK ? show(h, buffer_bytes(&h->result)) : h->errmsg.text, out);
        uint64_t hash = XXH3_64bits(h->result.data, h->result.size) + state_hash(h->state).lo;
        uint64_t cost = machines_last_cost(h->machines);
        machine->precise_metering = true;
        apply(h, "drawn", name, arguments);
        buffer_add_format(out, " hash=%08x cost=%" PRIu64 "/%" PRIu64 " ", (unsigned)hash, cost,
                          machines_last_cost(h->machines));
    }
    buffer_add_u8(out, '\n');
    host_free(h);
}

/* The effects of consecutive programs with the same name form a group. */
struct transcript {
    bool is_abridged; /* replace each group of several programs with its digest */
    char name[128];
    int programs;
    struct buffer group, text;
};

static void finish_group(struct transcript *t)
{
    if (t->is_abridged && t->programs > 1) {
        buffer_add_format(&t->text, "%s => digest %016" PRIx64 "\n", t->name,
                          XXH3_64bits(t->group.data, t->group.size));
    } else {
        buffer_add_bytes(&t->text, buffer_bytes(&t->group));
    }
    buffer_close(&t->group);
    t->programs = 0;
}

static void add_program(struct transcript *t, const char *name, const char *source)
{
    if (strcmp(name, t->name) != 0) {
        finish_group(t);
        snprintf(t->name, sizeof t->name, "%s", name);
    }
    t->programs++;
    buffer_add_format(&t->group, t->programs > 1 ? "%s #%d => " : "%s => ", name, t->programs);
    add_effects(source, &t->group);
}

static struct buffer make_transcript(int seeds, bool is_abridged)
{
    const char *generators[] = {expressions_path, "tests/unit/machine/machine_generator.lua"};
    struct transcript t = {.is_abridged = is_abridged};
    lua_State *L = new_argument_state();
    generate(L, "tests/conformance/corpus.lua", 0, false);
    for (int i = 1; lua_geti(L, -1, i) != LUA_TNIL; i++) {
        lua_geti(L, -1, 1);
        lua_geti(L, -2, 2);
        add_program(&t, lua_tostring(L, -2), lua_tostring(L, -1));
        lua_pop(L, 3);
    }
    for (size_t i = 0; i < sizeof generators / sizeof *generators; i++) {
        for (int seed = 1; seed <= seeds; seed++) {
            add_program(&t, generators[i], generate(L, generators[i], seed, false));
            lua_pop(L, 1);
        }
    }
    finish_group(&t);
    lua_close(L);
    return t.text;
}

static void programs_have_the_recorded_effects(void **ctx)
{
    (void)ctx;
    char *recorded = read_text_file("tests/conformance/version_3.txt");
    struct buffer text = make_transcript(RECORDED_SEEDS, true);
    buffer_text(&text);
    char *actual = (char *)text.data, *expected = recorded;
    while (actual != NULL && expected != NULL) {
        assert_string_equal(strsep(&actual, "\n"), strsep(&expected, "\n"));
    }
    assert_true(actual == NULL && expected == NULL);
    buffer_close(&text);
    free(recorded);
}

/* Plain Lua compiles the expressions as they are written. */
static void rewritten_expressions_keep_their_values(void **ctx)
{
    (void)ctx;
    for (int seed = 1; seed <= 3 * RECORDED_SEEDS; seed++) {
        struct host *h = host_new();
        struct buffer call = {0}, plain = {0};
        const char *source = generate(h->L, expressions_path, seed, true);
        buffer_add_format(&call, "(function() %s end)().apply.f1()", source);
        install_ok(h, source);
        add_expression(h, buffer_text(&call), &plain);
        char *expected = strdup(show(h, buffer_bytes(&plain)));
        assert_int_equal(apply(h, "drawn", "f1", "nil"), ERR_OK);
        const char *actual = show(h, buffer_bytes(&h->result));
        if (strcmp(expected, actual) != 0) {
            fail_msg("seed %d: %s became %s", seed, expected, actual);
        }
        free(expected);
        buffer_close(&call);
        buffer_close(&plain);
        host_free(h);
    }
}

static void self_test_rejects_different_arithmetic(void **ctx)
{
    (void)ctx;
    struct errmsg errmsg = {""};
    if (machines_self_test(&errmsg) != ERR_OK) {
        fail_msg("%s", errmsg.text);
    }
    fesetround(FE_UPWARD);
    enum err e = machines_self_test(&errmsg);
    fesetround(FE_TONEAREST);
    assert_int_equal(e, ERR_VERSION);
    assert_non_null(strstr(errmsg.text, "self-test of floating-point arithmetic"));
}

int main(int argc, char **argv)
{
    if (argc == 2) {
        bool records = strcmp(argv[1], "--record") == 0;
        struct buffer text =
            make_transcript(records ? RECORDED_SEEDS : (int)strtol(argv[1], NULL, 10), records);
        fputs(buffer_text(&text), stdout);
        buffer_close(&text);
        return 0;
    }
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(programs_have_the_recorded_effects),
        cmocka_unit_test(rewritten_expressions_keep_their_values),
        cmocka_unit_test(self_test_rejects_different_arithmetic),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
