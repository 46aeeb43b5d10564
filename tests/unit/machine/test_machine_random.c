/* Checks that randomly generated state machines behave identically on all nodes.
 *
 *     test_machine_random [FIRST_SEED [SEEDS]]
 *
 * Each seed generates a source (machine_generator.lua) and commands for three nodes. The first node
 * only applies the commands. The second also runs other state machines, queries and garbage
 * collection. The third repeatedly restarts or loads a snapshot. */
#include <time.h>

#include "base/rng.h"
#include "machine/internal.h"
#include "machine_fixture.h"

enum { SEEDS = 25, COMMANDS = 12, INSTRUCTIONS_MAX = 300000, COMMAND_MS_MAX = 3000 };

static uint64_t first_seed = 1;
static uint64_t seeds = SEEDS;

static const char *generate_source(struct host *h, uint64_t seed)
{
    static struct buffer source;
    if (luaL_loadfile(h->L, "tests/unit/machine/machine_generator.lua") != LUA_OK) {
        fail_msg("%s", lua_tostring(h->L, -1));
    }
    lua_pushinteger(h->L, (lua_Integer)seed);
    if (lua_pcall(h->L, 1, 1, 0) != LUA_OK) {
        fail_msg("%s", lua_tostring(h->L, -1));
    }
    buffer_clear(&source);
    buffer_add_bytes(&source, bytes_of_string(lua_tostring(h->L, -1)));
    lua_settop(h->L, 0);
    return buffer_text(&source);
}

/* Simulates a process restart that preserves the replicated state. */
static void restart(struct host *h)
{
    machines_free(h->machines);
    struct machines_options options = {.state = h->state, .instructions_max = INSTRUCTIONS_MAX};
    h->machines = machines_new(&options, &h->errmsg);
    assert_non_null(h->machines);
    if (machines_reload(h->machines, &h->errmsg) != ERR_OK) {
        fail_msg("after a restart: %s", h->errmsg.text);
    }
}

static void run_unrelated_work(struct host *h)
{
    install_kv(h);
    install_ok(h, "local t = {} for i = 1, 999 do t['k' .. i] = { i } end "
                  "return { name = 'old', version = 1, apply = { f = function() return t end } }");
    assert_int_equal(apply(h, "old", "f", "nil"), ERR_OK);
    for (int i = 0; i < 50; i++) {
        assert_int_equal(apply(h, "kv", "set", "{key='k', value={('v'):rep(300)}}"), ERR_OK);
    }
    state_delete_prefix(h->state, bytes_of("", 0), SIZE_MAX);
    assert_int_equal(machines_reload(h->machines, &h->errmsg), ERR_OK);
}

static uint64_t cpu_time_ms(void)
{
    struct timespec t;
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &t);
    return (uint64_t)t.tv_sec * 1000 + (uint64_t)t.tv_nsec / 1000000;
}

struct node_outcome {
    enum err err;
    struct errmsg errmsg;
    struct buffer result;
    struct state_hash hash;
};

static void compare(uint64_t seed, const char *what, struct host *h, enum err e,
                    struct node_outcome *first, bool is_first)
{
    if (e == ERR_IO) {
        fail_msg("seed %llu, %s: node failed: %s", (unsigned long long)seed, what, h->errmsg.text);
    }
    if (is_first) {
        first->err = e;
        first->errmsg = h->errmsg;
        first->hash = state_hash(h->state);
        buffer_clear(&first->result);
        buffer_add_bytes(&first->result, buffer_bytes(&h->result));
        return;
    }
    if (e != first->err || strcmp(h->errmsg.text, first->errmsg.text) != 0 ||
        !bytes_equal(buffer_bytes(&h->result), buffer_bytes(&first->result)) ||
        !state_hash_equal(state_hash(h->state), first->hash)) {
        fail_msg("seed %llu, %s: nodes diverged: %s (%s), %s (%s)", (unsigned long long)seed, what,
                 err_name(first->err), first->errmsg.text, err_name(e), h->errmsg.text);
    }
}

static void run_seed(uint64_t seed)
{
    struct host *nodes[3];
    struct node_outcome first = {0};
    struct rng rng;
    rng_seed(&rng, seed);
    for (size_t i = 0; i < 3; i++) {
        nodes[i] = host_new_limited(INSTRUCTIONS_MAX, 0);
    }
    run_unrelated_work(nodes[1]);
    const char *source = generate_source(nodes[0], seed);
    for (size_t i = 0; i < 3; i++) {
        nodes[i]->index = 1000;
        machines_set_cluster_version(nodes[i]->machines, MACHINES_CLUSTER_VERSION);
        buffer_clear(&nodes[i]->result);
        compare(seed, "install", nodes[i], install(nodes[i], source), &first, i == 0);
    }
    for (int c = 0; c < COMMANDS && first.err == ERR_OK; c++) {
        char name[8];
        snprintf(name, sizeof name, "f%d", (int)rng_range(&rng, 1, 6));
        static const char *const arguments[] = {
            "{ list = { 3, 1, 2 }, text = 'text', deep = { a = { b = { 1 } } } }",
            ("{ list = (function() local t = {} for i = 1, 2000 do t[i] = i % 7 end return t "
             "end)(),"
             " text = ('text'):rep(1000), deep = { a = { b = { ('x'):rep(300) } }, [3] = 1 } }"),
            "{ list = { {}, { k = ('y'):rep(400) }, 'z' }, deep = { [1.5] = 2, [2] = 3, k = 4 } }",
        };
        const char *given = arguments[rng_range(&rng, 0, 3)];
        enum err verdict = ERR_OK;
        for (size_t i = 0; i < 3; i++) {
            if (i == 1) {
                query(nodes[i], "drawn", "f1", given);
                lua_gc(nodes[i]->machines->L, LUA_GCCOLLECT);
            }
            if (i == 2 && c % 3 == 1) {
                restart(nodes[i]);
            }
            if (seed % 3 == 0) {
                use_views(nodes[i]);
            }
            uint64_t began = cpu_time_ms();
            enum err e = apply(nodes[i], "drawn", name, given);
            if (cpu_time_ms() - began > COMMAND_MS_MAX) {
                fail_msg("seed %llu: %s takes too long", (unsigned long long)seed, name);
            }
            compare(seed, name, nodes[i], e, &first, i == 0);
            verdict = e;
        }
        first.err = verdict == ERR_IO ? ERR_IO : ERR_OK;
    }
    buffer_close(&first.result);
    for (size_t i = 0; i < 3; i++) {
        host_free(nodes[i]);
    }
}

static void random_machines_are_deterministic(void **ctx)
{
    (void)ctx;
    for (uint64_t seed = first_seed; seed < first_seed + seeds; seed++) {
        run_seed(seed);
    }
}

int main(int argc, char **argv)
{
    first_seed = argc > 1 ? strtoull(argv[1], NULL, 10) : first_seed;
    seeds = argc > 2 ? strtoull(argv[2], NULL, 10) : argc > 1 ? 1 : seeds;
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(random_machines_are_deterministic),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
