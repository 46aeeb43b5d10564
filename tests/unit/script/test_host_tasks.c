#include <time.h>

#include "host_fixture.h"

#define MK "local mk = require 'moonkeeper' local log, task = mk.log.info, mk.task\n"

/* Runs the script for ms and checks that each string in `expected` (NULL-terminated) was logged. */
static void expect(const char *source, uint64_t ms, const char *const *expected)
{
    struct fixture f;
    fixture_open(&f);
    struct buffer text = {0};
    buffer_add_format(&text, "%s%s", MK, source);
    load_named(&f, "app", buffer_text(&text));
    run_for(&f, ms);
    for (; *expected != NULL; expected++) {
        assert_logged(&f, *expected);
    }
    assert_not_logged(&f, "NO");
    buffer_close(&text);
    fixture_close(&f);
}
#define EXPECT(source, ms, ...) expect(source, ms, (const char *const[]){__VA_ARGS__, NULL})

static void main_chunk_runs_as_task(void **state)
{
    (void)state;
    EXPECT("log('begin') task.sleep(10) log('end ' .. mk.time.now_ms())", 10, "begin", "end 1010");
}

static void join_returns_results_or_error(void **state)
{
    (void)state;
    EXPECT("local t = task.spawn(function(a, b) task.sleep(5) return a + b, nil, 'x' end, 1, 2)\n"
           "log('results ' .. select('#', t:join()))\n"
           "local a, b, c = t:join() log(a .. tostring(b) .. c)\n"
           "local u = task.spawn(function() error('oops') end)\n"
           "local v, err = u:join() log('err ' .. tostring(v) .. ' ' .. err)\n"
           "local w = task.spawn(function() error(setmetatable({}, {})) end)\n"
           "local _, obj = w:join() log('kind ' .. type(obj))\n"
           "local slow = task.spawn(function() task.sleep(100) end)\n"
           "local r, e = slow:join(5) log(tostring(r) .. ' ' .. e.code) slow:cancel()",
           50, "results 3", "3nilx", "err nil test.lua:5: oops", "kind table", "nil timeout");
}

/* At some depths, a metamethod call would move the stack; see sandbox/concat.c. */
static void errors_concatenate_at_every_stack_depth(void **state)
{
    (void)state;
    EXPECT("local _, e = task.spawn(function() task.sleep(9) end):join(1)\n"
           "local function f(n, x) return n == 0 and 'a' .. x .. 1 .. x .. x or f(n - 1, x) .. '' "
           "end\n"
           "for _, field in ipairs { 'reason', 'code', 'message' } do e[field] = nil\n"
           "  for n = 0, 60 do assert(coroutine.wrap(f)(n, e) == f(0, tostring(e))) end\n"
           "end\n"
           "assert(not pcall(function() return e .. {} end)) log('all equal')",
           10, "all equal");
}

static void concat_metamethod_may_move_the_stack(void **state)
{
    (void)state;
    EXPECT("local function deep(n) return n == 0 and 0 or 1 + deep(n - 1) end\n"
           "local function check(change_stack)\n"
           "  local o = setmetatable({}, { __concat = function(a, b)\n"
           "    change_stack() return type(a):sub(1, 1) .. type(b):sub(1, 1) end })\n"
           "  local function f() deep(300) return 'a' .. o .. 'b' .. o .. o end\n"
           "  for _ = 1, 5 do assert(coroutine.wrap(f)() == 'ats') end\n"
           "end\n"
           "check(function() deep(2000) end) check(collectgarbage)\n"
           "check(function() for _ = 1, 50 do local _ = ('x'):rep(20000) end end)\n"
           "log('intact')",
           100, "intact");
}

static void errors_pass_through_concat_metamethods(void **state)
{
    (void)state;
    EXPECT(
        "local function try(f)\n"
        "  return select(2, pcall(function() return setmetatable({}, { __concat = f }) .. 1 end))\n"
        "end\n"
        "log(try(function(a, b) return a .. b end))\n"
        "log(try(function()\n"
        "  local _ <close> = setmetatable({}, { __close = function() log('closed') end })\n"
        "  error { code = 'mine' } end).code)\n"
        "local plain = {} log(select(2, pcall(function() return plain .. 1 end)))",
        100, "stack overflow", "closed", "mine", "concatenate a table value (upvalue 'plain')");
}

static void unjoined_error_is_reported(void **state)
{
    (void)state;
    EXPECT("mk.on('error', function(ev) log('told ' .. ev.where .. ' ' .. ev.message) end)\n"
           "task.spawn(function() task.sleep(1) error('lost') end)",
           10, "told task test.lua:3: lost", "script error");
}

static void children_are_canceled_with_their_parent(void **state)
{
    (void)state;
    EXPECT("local parent = task.spawn(function()\n"
           "  task.spawn(function()\n"
           "    task.spawn(function() local ok, e = pcall(task.sleep, 1000) log('grandchild ' .. "
           "e.code) end)\n"
           "    local ok, e = pcall(task.sleep, 1000) log('child ' .. e.code)\n"
           "    task.sleep(1) log('NO')\n"
           "  end)\n"
           "end)\n"
           "task.sleep(5) parent:cancel()",
           100, "child canceled", "grandchild canceled");
}

