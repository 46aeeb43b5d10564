/* Fails each allocation of a Lua state in turn. The host must not crash or leak (checked under
 * AddressSanitizer), and other apps must keep running. */
#include "host_fixture.h"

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

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(every_allocation_may_fail),
        cmocka_unit_test(garbage_is_collected_before_it_reaches_limit),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
