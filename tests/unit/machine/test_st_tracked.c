/* Tests that commands treat st like plain Lua tables.
 *
 *     test_st_tracked [FIRST_SEED [SEEDS]]
 *
 * Each seed generates a program (table_programs.lua) that runs both as a state machine and on plain
 * tables. */
#include "machine_fixture.h"

static uint64_t first_seed = 1;
static uint64_t seeds = 60;

/* ---- random programs ------------------------------------------------------------------------- */

static void push_program_function(lua_State *L, const char *name)
{
    lua_getglobal(L, "programs");
    lua_getfield(L, -1, name);
    lua_remove(L, -2);
}

static void call(lua_State *L, int arguments)
{
    if (lua_pcall(L, arguments, 1, 0) != LUA_OK) {
        fail_msg("%s", lua_tostring(L, -1));
    }
}

static void push_decoded(lua_State *L, const struct buffer *value)
{
    assert_int_equal(value_decode(L, buffer_bytes(value), NULL, NULL), ERR_OK);
}

static struct host *start_program(uint64_t seed)
{
    struct host *h = host_new();
    assert_int_equal(luaL_loadfile(h->L, "tests/unit/machine/table_programs.lua"), LUA_OK);
    call(h->L, 0);
    lua_setglobal(h->L, "programs");
    push_program_function(h->L, "start");
    lua_pushinteger(h->L, (lua_Integer)seed);
    call(h->L, 1);
    install_ok(h, lua_tostring(h->L, -1));
    lua_settop(h->L, 0);
    return h;
}

/* Applies a command and compares it with plain Lua. Returns true if it committed. */
static bool check_command(struct host *h, uint64_t seed, const char *name)
{
    bool committed = apply(h, "m", name, "programs.arguments()") == ERR_OK;
    const struct errmsg errmsg = h->errmsg;
    struct buffer result = {0};
    buffer_add_bytes(&result, buffer_bytes(&h->result));
    assert_int_equal(query(h, "m", "all", "nil"), ERR_OK);

    push_program_function(h->L, "compare");
    lua_pushstring(h->L, name);
    lua_pushstring(h->L, committed ? NULL : errmsg.text);
    push_decoded(h->L, &result);
    push_decoded(h->L, &h->result);
    call(h->L, 4);
    if (!lua_isnil(h->L, -1)) {
        fail_msg("seed %llu, %s: %s", (unsigned long long)seed, name, lua_tostring(h->L, -1));
    }
    lua_settop(h->L, 0);
    buffer_close(&result);
    return committed;
}

static void random_programs_match_plain_lua(void **ctx)
{
    (void)ctx;
    enum { COMMANDS = 40 }; /* as in table_programs.lua */
    uint64_t committed = 0;
    for (uint64_t seed = first_seed; seed < first_seed + seeds; seed++) {
        struct host *h = start_program(seed);
        struct host *replica = start_program(seed); /* has different addresses and hash seeds */
        for (int i = 1; i <= COMMANDS; i++) {
            char name[16];
            snprintf(name, sizeof name, "c%d", i);
            apply(replica, "m", name, "programs.arguments()");
            committed += check_command(h, seed, name) ? 1 : 0;
            assert_true(state_hash_equal(state_hash(h->state), state_hash(replica->state)));
            assert_int_equal(query(replica, "m", "all", "nil"), ERR_OK);
        }
        host_free(h);
        host_free(replica);
    }
    assert_true(committed > seeds * COMMANDS / 2); /* Rejections alone would prove nothing. */
}

/* ---- specific cases -------------------------------------------------------------------------- */

static int set_up(void **ctx)
{
    *ctx = host_new();
    return 0;
}

static int tear_down(void **ctx)
{
    host_free(*ctx);
    return 0;
}