static void child_tasks_outlive_parent_function(void **state)
{
    (void)state;
    EXPECT("local function begin(who)\n"
           "  task.defer(function() log(who .. ' tidies up at ' .. mk.time.now_ms()) end)\n"
           "  task.spawn(function()\n"
           "    task.spawn(function() task.sleep(30) log(who .. ' grandchild') end)\n"
           "    task.sleep(20) log(who .. ' child')\n"
           "  end)\n"
           "  return who .. ' result'\n"
           "end\n"
           "mk.on('my.go', function() begin('hook') end)\n"
           "mk.emit('my.go')\n"
           "mk.timer.after(1, function() begin('timer') end)\n"
           "local t = task.spawn(begin, 'task') log(t:join() .. ' at ' .. mk.time.now_ms())",
           100, "hook child", "hook grandchild", "hook tidies up", "timer child",
           "timer grandchild", "timer tidies up", "task child", "task grandchild",
           "task tidies up at 1030", "task result at 1030");
}

static void tasks_of_main_chunk_outlive_it(void **state)
{
    (void)state;
    EXPECT("task.spawn(function() task.sleep(50) log('still here') end)", 60, "still here");
}

static void cancellation_raises_at_every_later_wait(void **state)
{
    (void)state;
    EXPECT("local t = task.spawn(function()\n"
           "  local function wait(i)\n"
           "    local ok, err = pcall(task.sleep, 100) log(i .. ' ' .. tostring(ok) .. ' ' .. "
           "err.code .. ' ' .. err.message)\n"
           "  end\n"
           "  wait(1)\n wait(2)\n wait(3)\n"
           "end)\n"
           "task.sleep(1) t:cancel('enough') t:join()",
           10, "1 false canceled enough", "2 false canceled enough", "3 false canceled enough");
}

static void task_that_ignores_cancellation_is_killed(void **state)
{
    (void)state;
    EXPECT("local t = task.spawn(function()\n"
           "  local ch = task.channel(1)\n"
           "  pcall(ch.recv, ch) while true do end\n"
           "end)\n"
           "task.sleep(1) t:cancel() local _, err = t:join() log('ended ' .. err.message)",
           6000, "ended killed: exceeded the CPU time limit");
}

static void deferred_functions_run_in_reverse_and_can_block(void **state)
{
    (void)state;
    EXPECT("local t = task.spawn(function()\n"
           "  task.defer(function() log('first') end)\n"
           "  task.defer(function() task.sleep(5) log('second') end)\n"
           "  task.sleep(1000)\n"
           "end)\n"
           "task.sleep(1) t:cancel() local _, err = t:join() log('then ' .. err.code)\n"
           "local u = task.spawn(function() task.defer(function() error('in defer') end) return 1 "
           "end)\n"
           "local v, e = u:join() log(tostring(v) .. e)\n"
           "task.spawn(function() task.defer(function() task.sleep(1e6) log('NO') end) end)",
           20000, "second", "first", "then canceled", "niltest.lua:8: in defer",
           "deferred functions timed out");
}

static void deferred_error_in_failed_task_is_logged(void **state)
{
    (void)state;
    EXPECT("local t = task.spawn(function()\n"
           "  task.defer(function() error('not tidied up') end)\n"
           "  task.sleep(1000)\n"
           "end)\n"
           "task.sleep(1) t:cancel() local _, err = t:join() log('then ' .. err.code)",
           10, "script error", "test.lua:3: not tidied up", "then canceled");
}

static void reraised_cancellation_is_not_logged(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, MK "local t = task.spawn(function()\n"
                "  local _, err\n"
                "  task.defer(function() error(err, 0) end)\n"
                "  _, err = pcall(task.sleep, 1000)\n"
                "  error(err, 0)\n"
                "end)\n"
                "task.sleep(1) t:cancel() t:join() log('over')");
    run_for(&f, 10);
    assert_logged(&f, "over");
    assert_not_logged(&f, "script error");
    fixture_close(&f);
}

static void scope_waits_for_all_tasks(void **state)
{
    (void)state;
    EXPECT("local n = 0\n"
           "local r = task.scope(function(x)\n"
           "  for i = 1, 3 do task.spawn(function() task.sleep(i * 10) n = n + 1 end) end\n"
           "  return x .. '!'\n"
           "end, 'result')\n"
           "log('n ' .. n .. ' ' .. r .. ' at ' .. mk.time.now_ms())\n"
           "local ok, err = pcall(task.scope, function()\n"
           "  task.spawn(function() local ok, e = pcall(task.sleep, 1000) log('sibling ' .. "
           "e.code) end)\n"
           "  task.spawn(function() task.sleep(5) error('one failed') end)\n"
           "  task.sleep(1000) log('NO')\n"
           "end)\n"
           "log(tostring(err)  .. ' at ' .. mk.time.now_ms())\n"
           "local ok, err = pcall(task.scope, function()\n"
           "  task.spawn(function() task.sleep(1000) log('NO') end) error('the scope itself', 0)\n"
           "end)\n"
           "log(tostring(err)  .. ' at ' .. mk.time.now_ms())",
           2000, "n 3 result! at 1030", "sibling canceled", "one failed at 1035",
           "the scope itself at 1035");
}

