/* Pins the effect of commands in bundled state machines, which see st through views (machine/st.h).
 *
 * The expected values were recorded with release 0.4.0 and must never be updated. They include the
 * cost, which decides whether a command exceeds its limit, and the error message, which a session
 * stores in the replicated state. */
#include "machine_fixture.h"

static const char source_start[] =
    "local DEFAULTS = { tags = {}, code = 'conflict' } return { name = 'mk.apps', version = 1,"
    "init = function(st)"
    "  st.q, st.big = { { id = 3 }, { id = 1 }, { id = 2 } }, {}"
    "  for i = 1, 300 do st.big['k' .. i] = { id = i, pad = ('x'):rep(20) } end "
    "end, apply = { f = function(st, args)";

static const char arguments[] = "{ list = { ('z'):rep(300), { id = 9 } } }";

static const struct {
    const char *body;
    const char *outcome; /* result, or error code and message */
    uint64_t cost;
    uint64_t state_hash; /* low half */
} commands[] = {
    {"return table.remove(st.q, 1)", "{id=1}", 377, 0xe7fcb276a77395cb},
    {"table.sort(st.q, function(a, b) return a.id < b.id end) return st.q",
     "[{id=1},{id=2},{id=1}]", 612, 0x8f4355efe27dcf1a},
    {"st.q[1], st.q[2] = st.q[2], st.q[1] return st.q", "[{id=3},{id=3},{id=2}]", 346,
     0x13b2cb729c749c80},
    {"table.insert(st.q, 1, { id = 0 }) table.move(st.q, 1, 2, 3) return #st.q", "4", 730,
     0x72cae2572a25d27f},
    {"local t = {} st.a, st.b = t, t t.n = 1 st.a.m = 2 return { st.a, st.b }", "[{m=2},{}]", 276,
     0x716485cd9cf10ad7},
    {"st.a = DEFAULTS st.a.tags[1] = 1 return st.a", "{code=\"conflict\",tags=[1]}", 280,
     0x81c1f899ae3eb0df},
    {"DEFAULTS.n = 1",
     "rejected: mk.apps:1: tables created outside a command are read-only; store persistent data "
     "in st",
     59, 0xd851bb1c876f27ed},
    {"error(DEFAULTS)", "rejected: the state machine rejected the command", 59, 0x8fcc5b8a5da9d78f},
    {"error(st.q)", "rejected: error object is a userdata value", 75, 0x9c3a914f4c15b3c2},
    {"st.n = 1 return nil, 'ignored'", "nil", 99, 0x341fd23d50602b3e},
    {"local q = st.q st.q = nil return q[1]",
     "rejected: mk.apps:1: this table is no longer part of st", 107, 0x2470f6c106af0f1b},
    {"return { pcall(function() st.a = { type } end) }",
     "[false,\"mk.apps:1: cannot encode a function (at [1])\"]", 153, 0xbdff9effd98a4ec9},
    {"return { pcall(function() st[('k'):rep(5000)] = 1 end) }",
     "[false,\"mk.apps:1: st key path must be at most 4096 bytes\"]", 1111, 0xf3f5efdcd2f7c674},
    {"for key, v in pairs(st.big) do st.big[key] = v.id % 2 == 0 and v or nil end", "nil", 35601,
     0xf0eba3c408f76187},
    {"for key in mk.range(st.big, 'k2', 'k3') do st.big[key].id = 0 end", "nil", 15158,
     0x5c4a8ded58a0b4ce},
    {"mk.range(st.big)", "rejected: mk.apps:1: st key must be an integer, float or string, got nil",
     75, 0x55d3f67b238480e4},
    {"mk.range({}, 1)",
     "rejected: mk.apps:1: bad argument #1 to 'range' (st table expected, got table)", 66,
     0x6e7af49fc22f3da8},
    {"st.copy = mk.copy(st.big) st.copy.k1.id = 0 st.big = nil return mk.size(st)", "10637", 30364,
     0x70a8c1aba3650430},
    {"st.a = args.list args.list[2].id = 1 return st.a[2]", "{id=9}", 266, 0x2cd5ee67fa8fa31a},
    {"local t = {} for i = 1, 40000 do t[i] = i end st.t = t", "nil", 247343, 0x9325f7db9cb39e6a},
    {"for i = 1, 1e6 do st[i] = {} end", "rejected: command exceeded the instruction limit",
     1000157, 0x0d6008e6e28f13c5},
};

static void commands_have_the_effect_of_release_0_4(void **ctx)
{
    (void)ctx;
    for (size_t i = 0; i < sizeof commands / sizeof *commands; i++) {
        struct host *h = host_new();
        machines_set_cluster_version(h->machines, 3); /* It is part of the recorded state hashes. */
        struct buffer source = {0}, outcome = {0};
        buffer_add_format(&source, "%s %s end } }", source_start, commands[i].body);
        install_ok(h, buffer_text(&source));
        enum err e = apply(h, "mk.apps", "f", arguments);
        if (e == ERR_OK) {
            buffer_add_format(&outcome, "%s", show(h, buffer_bytes(&h->result)));
        } else {
            buffer_add_format(&outcome, "%s: %s", err_name(e), h->errmsg.text);
        }
        assert_string_equal(buffer_text(&outcome), commands[i].outcome);
        assert_int_equal(machines_last_cost(h->machines), commands[i].cost);
        assert_int_equal(state_hash(h->state).lo, commands[i].state_hash);
        buffer_close(&source);
        buffer_close(&outcome);
        host_free(h);
    }
}

static void migrate_has_the_limit_of_release_0_4(void **ctx)
{
    (void)ctx;
    struct host *h = host_new();
    install_ok(h, "return { name = 'mk.apps', version = 1, apply = {} }");
    assert_int_equal(install(h, "return { name = 'mk.apps', version = 2, apply = {},"
                                "  migrate = function() for _ = 1, 11e6 do end end }"),
                     ERR_REJECTED);
    install_ok(h, "return { name = 'mk.apps', version = 2, apply = {},"
                  "  migrate = function() for _ = 1, 9e6 do end return nil, 'ignored' end }");
    host_free(h);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(commands_have_the_effect_of_release_0_4),
        cmocka_unit_test(migrate_has_the_limit_of_release_0_4),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
