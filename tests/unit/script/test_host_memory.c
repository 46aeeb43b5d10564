/* Fails each allocation of a Lua state in turn. The host must not crash or leak (checked under
 * AddressSanitizer), and other apps must keep running. */
#include "host_fixture.h"
#include "script/core/app.h"

static const char *const script =
    "local mk = require 'moonkeeper'\n"
    "local hook = mk.on('my.event', function(ev)\n"
    "  local t <close> = setmetatable({}, {__close = function() end})\n"
    "  mk.task.sleep(1) mk.log.info('event ' .. ev.payload.n, {n = ev.payload.n})\n"
    "end, {name = 'h'})\n"
    "mk.on('error', function(ev) mk.log.info(ev.message) end)\n"
    "mk.on('commit', function(ev) mk.log.info('commit ' .. ev.index) end)\n"
    "mk.while_leader('w', function(lead)\n"
    "  mk.timer.every(5, function() end) mk.on('my.event', function() lead:check() end)\n"
    "  mk.task.sleep(1000) end)\n"
    "mk.emit('my.event', {n = 1, text = 'some text', list = {1, 2, 3}})\n"
    "mk.timer.every(3, function() error('in a timer') end)\n"
    "local r = mk.task.map({1, 2}, 2, function(x) mk.task.sleep(x) return x end)\n"
    "local co = coroutine.wrap(function() mk.task.sleep(1) coroutine.yield(1) error('x') end)\n"
    "co() pcall(co)\n"
    "mk.task.with_timeout(1, mk.task.sleep, 10)\n"
    "local ch = mk.task.channel(1) mk.task.spawn(function() ch:send(mk.json.encode{a = 1}) end) "
    "ch:recv()\n"
    "mk.raft.propose('kv', 'set', {key = 'k', value = mk.null})\n"
    "mk.config.get('a.b') mk.raft.status() mk.info() hook:remove()\n";

static void reply(struct fixture *f, struct script_request *request)
{
    if (strcmp(request->method, "propose") == 0) {
        struct buffer result = {0};
        write_map(&result, 1);
        write_text(&result, "version");
        write_u64(&result, 3);
        script_host_reply(f->host, request->id, ERR_OK, NULL, slice_copy(buffer_bytes(&result)));
        buffer_close(&result);
        struct script_commit commit = {
            .index = 1, .term = 1, .entry = slice_copy(bytes_of("\xc0", 1))};
        script_host_commit(f->host, &commit);
        slice_close(&commit.entry);
    }
}

/* Runs the script with its n-th allocation failing. Returns false if it made fewer allocations. */
static bool run_with_failed_allocation(uint64_t n)
{
    struct fixture f;
    fixture_init(&f);
    f.reply = reply;
    struct script_options options = fixture_options(&f);
    f.host = script_host_new(&options);
    f.host->fail_after = n + 1;
    struct script_app app = {.name = "app", .path = "test.lua", .source = script};
    struct errmsg errmsg = {0};
    bool rejected = true;
    enum err err = script_host_load(f.host, &app, &errmsg);
    if (err == ERR_OK) {
        lead(&f, 3, 17, 0);
        run_for(&f, 20);
        follow(&f, 4, "n2");
        run_for(&f, 20);
        rejected = TAILQ_FIRST(&f.host->apps)->memory.fail_after == 0;
    } else {
        assert_int_equal(err, ERR_TOO_LARGE);
    }
    if (n % 64 == 1) {
        f.host->fail_after = 0;
        load_named(&f, "other", "require 'moonkeeper'.log.info('the other runs')");
        run_for(&f, 1);
        assert_logged(&f, "the other runs");
    }
    fixture_close(&f);
    return rejected;
}

static void every_allocation_may_fail(void **state)
{
    (void)state;
    const char *text = getenv("MK_STRIDE"); /* Only every n-th allocation fails. */
    uint64_t stride = text != NULL ? strtoull(text, NULL, 10) : 1, n = 1;
    while (run_with_failed_allocation(n)) {
        n += stride;
    }
    printf("injected %llu allocation failures\n", (unsigned long long)(n / stride));
    assert_true(n > 1000);
}

/* Reaching the limit triggers an emergency collection, which blocks all scripts. */
static void garbage_is_collected_before_it_reaches_limit(void **state)
{
    (void)state;
    struct fixture f;
    fixture_init(&f);
    struct script_options options = fixture_options(&f);
    options.limits.memory_bytes = 8u << 20;
    f.host = script_host_new(&options);
    load(&f, "local mk, live, most = require 'moonkeeper', {}, 0\n"
             "while collectgarbage('count') < 5000 do\n"
             "  for i = 1, 100 do live[#live + 1] = {i} end\n"
             "  mk.task.sleep(1)\n"
             "end\n"
             "for _ = 1, 2000 do\n"
             "  for i = 1, 100 do local garbage = {i} end\n"
             "  most = math.max(most, collectgarbage('count'))\n"
             "  mk.task.sleep(1)\n"
             "end\n"
             "mk.log.info(most < 7500 and 'in time' or 'late: ' .. most)");
    run_for(&f, 10000);
    assert_logged(&f, "in time");
    fixture_close(&f);
}