static void tostring_shows_task_state(void **state)
{
    (void)state;
    EXPECT("local t = task.spawn(function() task.sleep(10) end)\n"
           "task.sleep(1)\n"
           "log(tostring(t):match '%(.*%)') t:join() log(tostring(t):match '%(.*%)')",
           500, "(waiting)", "(ended)");
}

static void with_timeout_cancels_slow_function(void **state)
{
    (void)state;
    EXPECT("log(task.with_timeout(50, function(a) task.sleep(10) return a end, 'in time'))\n"
           "local v, err = task.with_timeout(50, function() task.sleep(60) log('NO') end)\n"
           "log(tostring(v) .. ' ' .. err.code)\n"
           "log(select(2, pcall(task.with_timeout, 50, error, 'raised')))",
           500, "in time", "nil timeout", "raised");
}

#define SLOW                                                                                \
    "local function slow(ms, what)\n"                                                       \
    "  task.defer(function() task.sleep(ms) log(what .. ' at ' .. mk.time.now_ms()) end)\n" \
    "  task.sleep(1e6)\n"                                                                   \
    "end\n"                                                                                 \
    "local function limited(fn)\n"                                                          \
    "  local ok, value, err = pcall(task.with_timeout, 50, fn)\n"                           \
    "  log(tostring(err or value) .. ' at ' .. mk.time.now_ms())\n"                         \
    "end\n"

static void with_timeout_waits_for_cleanup(void **state)
{
    (void)state;
    EXPECT(SLOW
           "limited(function() task.spawn(slow, 300, 'child') slow(100, 'itself') end)\n"
           "limited(function() local _ <close> = task.spawn(slow, 200, 'left') task.sleep(9) "
           "return 'done' end)\n"
           "limited(function() task.spawn(slow, 200, 'other') task.sleep(9) error('no', 0) end)\n"
           "limited(function() pcall(task.sleep, 99) error('instead', 0) end)",
           3000, "child at 1350", "itself at 1450", "timed out after 50 ms at 1450", "left at 1659",
           "done at 1659", "other at 1868", "no at 1868",
           "err=\"instead (at test.lua:13)\" traceback=\"stack traceback:\\n\\t[C]: in global "
           "'error'\\n\\ttest.lua:",
           "timed out after 50 ms at 1918");
}

static void with_timeout_bounds_cleanup_time(void **state)
{
    (void)state;
    EXPECT(SLOW "limited(function() slow(1e6, 'NO') end)\n"
                "limited(function() local _ <close> = task.spawn(slow, 1e6, 'NO') task.sleep(9) "
                "return 'done' end)\n"
                "log(select(2, pcall(task.with_timeout, 500, function() while true do end end)))\n"
                "local t = task.spawn(function()\n"
                "  task.defer(function() log('its caller at ' .. mk.time.now_ms()) end)\n"
                "  task.with_timeout(1e6, slow, 300, 'called')\n"
                "end)\n"
                "task.sleep(1) t:cancel()",
           20000, "timed out after 50 ms at 6050", "killed: did not exit in time", "done at 11059",
           "canceled: killed: exceeded the CPU time limit", "its caller at 11", "called at 11");
}

/* Runs `call` in a task that is canceled after 20 ms. Returns the number of uncaught errors. */
static size_t count_errors_if_canceled(const char *call)
{
    struct fixture f;
    struct buffer text = {0};
    fixture_open(&f);
    buffer_add_format(&text,
                      MK SLOW "local function fail() task.sleep(10) error 'failed' end\n"
                              "local caller = task.spawn(function() %s end)\n"
                              "task.sleep(20) caller:cancel()",
                      call);
    load(&f, buffer_text(&text));
    run_for(&f, 200);
    size_t errors = 0;
    for (const char *at = buffer_text(&f.logged); (at = strstr(at, "script error")) != NULL; at++) {
        errors++;
    }
    buffer_close(&text);
    fixture_close(&f);
    return errors;
}

