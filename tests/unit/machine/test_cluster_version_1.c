/* Pins the effect of log entries at cluster version 1, which must remain that of release 0.2.0.
 *
 * The expected values were recorded with that release and must never be updated. They include the
 * cost, which decides whether a command exceeds its limit, and the error message, which a session
 * stores in the replicated state. */
#include "machine_fixture.h"

static const char source_start[] =
    "local DEFAULTS = { tags = {}, code = 'conflict' } return { name = 'm', version = 1,"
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
    {"return table.remove(st.q, 1)", "{id=1}", 377, 0x6551cbd6246a53d9},
    {"table.sort(st.q, function(a, b) return a.id < b.id end) return st.q",
     "[{id=1},{id=2},{id=1}]", 612, 0xf036dc87c9abb6d3},
    {"st.q[1], st.q[2] = st.q[2], st.q[1] return st.q", "[{id=3},{id=3},{id=2}]", 346,
     0xc72edd8a37225675},
    {"table.insert(st.q, 1, { id = 0 }) table.move(st.q, 1, 2, 3) return #st.q", "4", 730,
     0xf992043d2e854949},
    {"local t = {} st.a, st.b = t, t t.n = 1 st.a.m = 2 return { st.a, st.b }", "[{m=2},{}]", 276,
     0x0004956cd9cbe4bb},
    {"st.a = DEFAULTS st.a.tags[1] = 1 return st.a", "{code=\"conflict\",tags=[1]}", 279,
     0x31c60d5f6d40a7ed},
    {"DEFAULTS.n = 1",
     "rejected: m:1: tables created outside a command are read-only; store persistent data in st",
     79, 0x0f24d75bd2c7b449},
    {"error(DEFAULTS)", "rejected: the state machine rejected the command", 59, 0xd038d1285c4c1507},
    {"error(st.q)", "rejected: error object is a userdata value", 75, 0x0a582d53ac63dee3},
    {"st.n = 1 return nil, 'ignored'", "nil", 99, 0x3335859b90dd2cd1},
    {"local q = st.q st.q = nil return q[1]", "rejected: m:1: this table is no longer part of st",
     107, 0xf3568bd165060748},
    {"return { pcall(function() st.a = { type } end) }",
     "[false,\"m:1: cannot encode a function (at [1])\"]", 121, 0x930574d91a0bb174},
    {"return { pcall(function() st[('k'):rep(5000)] = 1 end) }",
     "[false,\"m:1: st key path must be at most 4096 bytes\"]", 1078, 0x5cdd977543a6e5e6},
    {"for key, v in pairs(st.big) do st.big[key] = v.id % 2 == 0 and v or nil end", "nil", 35502,
     0x45f78e0980da820a},
    {"for key in mk.range(st.big, 'k2', 'k3') do st.big[key].id = 0 end", "nil", 15135,
     0x60b7afcc986a4b4e},
    {"mk.range(st.big)", "rejected: m:1: st key must be an integer, float or string, got nil", 84,
     0x57792991f1981ecd},
    {"mk.range({}, 1)", "rejected: m:1: bad argument #1 to 'range' (st table expected, got table)",
     84, 0x5cb1433b892851db},
    {"st.copy = mk.copy(st.big) st.copy.k1.id = 0 st.big = nil return mk.size(st)", "10637", 30363,
     0x24c916c96e908b3a},
    {"st.a = args.list args.list[2].id = 1 return st.a[2]", "{id=9}", 290, 0x2ecd24c77b91fab0},
    {"local t = {} for i = 1, 40000 do t[i] = i end st.t = t", "nil", 247343, 0x0056e7d71a76ad0f},
    {"for i = 1, 1e6 do st[i] = {} end", "rejected: command exceeded the instruction limit",
     1000157, 0x9fb37c765019e9db},
};

static struct host *host_new_at_version_1(void)
{
    /* Release 0.2 does not store the version, so the state must not contain it either. */
    struct host *h = host_new();
    const uint8_t key[] = {MACHINES_KEY_SYSTEM, MACHINES_KEY_CLUSTER_VERSION};
    state_delete(h->state, bytes_of(key, sizeof key));
    assert_int_equal(machines_reload(h->machines, &h->errmsg), ERR_OK);
    return h;
}

static void commands_have_the_effect_of_release_0_2(void **ctx)
{
    (void)ctx;
    for (size_t i = 0; i < sizeof commands / sizeof *commands; i++) {
        struct host *h = host_new_at_version_1();
        struct buffer source = {0}, outcome = {0};
        buffer_add_format(&source, "%s %s end } }", source_start, commands[i].body);
        install_ok(h, buffer_text(&source));
        enum err e = apply(h, "m", "f", arguments);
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

static void migrate_has_the_limit_of_release_0_2(void **ctx)
{
    (void)ctx;
    struct host *h = host_new_at_version_1();
    install_m(h, "apply = {}");
    assert_int_equal(install(h, "return { name = 'm', version = 2, apply = {},"
                                "  migrate = function() for _ = 1, 11e6 do end end }"),
                     ERR_REJECTED);
    install_ok(h, "return { name = 'm', version = 2, apply = {},"
                  "  migrate = function() for _ = 1, 9e6 do end return nil, 'ignored' end }");
    host_free(h);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(commands_have_the_effect_of_release_0_2),
        cmocka_unit_test(migrate_has_the_limit_of_release_0_2),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