static const char jobs[] =
    "init = function(st) st.q = { { id = 3 }, { id = 1 }, { id = 2 } } end, apply = {"
    "  pop = function(st) return table.remove(st.q, 1).id end,"
    "  late = function(st) local t = {} st.t = t t.n = 1 return st.t.n or 'lost' end,"
    "  refuse = function(st, err) st.refused = true return nil, err end,"
    "  share = function(st) st.first = st.q[1] end,"
    "}";

static void tables_keep_their_identity(void **ctx)
{
    struct host *h = *ctx;
    install_m(h, jobs);
    assert_applies(h, "m", "pop", "nil", "3");
    assert_applies(h, "m", "late", "nil", "1");
    assert_rejected(h, "m", "refuse", "'no'", ERR_REJECTED, "no");
    assert_rejected(h, "m", "share", "nil", ERR_MACHINE_ERROR, "two places");
}

static void returning_nil_and_an_error_rejects(void **ctx)
{
    struct host *h = *ctx;
    install_m(h, "apply = {"
                 "  refuse = function(st, err) st.n = 1 return nil, err end,"
                 "  decline = function(st) st.n = 2 return false, 'ignored' end,"
                 "}, query = { refuse = function() return nil, 'not now' end }");
    assert_rejected(h, "m", "refuse", "'insufficient funds'", ERR_REJECTED, "insufficient funds");
    assert_rejected(h, "m", "refuse", "{ code = 'conflict', message = 'taken' }", ERR_CONFLICT,
                    "taken");
    assert_applies(h, "m", "refuse", "nil", "nil");
    assert_applies(h, "m", "refuse", "false", "nil");
    assert_applies(h, "m", "decline", "nil", "false");
    assert_int_equal(query(h, "m", "refuse", "nil"), ERR_REJECTED);
    assert_int_equal(install(h, "return { name = 'm', version = 2, apply = {},"
                                "  migrate = function(st) st.n = 3 return nil, 'too old' end }"),
                     ERR_REJECTED);
    assert_string_equal(h->errmsg.text, "too old");
}

static void constant_can_be_an_error(void **ctx)
{
    struct host *h = *ctx;
    install_ok(h, "local TAKEN = { code = 'conflict', message = 'taken' }"
                  "return { name = 'm', version = 1, apply = {"
                  "  refuse = function() return nil, TAKEN end } }");
    assert_rejected(h, "m", "refuse", "nil", ERR_CONFLICT, "taken");
}

static void rejections_name_the_place_and_cannot_be_caught(void **ctx)
{
    struct host *h = *ctx;
    install_m(h, "init = function(st) st.users = { ann = { tags = {} } } end, apply = {"
                 "  share = function(st) st.users[7] = { tags = st.users.ann.tags } end,"
                 "  twice = function(st) local t = {} st.a = { t, t } end,"
                 "  code = function(st) local t = {} st.users.bob = t t.f = type end,"
                 "  long = function(st) pcall(function() st[('k'):rep(5000)] = {} end) end,"
                 "}");
    assert_rejected(h, "m", "share", "nil", ERR_MACHINE_ERROR, "(at st.users[7].tags)");
    assert_rejected(h, "m", "twice", "nil", ERR_MACHINE_ERROR, "store mk.copy(t)");
    assert_rejected(h, "m", "code", "nil", ERR_MACHINE_ERROR, "function (at st.users.bob.f)");
    assert_rejected(h, "m", "long", "nil", ERR_MACHINE_ERROR, "key path must be at most");
}

static void constants_are_stored_as_copies(void **ctx)
{
    struct host *h = *ctx;
    install_ok(h, "local EMPTY = { tags = {} } return { name = 'm', version = 1, apply = {"
                  "  reset = function(st) st.a, st.b = EMPTY, EMPTY end,"
                  "  early = function(st) st.a = EMPTY st.a.n = 1 end,"
                  "  range = function() local f, t, k = mk.range(EMPTY) t[f(t, k)] = 1 end,"
                  "  later = function(st) st.a.n = 1 return st end } }");
    assert_applies(h, "m", "reset", "nil", "nil");
    assert_rejected(h, "m", "early", "nil", ERR_MACHINE_ERROR, "store mk.copy(t)");
    assert_rejected(h, "m", "range", "nil", ERR_MACHINE_ERROR, "read-only");
    assert_applies(h, "m", "later", "nil", "{a={n=1,tags={}},b={tags={}}}");
}