static void canceling_a_caller_does_not_make_the_error_of_its_block_uncaught(void **state)
{
    (void)state;
    static const char *const calls[] = {
        "pcall(task.scope, function() task.spawn(slow, 50, '') fail() end)",
        "pcall(task.scope, function() task.spawn(slow, 50, '') task.spawn(fail) end)",
        "pcall(task.scope, task.scope, function() task.spawn(fail) slow(50, '') end)",
        "pcall(task.with_timeout, 100, function() task.spawn(slow, 50, '') fail() end)",
        /* The block fails after the timeout has woken the caller, but before the caller runs. */
        "task.spawn(function() task.sleep(9) for _ = 1, 400000 do end end)\n"
        "pcall(task.with_timeout, 11, fail)",
        /* The cancellation arrives between two waits, as it does for a preempted task. */
        "local me = require('moonkeeper.core').current()\n"
        "pcall(task.scope, task.spawn, function() me:cancel() error() end)",
        "require('moonkeeper.core').current():cancel() pcall(task.scope, error)",
        "pcall(task.scope, function() task.defer(function() task.sleep(50) end) task.defer(fail) "
        "end)",
        "pcall(task.with_timeout, 15, task.scope, function() task.spawn(fail) slow(50, '') end)",
    };
    for (size_t i = 0; i < sizeof calls / sizeof *calls; i++) {
        if (count_errors_if_canceled(calls[i]) > 0) {
            fail_msg("uncaught error in %s", calls[i]);
        }
    }
    assert_int_equal(
        count_errors_if_canceled("task.scope(function() task.spawn(fail) slow(50, '') end)"), 1);
    assert_int_equal(
        count_errors_if_canceled("pcall(task.scope, function() pcall(task.sleep, 99) error() end)"),
        1);
}

static void errors_that_no_caller_can_catch_are_reported(void **state)
{
    (void)state;
#define CLEANUP "local function cleanup() task.defer(function() task.sleep(50) error() end) end\n"
    static const char *const calls[] = {
        CLEANUP "pcall(task.scope, function() task.spawn(cleanup) task.spawn(fail) end)",
        CLEANUP "task.scope(function() task.spawn(cleanup) end)",
        CLEANUP "task.scope(cleanup)",
        CLEANUP "pcall(task.scope, cleanup)",
        ("local me = require('moonkeeper.core').current()\n"
         "task.scope(task.spawn, function() me:cancel() error() end)"),
    };
#undef CLEANUP
    for (size_t i = 0; i < sizeof calls / sizeof *calls; i++) {
        if (count_errors_if_canceled(calls[i]) != 1) {
            fail_msg("expected one uncaught error in %s", calls[i]);
        }
    }
}

static void map_preserves_order_and_limits_concurrency(void **state)
{
    (void)state;
    EXPECT(
        "local now, most = 0, 0\n"
        "local r = task.map({5, 1, 4, 2, 3}, 2, function(x, i)\n"
        "  now = now + 1 most = math.max(most, now) task.sleep(x) now = now - 1 return x * 10 + i\n"
        "end)\n"
        "log(table.concat(r, ' ') .. ' most ' .. most)\n"
        "log(tostring(select(2, pcall(task.map, {1}, 1, function() error('bad item', 0) end))))",
        100, "51 12 43 24 35 most 2", "bad item");
}

static void map_returns_the_errors_of_failed_calls(void **state)
{
    (void)state;
    EXPECT("local _, _, errors, r = task.map({1, 2, 3}, 2, function(x)\n"
           "  if x == 2 then return nil, 'refused' end return x, 'extra'\n"
           "end)\n"
           "log(('%s %s %s %s'):format(r[1], r[3], errors[1], errors[2]))\n"
           "log('count ' .. select('#', task.map({1}, 1, tostring)))",
           10, "1 3 nil refused", "count 1");
}

static void events_and_channels_wake_waiters(void **state)
{
    (void)state;
    EXPECT("local e = task.event()\n"
           "for i = 1, 2 do task.spawn(function() log(i .. ' waited ' .. tostring(e:wait())) end) "
           "end\n"
           "task.sleep(1) log('timeout ' .. tostring(e:wait(5))) e:set()\n"
           "log('set ' .. tostring(e:wait(0)))\n"
           "local c, got = task.channel(2), {}\n"
           "local p = task.spawn(function() for i = 1, 6 do c:send(i) got[#got + 1] = 's' .. i end "
           "end)\n"
           "task.sleep(1) for i = 1, 6 do got[#got + 1] = 'r' .. c:recv() end\n"
           "p:join() log(table.concat(got, ' '))\n"
           "local v, err = c:recv(3) log(tostring(v) .. ' ' .. err.code)",
           100, "1 waited true", "2 waited true", "timeout false", "set true", "s1 s2 r1 r2",
           "nil timeout");
}

/* Tasks are preempted every 1,000 instructions here. The loop moves that point through the wait
 * functions. */
static void preemption_loses_no_wakeup(void **state)
{
    (void)state;
    struct fixture f;
    fixture_init(&f);
    struct script_options options = fixture_options(&f);
    options.limits.slice_us = 10;
    f.host = script_host_new(&options);
    load(&f, MK "local lost = 0\n"
                "for steps = 1, 1100 do\n"
                "  local event, channel, count = task.event(), task.channel(1), 0\n"
                "  local waiter = task.spawn(function()\n"
                "    for _ = 1, steps do end\n"
                "    if not event:wait(1) then lost = lost + 1 end\n"
                "  end)\n"
                "  local reader = task.spawn(function()\n"
                "    for _ = 1, steps do end\n"
                "    if not channel:recv(1) then lost = lost + 1 end\n"
                "  end)\n"
                "  task.spawn(function() event:set() channel:send(1) end)\n"
                "  waiter:join() reader:join()\n"
                "end\n"
                "log('lost ' .. lost)");
    run_for(&f, 10000);
    assert_logged(&f, "lost 0");
    fixture_close(&f);
}