/* Defines churn(megabytes), which allocates short-lived strings over many runs of the host. */
#define CHURN                                               \
    "local mk = require 'moonkeeper'\n"                     \
    "local function churn(megabytes)\n"                     \
    "  for _ = 1, megabytes do\n"                           \
    "    for _ = 1, 64 do local _ = ('x'):rep(16384) end\n" \
    "    mk.task.sleep(1)\n"                                \
    "  end\n"                                               \
    "end\n"

static void only_small_heap_is_collected_by_generations(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load_named(&f, "app",
               CHURN "churn(20)\n"
                     "mk.on('my.event', function() kept = ('x'):rep(5 << 20) churn(20) end)");
    run_for(&f, 1000);
    const struct app *app = app_find(f.host, "app");
    assert_true(app->collector.is_generational);
    post(&f, "my.event", "n", 1);
    run_for(&f, 1000);
    assert_false(app->collector.is_generational);
    fixture_close(&f);
}

static void busy_app_frees_old_objects(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, CHURN "local old = {}\n"
                   "local weak = setmetatable({old}, {__mode = 'v'})\n"
                   "churn(20) old = nil churn(20)\n"
                   "mk.log.info(weak[1] and 'kept' or 'freed')");
    run_for(&f, 1000);
    assert_logged(&f, "freed");
    fixture_close(&f);
}

static void steps_of_busy_app_finish_a_cycle(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, CHURN "churn(20)\n"
                   "for _ = 1, 1000 do\n"
                   "  if collectgarbage('step') then return mk.log.info('cycle finished') end\n"
                   "end");
    run_for(&f, 1000);
    assert_logged(&f, "cycle finished");
    fixture_close(&f);
}

static uint32_t refusals;

static void count_refusal(struct memory *memory, size_t held_bytes)
{
    (void)memory;
    (void)held_bytes;
    refusals++;
}

/* Loads an app with 200 hooks for "my.event". */
static struct app *load_many_hooks(struct fixture *f)
{
    load(f, "local mk, calls = require 'moonkeeper', 0\n"
            "for i = 1, 200 do\n"
            "  mk.on('my.event', function()\n"
            "    calls = calls + 1\n"
            "    if calls == 200 then mk.log.info('all hooks ran') end\n"
            "  end)\n"
            "end");
    return TAILQ_FIRST(&f->host->apps);
}

static void assert_hooks_run(struct fixture *f)
{
    post(f, "my.event", "n", 1);
    settle(f);
    assert_logged(f, "all hooks ran");
}

/* Each refusal costs a full collection, during which no other app runs. */
static void full_heap_is_not_collected_for_each_hook(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    struct app *app = load_many_hooks(&f);
    const size_t limit_bytes = app->memory.limit_bytes;
    lua_gc(app->main, LUA_GCCOLLECT);
    memory_set_limit(&app->memory, app->memory.used_bytes);
    app->memory.on_refusal = count_refusal;
    post(&f, "my.event", "n", 1);
    settle(&f);
    assert_in_range(refusals, 1, 10);

    memory_set_limit(&app->memory, limit_bytes);
    assert_hooks_run(&f);
    fixture_close(&f);
}

static int build_endless_argument(lua_State *L)
{
    lua_newtable(L);
    for (lua_Integer i = 1; i < LUA_MAXINTEGER; i++) {
        lua_newuserdatauv(L, 100000, 0);
        lua_rawseti(L, -2, i);
    }
    return 0;
}

static void oversized_argument_fails_only_its_own_start(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    assert_false(app_protect_start(load_many_hooks(&f), build_endless_argument, NULL));
    assert_hooks_run(&f);
    fixture_close(&f);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(every_allocation_may_fail),
        cmocka_unit_test(garbage_is_collected_before_it_reaches_limit),
        cmocka_unit_test(only_small_heap_is_collected_by_generations),
        cmocka_unit_test(busy_app_frees_old_objects),
        cmocka_unit_test(steps_of_busy_app_finish_a_cycle),
        cmocka_unit_test(full_heap_is_not_collected_for_each_hook),
        cmocka_unit_test(oversized_argument_fails_only_its_own_start),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