/* As a single entry, the table would exceed the limits of an entry and of every later command. */
static void bulky_table_remains_cheap_to_update(void **ctx)
{
    struct host *h = *ctx;
    install_m(h, "init = function(st)"
                 "  st.db = { counts = {} }"
                 "  for i = 1, 70000 do st.db.counts[2 * i] = i end "
                 "end, apply = { add = function(st) st.db = st.db or {}"
                 "  st.db.counts[4] = st.db.counts[4] + 1 end }");
    assert_applies(h, "m", "add", "nil", "nil");
    assert_true(machines_last_cost(h->machines) < 1000);
}

/* Each size is close to the largest that the command could handle through views. */
static void large_commands_still_fit_their_budget(void **ctx)
{
    (void)ctx;
    static const struct {
        int records;
        const char *body;
    } commands[] = {
        {60000, "if st.t[1] then st.t = {} end"},
        {22000, "for _ in pairs(st.t) do end"},
        {12500, "for key in pairs(st.t) do st.t[key] = nil end"},
        {11000, "table.remove(st.t, 1)"},
        {6500, "for key, record in pairs(st.t) do st.u[key] = record st.t[key] = nil end"},
    };
    for (size_t i = 0; i < sizeof commands / sizeof *commands; i++) {
        struct host *h = host_new();
        struct buffer fields = {0};
        buffer_add_format(&fields,
                          "init = function(st) st.t, st.u = {}, {}"
                          "  for i = 1, %d do st.t[i] = { id = 1, name = 'record' } end end,"
                          "apply = { f = function(st) %s end }",
                          commands[i].records, commands[i].body);
        install_m(h, buffer_text(&fields));
        assert_applies(h, "m", "f", "nil", "nil");
        buffer_close(&fields);
        host_free(h);
    }
}

/* Writing the moved records allocates tables. If the collector had freed the tables that were
 * written before, a new one could get the same address and be mistaken for a second reference. */
static void outcome_does_not_depend_on_garbage_collection(void **ctx)
{
    struct host *h = *ctx;
    install_m(h, "init = function(st) st.new, st.jobs = {}, {}"
                 "  for i = 1, 1000 do st.jobs[i] = { a = {}, b = { {}, {}, {}, {}, {} } } end "
                 "end, apply = { rotate = function(st)"
                 "  for i = 1, 1000 do st.new[i] = { {}, {}, {} } end"
                 "  for i = 1, 1000 do"
                 "    local job = st.jobs[i] job.a.n = i st.jobs[i] = nil st.jobs[i] = job end "
                 "end }");
    for (int i = 0; i < 50; i++) {
        assert_applies(h, "m", "rotate", "nil", "nil");
    }
}

int main(int argc, char **argv)
{
    first_seed = argc > 1 ? strtoull(argv[1], NULL, 10) : first_seed;
    seeds = argc > 2 ? strtoull(argv[2], NULL, 10) : argc > 1 ? 1 : seeds;
#define TEST(name) cmocka_unit_test_setup_teardown(name, set_up, tear_down)
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(random_programs_match_plain_lua),
        TEST(tables_keep_their_identity),
        TEST(returning_nil_and_an_error_rejects),
        TEST(constant_can_be_an_error),
        TEST(rejections_name_the_place_and_cannot_be_caught),
        TEST(constants_are_stored_as_copies),
        TEST(bulky_table_remains_cheap_to_update),
        cmocka_unit_test(large_commands_still_fit_their_budget),
        TEST(outcome_does_not_depend_on_garbage_collection),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