static void canceled_waiter_consumes_no_wakeup(void **state)
{
    (void)state;
    EXPECT("local c = task.channel(1)\n"
           "local a = task.spawn(function() c:recv() log('NO') end)\n"
           "local b = task.spawn(function() log('b got ' .. c:recv()) end)\n"
           "task.sleep(1) a:cancel() c:send('x') a:join() b:join()",
           100, "b got x");
}

static void timers_fire_do_not_overlap_and_survive_errors(void **state)
{
    (void)state;
    EXPECT("local n, busy = 0, false\n"
           "local t = mk.timer.every(10, function()\n"
           "  n = n + 1 log('tick ' .. n .. ' at ' .. mk.time.now_ms())\n"
           "  if n == 2 then error('in a timer') end\n"
           "  if n == 3 then while true do end end\n"
           "  if n == 4 then task.sleep(25) end\n"
           "end)\n"
           "mk.timer.after(300, function() t:cancel() log('canceled at ' .. n) end)\n"
           "mk.timer.after(400, function() log('still ' .. n) end)\n"
           "local x = mk.timer.after(5, function() log('NO') end) x:cancel()",
           500, "tick 1 at 1010", "tick 2 at 1020", "in a timer", "tick 3 at 1030",
           "tick 4 at 1140", "tick 5 at 1170", "canceled at 17", "still 17", "where=timer");
}

static void timer_made_in_hook_outlives_call(void **state)
{
    (void)state;
    EXPECT("mk.on('my.go', function() mk.timer.after(20, function() log('later') end) end)\n"
           "mk.emit('my.go')",
           100, "later");
}

static void failed_wrap_behaves_as_in_lua(void **state)
{
    (void)state;
    EXPECT("local function closer(f) return setmetatable({}, { __close = f }) end\n"
           "local f = coroutine.wrap(function() error 'first' end)\n"
           "log(select(2, pcall(f))) log(select(2, pcall(f)))\n"
           "log(select(2, pcall(coroutine.wrap(function()\n"
           "  local _ <close> = closer(function() error 'flush failed' end) error 'NO' end))))\n"
           "local function nest()\n"
           "  local co = coroutine.create(function()\n"
           "    local _ <close> = closer(nest) coroutine.yield() end)\n"
           "  coroutine.resume(co) assert(coroutine.close(co))\n"
           "end\n"
           "log(select(2, pcall(nest)))\n"
           "local count = coroutine.wrap(function() for i = 1, 1e3 do coroutine.yield(i) end end)\n"
           "local function deepen() return ('x'):gsub('x', deepen) end\n"
           "count() xpcall(deepen, function() pcall(count) end) log('alive ' .. type(count()))",
           10, "test.lua:3: first", "cannot resume dead coroutine", "flush failed", "alive number",
           "C stack overflow");
}

static void only_files_that_do_not_test_for_ngx_see_it(void **state)
{
    (void)state;
    EXPECT("if not ngx.config then return end shared = ngx.md5 '' log(_G.shared .. type(_G['n' .. "
           "'gx']))",
           10, "d41d8cd98f00b204e9800998ecf8427enil");
    EXPECT("if ngx and ngx.get_phase() == 'init' then log(type(ngx.socket)) end", 10, "table");
    EXPECT("if ngx then log(ngx.location.capture) end log 'plain'", 10, "plain");
    EXPECT("local ngx = ngx log(ngx\nand ngx.var.uri or 'plain')", 10, "plain");
    EXPECT("log((ngx or {}).null or 'plain') return false and ngx.null", 10, "plain");
    EXPECT("log(type(ngx) == 'table' and ngx.var.uri or 'plain')", 10, "plain");
    EXPECT("log(ngx == nil and 'plain' or ngx.var.uri)", 10, "plain");
    EXPECT("log(ngx ~= nil and ngx.var.uri or 'plain')", 10, "plain");
}

static void coroutines_may_wait(void **state)
{
    (void)state;
    EXPECT(
        "local gen = coroutine.wrap(function()\n"
        "  for i = 1, 3 do task.sleep(10) coroutine.yield(i) end\n"
        "end)\n"
        "local r = {} for i in gen do r[#r + 1] = i end\n"
        "log(table.concat(r, ',') .. ' at ' .. mk.time.now_ms())\n"
        "local co = coroutine.create(function(a) local b = coroutine.yield(a + 1)\n"
        "  task.sleep(5) return b .. '!' end)\n"
        "log(select(2, coroutine.resume(co, 1)) .. ' ' .. select(2, coroutine.resume(co, 'x'))\n"
        "  .. ' ' .. coroutine.status(co) .. ' ' .. select(2, coroutine.resume(co)))\n"
        "log(tostring(select(2, pcall(coroutine.wrap(function() error('inner', 0) end)))))\n"
        "local c2 = coroutine.create(function() local x <close> = setmetatable({}, {__close = "
        "function()\n"
        "  log('closed') end}) coroutine.yield() end)\n"
        "coroutine.resume(c2) log(tostring(coroutine.close(c2)) .. ' ' .. coroutine.status(c2))\n"
        "log(select(2, pcall(coroutine.yield)))",
        100, "1,2,3 at 1030", "2 x! dead cannot resume dead coroutine", "inner", "closed",
        "true dead", "attempt to yield from outside a coroutine");
}

static void script_cannot_resume_task(void **state)
{
    (void)state;
    EXPECT("local self = coroutine.running()\n"
           "local inner\n"
           "local t = task.spawn(function()\n"
           "  inner = coroutine.create(function() task.sleep(100) log('slept') end)\n"
           "  log('inner ' .. tostring(coroutine.resume(inner)))\n"
           "end)\n"
           "task.sleep(1)\n"
           "log('1 ' .. tostring(select(2, coroutine.resume(inner))) .. ' ' .. "
           "coroutine.status(inner))\n"
           "log('2 ' .. tostring(select(2, pcall(coroutine.close, inner))))\n"
           "task.spawn(function()\n"
           "  log('3 ' .. tostring(select(2, coroutine.resume(self))))\n"
           "  log('4 ' .. tostring(select(2, pcall(coroutine.close, self))))\n"
           "end)\n",
           200, "1 cannot resume non-suspended coroutine normal",
           "2 cannot close a normal coroutine", "3 cannot resume non-suspended coroutine",
           "4 cannot close a normal coroutine", "slept", "inner true");
}

static void blocking_across_c_call_raises_error(void **state)
{
    (void)state;
    EXPECT(
        "local _, e = pcall(table.sort, {3, 2, 1}, function() task.sleep(1) end) log('1 ' .. e)\n"
        "local _, e = pcall(table.sort, {3, 2, 1}, function()\n"
        "  coroutine.wrap(function() task.sleep(1) end)() end) log('2 ' .. e)\n"
        "package.preload.m = function() task.sleep(1) end\n"
        "local _, e = pcall(require, 'm') log('3 ' .. e)",
        10, "1 test.lua:2: cannot block", "cannot block across a C-call boundary",
        "3 test.lua:5: cannot block");
}

#define COMPUTE "local function compute(ms) for _ = 1, ms * 100000 do end end\n"

static void long_computation_is_preempted_only_for_other_apps(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load_named(&f, "other", MK "task.sleep(20) log('other app')");
    load_named(&f, "app",
               MK COMPUTE "task.spawn(function() task.sleep(20) log('same app') end)\n"
                          "task.spawn(function() compute(50) log('computed') end)");
    run_for(&f, 40);
    assert_logged(&f, "other app");
    assert_not_logged(&f, "computed");
    assert_not_logged(&f, "same app");
    run_for(&f, 40);
    assert_logged(&f, "computed");
    assert_logged(&f, "same app");
    fixture_close(&f);
}

static void hooks_and_close_handlers_wait_for_a_computation(void **state)
{
    (void)state;
    EXPECT(COMPUTE
           "local core, busy = require 'moonkeeper.core', false\n"
           "local function report(what) log(busy and 'NO' or what) end\n"
           "mk.on('test.event', function() report 'hook ran' end)\n"
           "local victim = task.spawn(function()\n"
           "  local _ <close> = setmetatable({}, { __close = function() report 'closed' end })\n"
           "  task.sleep(1000)\n"
           "end)\n"
           "task.sleep(1)\n"
           "busy = true\n"
           "mk.emit 'test.event'\n"
           "core.set_expiry(victim, 0)\n"
           "coroutine.wrap(compute)(50)\n"
           "busy = false",
           100, "hook ran", "closed");
}

static void draining_a_channel_lets_other_tasks_run(void **state)
{
    (void)state;
    EXPECT(COMPUTE "local queue, left = task.channel(100), 100\n"
                   "for i = 1, 100 do queue:send(i) end\n"
                   "mk.timer.after(10, function() log(left > 0 and 'timer ran' or 'NO') end)\n"
                   "while left > 0 do queue:recv() compute(1) left = left - 1 end",
           200, "timer ran");
}

static void slow_task_is_logged_and_then_killed_by_default(void **state)
{
    (void)state;
    struct fixture f;
    fixture_init(&f);
    struct script_options options = fixture_options(&f);
    options.limits.budget_us = 0;
    f.host = script_host_new(&options);
    /* Each caught error costs 100 microseconds of simulated time. */
    load_named(&f, "app",
               MK "local function compute(ms) for _ = 1, ms * 10 do pcall(error) end end\n"
                  "task.sleep(100) compute(90) task.sleep(200)\n"
                  "compute(900) log('survived') task.checkpoint() compute(1100)");
    run_for(&f, 300);
    assert_not_logged(&f, "slow");
    run_for(&f, 300);
    assert_logged(&f, "task is slow to yield");
    assert_logged(&f, "main chunk (at test.lua:2)");
    clear_log(&f);
    run_for(&f, 4000);
    assert_logged(&f, "survived");
    assert_logged(&f, "exceeded the CPU time limit of 1000 ms");
    assert_not_logged(&f, "slow"); /* The warning is rate-limited. */
    fixture_close(&f);
}

/* Returns the CPU time until the text is logged. */
static clock_t run_until_logged(struct fixture *f, const char *text)
{
    const clock_t start = clock();
    while (!was_logged(f, text)) {
        f->now_us++;
        script_host_run(f->host);
    }
    return clock() - start;
}

/* A cancellation cannot be preempted, so it must not take quadratic time. */
static void canceling_a_chain_costs_far_less_than_building_it(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load_named(&f, "app",
               MK "local root\n"
                  "local function poll(n)\n"
                  "  if n > 0 then task.spawn(poll, n - 1) return end\n"
                  "  log('built') task.sleep(1) root:cancel() log('canceled')\n"
                  "end\n"
                  "root = task.spawn(poll, 5000)");
    const clock_t building = run_until_logged(&f, "built");
    const clock_t canceling = run_until_logged(&f, "canceled");
    assert_true(8 * canceling < building); /* The ratio is about 40, and 2 with the bug. */
    fixture_close(&f);
}

static void checkpoint_resets_cpu_budget(void **state)
{
    (void)state;
    EXPECT(
        "for i = 1, 10 do local n = 0 for j = 1, 1000000 do n = n + j end task.checkpoint() end\n"
        "log('through')",
        1000, "through");
}

/* Channel operations reset the CPU budget even when they do not block. */
static void draining_full_channel_is_not_killed(void **state)
{
    (void)state;
    EXPECT("local function work() local n = 0 for i = 1, 200000 do n = n + i end end\n"
           "local queue = task.channel(100)\n"
           "for i = 1, 100 do work() queue:send(i) end\n"
           "log('sent')\n"
           "for i = 1, 100 do queue:recv() work() end\n"
           "log('received')\n"
           "task.spawn(function() while true do work() end end)",
           2000, "sent", "received", "killed: exceeded the CPU time limit");
}

static void sandbox_restricts_standard_library(void **state)
{
    (void)state;
    EXPECT("local function try(tag, ...) log(tag .. ' ' .. tostring(select(2, pcall(...)))) end\n"
           "try('1', os.exit) try('2', io.open, 'x') try('3', io.lines, 'x') try('4', io.read)\n"
           "try('5', setmetatable, {}, {__gc = function() end})\n"
           "log('6 ' .. tostring(load('\\27Lua')) .. tostring(load('x =')))\n"
           "log('7 ' .. tostring(string.dump) .. tostring(dofile) .. tostring(debug.sethook) .. "
           "tostring(package.loadlib))\n"
           "log('8 ' .. load('return ...', 'n', 'b', {})(42))\n"
           "log('9 ' .. tostring(pcall(require, 'no.such.module')))\n"
           "log('10 ' .. tostring(require 'moonkeeper' == mk) .. tostring(require "
           "'moonkeeper.api.kv' == "
           "mk.kv))\n"
           "log('11 ' .. os.date('%Y') .. ' ' .. os.time() .. ' ' .. tostring(os.getenv('HOME')))\n"
           "print('printed', 1, nil, {} ~= nil)",
           10, "1 os.exit is not available", "2 io.open is not available",
           "3 io.lines is not available", "4 io.read is not available", "5 table", "6 nilnil",
           "7 nilnilnilnil", "8 42", "9 false", "10 truetrue", "11 2023 1700000001 nil",
           "printed 1 nil true");
}

static void iteration_is_ordered_in_simulation(void **state)
{
    (void)state;
    EXPECT(
        "local t = {b = 1, a = 2, [3] = 3, [1] = 1, [2.5] = 2, c = 3, [-1] = 0}\n"
        "local r = {} for k in pairs(t) do r[#r + 1] = tostring(k) end log(table.concat(r, ' '))\n"
        "local r = {} for k in next, t do r[#r + 1] = tostring(k) end log('next ' .. "
        "table.concat(r, ' '))\n"
        "for k in pairs(t) do t[k] = nil end log('empty ' .. tostring(next(t)))\n"
        "local p = setmetatable({}, {__pairs = function() return function(_, k)\n"
        "  task.sleep(1) if not k then return 'own' end end end})\n"
        "for k in pairs(p) do log(k .. ' pairs') end",
        10, "-1 1 3 2.5 a b c", "next -1 1 3 2.5 a b c", "empty nil", "own pairs");
    EXPECT("local r = {} for _, v in pairs {[true] = 3, b = 2, [print] = 3, a = 1} do\n"
           "  r[#r + 1] = v end log(table.concat(r))",
           10, "1233");
}

/* Exercises possible sources of nondeterminism: string keys, random numbers, timers and competing
 * tasks. */
static const char *const busy =
    MK "local names = {}\n"
       "for i = 1, 40 do names['name' .. math.random(1 << 30)] = i end\n"
       "math.randomseed()\n"
       "for name, i in pairs(names) do\n"
       "  task.spawn(function()\n"
       "    task.sleep(math.random(0, 3)) log(name .. ' ' .. i .. ' at ' .. mk.time.now_ms())\n"
       "    mk.emit('my.event', {name = name, list = names})\n"
       "  end)\n"
       "end\n"
       "mk.on('my.event', function(ev) for k, v in next, ev.payload.list do\n"
       "  if math.random(30) == 1 then log(k .. v) end end end)\n"
       "mk.on('my.event', function(ev) task.sleep(1) log('slow ' .. ev.payload.name, "
       "ev.payload.list) end)\n"
       "local c = task.channel(2)\n"
       "for i = 1, 3 do task.spawn(function() for j = 1, 9 do c:send(i * 10 + j) task.sleep(i) end "
       "end) end\n"
       "for i = 1, 27 do local v = c:recv() if v % 7 == 0 then for i = 1, 1e6 do end end log('c ' "
       ".. v) end\n"
       "mk.timer.every(2, function() log('tick ' .. tostring(os.time())) end)\n";

static void equal_seeds_give_equal_runs(void **state)
{
    (void)state;
    struct fixture f[3];
    for (int i = 0; i < 3; i++) {
        fixture_open(&f[i]);
        if (i == 2) {
            rng_seed(&f[i].rng, 43);
        }
        load_named(&f[i], "app", busy);
        run_for(&f[i], 1000);
    }
    assert_true(f[0].logged.size > 10000);
    assert_string_equal(buffer_text(&f[0].logged), buffer_text(&f[1].logged));
    assert_string_not_equal(buffer_text(&f[0].logged), buffer_text(&f[2].logged));
    for (int i = 0; i < 3; i++) {
        fixture_close(&f[i]);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(main_chunk_runs_as_task),
        cmocka_unit_test(join_returns_results_or_error),
        cmocka_unit_test(errors_concatenate_at_every_stack_depth),
        cmocka_unit_test(concat_metamethod_may_move_the_stack),
        cmocka_unit_test(errors_pass_through_concat_metamethods),
        cmocka_unit_test(unjoined_error_is_reported),
        cmocka_unit_test(children_are_canceled_with_their_parent),
        cmocka_unit_test(child_tasks_outlive_parent_function),
        cmocka_unit_test(tasks_of_main_chunk_outlive_it),
        cmocka_unit_test(cancellation_raises_at_every_later_wait),
        cmocka_unit_test(task_that_ignores_cancellation_is_killed),
        cmocka_unit_test(deferred_functions_run_in_reverse_and_can_block),
        cmocka_unit_test(deferred_error_in_failed_task_is_logged),
        cmocka_unit_test(reraised_cancellation_is_not_logged),
        cmocka_unit_test(scope_waits_for_all_tasks),
        cmocka_unit_test(tostring_shows_task_state),
        cmocka_unit_test(with_timeout_cancels_slow_function),
        cmocka_unit_test(with_timeout_waits_for_cleanup),
        cmocka_unit_test(with_timeout_bounds_cleanup_time),
        cmocka_unit_test(canceling_a_caller_does_not_make_the_error_of_its_block_uncaught),
        cmocka_unit_test(errors_that_no_caller_can_catch_are_reported),
        cmocka_unit_test(map_preserves_order_and_limits_concurrency),
        cmocka_unit_test(map_returns_the_errors_of_failed_calls),
        cmocka_unit_test(events_and_channels_wake_waiters),
        cmocka_unit_test(preemption_loses_no_wakeup),
        cmocka_unit_test(canceled_waiter_consumes_no_wakeup),
        cmocka_unit_test(timers_fire_do_not_overlap_and_survive_errors),
        cmocka_unit_test(timer_made_in_hook_outlives_call),
        cmocka_unit_test(failed_wrap_behaves_as_in_lua),
        cmocka_unit_test(only_files_that_do_not_test_for_ngx_see_it),
        cmocka_unit_test(coroutines_may_wait),
        cmocka_unit_test(script_cannot_resume_task),
        cmocka_unit_test(blocking_across_c_call_raises_error),
        cmocka_unit_test(long_computation_is_preempted_only_for_other_apps),
        cmocka_unit_test(hooks_and_close_handlers_wait_for_a_computation),
        cmocka_unit_test(draining_a_channel_lets_other_tasks_run),
        cmocka_unit_test(slow_task_is_logged_and_then_killed_by_default),
        cmocka_unit_test(canceling_a_chain_costs_far_less_than_building_it),
        cmocka_unit_test(checkpoint_resets_cpu_budget),
        cmocka_unit_test(draining_full_channel_is_not_killed),
        cmocka_unit_test(sandbox_restricts_standard_library),
        cmocka_unit_test(iteration_is_ordered_in_simulation),
        cmocka_unit_test(equal_seeds_give_equal_runs),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
