/* Tests the CPU and memory limits of scripts. Exceeding a limit must not affect other hooks or the
 * host. */
#include "host_fixture.h"

/* Uses a low memory limit so that tests reach it quickly. */
static void open_with_memory_limit(struct fixture *f)
{
    fixture_init(f);
    struct script_options options = fixture_options(f);
    options.limits.memory_bytes = 8u << 20;
    f->host = script_host_new(&options);
}

/* Runs `body` in a hook. Checks that the hook is aborted, `error` is logged, and other hooks still
 * run. */
static void expect_killed(const char *body, const char *error)
{
    struct fixture f;
    open_with_memory_limit(&f);
    struct buffer source = {0};
    buffer_add_format(&source,
                      "local mk = require 'moonkeeper'\n"
                      "mk.on('my.spin', function() %s\n mk.log.info('it came back') end)\n"
                      "mk.on('my.spin', function() mk.log.info('the other hook') end)\n"
                      "mk.on('my.ok', function() mk.log.info('alive') end)\n"
                      "mk.emit('my.spin')\n",
                      body);
    load_named(&f, "app", buffer_text(&source));
    run_for(&f, 400);
    assert_logged(&f, "the other hook");
    assert_not_logged(&f, "it came back");
    assert_logged(&f, error);
    struct script_stats stats;
    script_host_stats(f.host, &stats);
    assert_int_equal(stats.tasks, 0);
    assert_int_equal(stats.hook_errors, 1);
    load_named(&f, "second", "require 'moonkeeper'.emit('my.ok')");
    run_for(&f, 10);
    assert_logged(&f, "alive");
    buffer_close(&source);
    fixture_close(&f);
}

#define KILLED "exceeded the CPU time limit of 100 ms"

static void infinite_loop_is_killed(void **state)
{
    (void)state;
    expect_killed("while true do end", KILLED);
}

static void kill_reports_current_line(void **state)
{
    (void)state;
    expect_killed("local x\nwhile true do\nx = 1\nend", KILLED " (at ");
    expect_killed("coroutine.wrap(function() while true do end end)()", " (at ");
}

static void every_failure_names_its_line(void **state)
{
    (void)state;
    expect_killed("\nerror { reason = 1 }", "a table value) (at test.lua:3)");
    expect_killed("\nerror('bare', 0)", "bare (at test.lua:3)");
    expect_killed("\nerror 'own'", "err=\"test.lua:3: own\"");
    expect_killed("local t = {}\nwhile true do t[#t + 1] = ('x'):rep(9999) .. #t end",
                  "not enough memory (at test.lua:3)");
    expect_killed("table.sort({ 1, 2 }, function()\nwhile true do end end)",
                  KILLED " (at test.lua:3)");
    expect_killed("\nwhile true do end", KILLED " (at test.lua:3)");
    expect_killed("\nwhile true do mk.unstable.sorted_keys(_G) end", KILLED " (at test.lua:3)");
}

/* These C functions execute no Lua instructions, and __len can return any length. */
static void uninterruptible_calls_are_bounded(void **state)
{
    (void)state;
    static const char *const calls[] = {"table.move({}, 1, 1 << 62, 2)",
                                        "table.insert(long, 1, 'x')", "table.remove(long, 1)",
                                        "table.concat(long)"};
    for (size_t i = 0; i < sizeof calls / sizeof *calls; i++) {
        struct buffer body = {0};
        buffer_add_format(&body,
                          "local long = setmetatable({}, { __len = function() return 1 << 62 "
                          "end }) %s",
                          calls[i]);
        expect_killed(buffer_text(&body), "too many elements (limit is 10000000 per call)");
        buffer_close(&body);
    }
    expect_killed(
        "assert((''):rep(1 << 62) == '' and (''):rep(1 << 62, '') == '')\n"
        "local t = {1, 2, 3} table.insert(t, 1, 0) table.insert(t, 4) table.remove(t, 2)\n"
        "table.move(t, 1, 2, 3) error(table.concat(t, ' '), 0)",
        "0 2 0 2");
}

/* A second evaluation could return more than the length that was checked. */
static void bounded_calls_evaluate_the_length_once(void **state)
{
    (void)state;
    expect_killed(
        "local items, calls = { 'b', 'x', 'c' }, 0\n"
        "local list = setmetatable({}, { __index = items, __newindex = items,\n"
        "  __len = function() calls = calls + 1 return #items end })\n"
        "table.insert(list, 1, 'a')\n"
        "local removed = table.remove(list, 3)\n"
        "error(table.concat(list) .. ' without ' .. removed .. ' in ' .. calls .. ' calls', 0)",
        "abc without x in 3 calls");
}

static void pcall_cannot_catch_kill(void **state)
{
    (void)state;
    expect_killed("pcall(function() while true do end end) ", KILLED);
    expect_killed("while true do pcall(function() while true do end end) end", KILLED);
    expect_killed("pcall(pcall, pcall, function() while true do end end)", KILLED);
    /* When pcall is the task function, no later instruction can raise the error again. */
    expect_killed("local spin = function() while true do end end\n"
                  "local _, err = mk.task.spawn(pcall, table.sort, {3, 1, 2}, spin):join()\n"
                  "error(tostring(err), 0)",
                  KILLED);
}

static void xpcall_cannot_catch_kill(void **state)
{
    (void)state;
    expect_killed("xpcall(function() while true do end end, function() return 1 end)", KILLED);
    expect_killed("xpcall(error, function() while true do end end)", KILLED);
    expect_killed("xpcall(function() table.sort({1,2,3}, function() while true do end end) end,"
                  " function() while true do end end)",
                  KILLED);
    expect_killed("xpcall(error, function() xpcall(error, function() while true do end end) end)",
                  KILLED);
}

static void kill_interrupts_sort_comparator(void **state)
{
    (void)state;
    expect_killed("table.sort({3, 1, 2}, function() while true do end end)", KILLED);
    expect_killed("table.sort({3, 1, 2}, function()\n"
                  "  while true do pcall(function() while true do end end) end\n"
                  "end)",
                  KILLED);
    expect_killed("pcall(table.sort, {3, 1, 2}, function(a, b)\n"
                  "  pcall(function() while true do end end) return a < b\n"
                  "end)",
                  KILLED);
}

static void kill_interrupts_coroutines(void **state)
{
    (void)state;
    expect_killed("coroutine.wrap(function() while true do end end)()", KILLED);
    expect_killed("coroutine.resume(coroutine.create(function() while true do end end))", KILLED);
    expect_killed("while true do coroutine.wrap(function() end)() end", KILLED);
    expect_killed("local co = coroutine.wrap(function() while true do coroutine.yield() end end)\n"
                  "while true do co() end",
                  KILLED);
    expect_killed("table.sort({3, 1, 2}, function()\n"
                  "  coroutine.wrap(function() while true do end end)()\n"
                  "end)",
                  KILLED);
    expect_killed("table.sort({3, 1, 2}, function()\n"
                  "  while true do coroutine.resume(coroutine.create(function()\n"
                  "    while true do end end)) end\n"
                  "end)",
                  KILLED);
}

static void kill_interrupts_metamethods(void **state)
{
    (void)state;
    expect_killed("local t = setmetatable({}, {__index = function() while true do end end})\n"
                  "local _ = t.x",
                  KILLED);
    expect_killed("tostring(setmetatable({}, {__tostring = function() while true do end end}))",
                  KILLED);
    expect_killed("local s = ('x'):rep(3):gsub('.', function() while true do end end)", KILLED);
    expect_killed("for _ in setmetatable({}, {__call = function() while true do end end}) do end",
                  KILLED);
}

static void kill_interrupts_close_handlers(void **state)
{
    (void)state;
    expect_killed("do local x <close> = setmetatable({}, {__close = function()\n"
                  "  while true do end end}) end",
                  KILLED);
    expect_killed("local x <close> = setmetatable({}, {__close = function()\n"
                  "  while true do end end})\n"
                  "while true do end",
                  KILLED);
    expect_killed(
        "local x <close> = setmetatable({}, {__close = function()\n"
        "  while true do pcall(function() while true do end end) end end})\n"
        "local y <close> = setmetatable({}, {__close = function()\n"
        "  coroutine.wrap(function() while true do end end)() end})\n"
        "coroutine.wrap(function()\n"
        "  local z <close> = setmetatable({}, {__close = function() while true do end end})\n"
        "  while true do end end)()",
        KILLED);
}

static void killed_task_closes_its_variables(void **state)
{
    (void)state;
    expect_killed("local x <close> = setmetatable({}, {__close = function()\n"
                  "  mk.log.info('outer closed') end})\n"
                  "coroutine.wrap(function()\n"
                  "  local y <close> = setmetatable({}, {__close = function()\n"
                  "    mk.log.info('inner closed') end})\n"
                  "  while true do end end)()",
                  "inner closed app=app hook=");
    expect_killed("local x <close> = setmetatable({}, {__close = function()\n"
                  "  mk.log.info('outer closed') end})\n"
                  "while true do end",
                  "outer closed app=app hook=");
}

static void close_handler_of_killed_task_cannot_wait(void **state)
{
    (void)state;
    expect_killed("local x <close> = setmetatable({}, {__close = function()\n"
                  "  local ok, err = pcall(mk.task.sleep, 10) mk.log.info(err) end})\n"
                  "while true do end",
                  "cannot block");
    expect_killed("coroutine.wrap(function()\n"
                  "  local x <close> = setmetatable({}, {__close = function()\n"
                  "    local ok, err = pcall(coroutine.yield) mk.log.info(err) end})\n"
                  "  while true do end end)()",
                  "attempt to yield while closing");
}

/* ---- Memory ---------------------------------------------------------------------------------- */

/* These tests are single-threaded, and their millions of allocations take minutes under
 * ThreadSanitizer. */
static void skip_under_tsan(void)
{
    if (UNDER_TSAN) {
        print_message("skipped: ThreadSanitizer defers the preemption signal\n");
        skip();
    }
}

static void memory_limit_is_enforced(void **state)
{
    (void)state;
    skip_under_tsan();
    expect_killed("string.rep('x', 1000000000)", "not enough memory");
    expect_killed("local t = {} for i = 1, 1e9 do t[i] = {i} end", "not enough memory");
    expect_killed("local s = 'x' while true do s = s .. s end", "not enough memory");
    expect_killed("table.concat({('x'):rep(40000000), ('y'):rep(40000000)})", "not enough memory");
}

static void host_recovers_from_out_of_memory(void **state)
{
    (void)state;
    skip_under_tsan();
    struct fixture f;
    open_with_memory_limit(&f);
    load(&f, "local mk = require 'moonkeeper'\n"
             "mk.on('my.bomb', function() local t = {} for i = 1, 1e9 do t[i] = {i} end end)\n"
             "for i = 1, 5 do mk.emit('my.bomb') end");
    run_for(&f, 1000);
    struct script_stats stats;
    script_host_stats(f.host, &stats);
    assert_int_equal(stats.hook_errors, 5);
    load_named(&f, "b", "require 'moonkeeper'.log.info('still here')");
    run_for(&f, 1);
    assert_logged(&f, "still here");
    fixture_close(&f);
}

static void deep_recursion_raises_error(void **state)
{
    (void)state;
    skip_under_tsan();
    expect_killed("local function f() return 1 + f() end f()",
                  "script error"); /* memory or stack */
    expect_killed("local function f() coroutine.wrap(f)() end f()", "C stack overflow");
    expect_killed("local s = ('('):rep(300000) assert(load('return ' .. s))", "");
    expect_killed("local t = setmetatable({}, {}) getmetatable(t).__index = function(_, k) "
                  "return t[k] end local _ = t.x",
                  "overflow");
}

static void pathological_pattern_raises_error(void **state)
{
    (void)state;
    skip_under_tsan();
    expect_killed("string.find(('a'):rep(40), ('a?'):rep(40) .. ('a'):rep(40))",
                  "exceeded the step limit");
    expect_killed("string.match(('a'):rep(5000), '.-.-.-.-b')", "exceeded the step limit");
    expect_killed("string.gsub(('a'):rep(200000), '.-b', '')", "exceeded the step limit");
    expect_killed("for _ in string.gmatch(('a'):rep(200000), '.-b') do end",
                  "exceeded the step limit");
    expect_killed("string.gsub(('xy'):rep(10000), 'x+', ('z'):rep(10000))", "too large");
    expect_killed("string.gsub(('x'):rep(10000), 'x?', ('z'):rep(10000))", "not enough memory");
    expect_killed("local s, n = ('ab '):rep(300000):gsub('%s+', '_')\n"
                  "local words = 0 for w in s:gmatch('[^_]+') do words = words + 1 end\n"
                  "error(n .. ' replaced, ' .. words .. ' words')",
                  "300000 replaced, 300000 words");
}

/* Long subjects use a different matcher. */
static void pattern_semantics_are_independent_of_length(void **state)
{
    (void)state;
    expect_killed("for _, n in ipairs { 10, 2000 } do\n"
                  "  local s = ('a\\0z'):rep(n)\n"
                  "  assert(s:gsub('%z+', '') == ('az'):rep(n) and not s:find('(', 1, true))\n"
                  "  assert(s:find(')b') == nil and select('#', s:match('()%Z+()')) == 2)\n"
                  "  local ok, err = pcall(s.match, s, '.-%b')\n"
                  "  assert(err == \"malformed pattern (missing arguments to '%b')\")\n"
                  "end error('all the same')",
                  "all the same");
}

static void load_is_subject_to_budget(void **state)
{
    (void)state;
    expect_killed("load(('a = 1 '):rep(100000))", KILLED);
    expect_killed("pcall(load, ('a = 1 '):rep(100000):gmatch('.+'))", KILLED);
}

static void load_accepts_strings_and_readers(void **state)
{
    (void)state;
    expect_killed("local source = 'return 0' .. (' + 1'):rep(500)\n"
                  "assert(load(source)() == 500 and load(source:gmatch('.+'))() == 500)\n"
                  "assert(load(source:gmatch('.'))() == 500 and load('')() == nil)\n"
                  "assert(select(2, load('x x')):find('[string \"x x\"]', 1, true))\n"
                  "error('all passed')",
                  "all passed");
}

static void pattern_limit_does_not_grow_with_the_subject(void **state)
{
    (void)state;
    skip_under_tsan();
    expect_killed("string.gsub(('a'):rep(2 << 20), '.', '')", "exceeded the step limit");
    expect_killed("string.gsub(('a'):rep(400000), '.', {})", "exceeded the step limit");
    expect_killed("string.format('%q', ('\\1'):rep(400000))", "too many control characters");
    expect_killed("string.find(('a'):rep(2 << 20), 'a?[b]')", "exceeded the step limit");
    struct fixture f;
    fixture_open(&f);
    load(&f,
         "local s = ('a'):rep(4 << 20) .. ' b'\n"
         "print(s:find('%s+') .. ' ' .. #s:match('^(.-) b') .. ' ' .. #s:gsub('%s', '') .. ' '\n"
         "  .. tostring(s:find(('a'):rep(1 << 20) .. 'c')))");
    assert_logged(&f, "4194305 4194304 4194305 nil");
    fixture_close(&f);
}

static void format_limits_only_the_arguments_that_it_quotes(void **state)
{
    (void)state;
    expect_killed("string.format('%%%5s%q', '', ('\\1'):rep(400000))", "too many control");
    struct fixture f;
    fixture_open(&f);
    load(&f,
         "local s = ('\\n'):rep(400000)\n"
         "print(#('%q%s'):format('', s) .. ' ' .. #('%%q%s'):format(s) .. ' '\n"
         "  .. #('%s%%%q'):format(s, '', s) .. ' ' .. tostring(pcall(string.format, '%q%', '')))");
    assert_logged(&f, "400002 400002 400003 false");
    fixture_close(&f);
}

/* Each conversion takes several time slices, and more than the CPU budget. */
static void long_conversions_let_only_other_apps_run(void **state)
{
    (void)state;
    static const char *const calls[] = {"mk.json.decode(json)", "mk.msgpack.decode(packed)",
                                        "mk.json.encode(json)"};
    for (size_t i = 0; i < sizeof calls / sizeof *calls; i++) {
        struct fixture f;
        fixture_init(&f);
        struct script_options options = fixture_options(&f);
        options.limits.budget_us = 10000;
        f.host = script_host_new(&options);
        load_named(&f, "other",
                   "require 'moonkeeper'.on('my.start', function()\n"
                   "  require 'moonkeeper'.emit('my.seen', { at = os.clock() }) end)");
        struct buffer source = {0};
        buffer_add_format(&source,
                          "local mk = require 'moonkeeper'\n"
                          "local json = '[' .. ('100000'):rep(500000, ',') .. ']'\n"
                          "local packed = ('>BI4'):pack(0xdd, 500000) .. ('\\xa3abc'):rep(500000)\n"
                          "local ended\n"
                          "mk.on('my.seen', function(ev) print('other ran: ' .. "
                          "tostring(ev.payload.at < ended)) end)\n"
                          "mk.task.checkpoint() mk.emit 'my.start'\n"
                          "assert(%s) ended = os.clock()\n"
                          "mk.task.checkpoint()\n"
                          "while true do %s end\n",
                          calls[i], calls[i]);
        load_named(&f, "app", buffer_text(&source));
        run_for(&f, 400);
        assert_logged(&f, "other ran: true");
        assert_logged(&f, "exceeded the CPU time limit of 10 ms");
        buffer_close(&source);
        fixture_close(&f);
    }
}

static void conversions_are_bounded_by_memory(void **state)
{
    (void)state;
    expect_killed("mk.json.decode('[' .. ('[]'):rep(200000, ',') .. ']')", "not enough memory");
    expect_killed("mk.json.encode(('\\0'):rep(2 << 20))", "the value is too large");
    expect_killed("local t = 0 for _ = 1, 20 do t = { t, t } end mk.msgpack.encode(t)",
                  "the value is too large");
    expect_killed("assert(require 'moonkeeper.core'.json.decode_request('[' .. ('0,'):rep(70000)))",
                  "more than 65792 values");
}

static void repeated_errors_are_rate_limited_in_the_log(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, "local mk = require 'moonkeeper'\n"
             "for i = 1, 100 do mk.task.spawn(error, 'failure ' .. i .. '.') end\n"
             "mk.timer.after(11000, function() error 'later' end)\n");
    run_for(&f, 12000);
    assert_logged(&f, "failure 20.");
    assert_not_logged(&f, "failure 21.");
    assert_logged(&f, "suppressed=80");
    fixture_close(&f);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(infinite_loop_is_killed),
        cmocka_unit_test(load_is_subject_to_budget),
        cmocka_unit_test(load_accepts_strings_and_readers),
        cmocka_unit_test(kill_reports_current_line),
        cmocka_unit_test(every_failure_names_its_line),
        cmocka_unit_test(uninterruptible_calls_are_bounded),
        cmocka_unit_test(bounded_calls_evaluate_the_length_once),
        cmocka_unit_test(pcall_cannot_catch_kill),
        cmocka_unit_test(xpcall_cannot_catch_kill),
        cmocka_unit_test(kill_interrupts_sort_comparator),
        cmocka_unit_test(kill_interrupts_coroutines),
        cmocka_unit_test(kill_interrupts_metamethods),
        cmocka_unit_test(kill_interrupts_close_handlers),
        cmocka_unit_test(killed_task_closes_its_variables),
        cmocka_unit_test(close_handler_of_killed_task_cannot_wait),
        cmocka_unit_test(memory_limit_is_enforced),
        cmocka_unit_test(host_recovers_from_out_of_memory),
        cmocka_unit_test(deep_recursion_raises_error),
        cmocka_unit_test(pathological_pattern_raises_error),
        cmocka_unit_test(pattern_semantics_are_independent_of_length),
        cmocka_unit_test(pattern_limit_does_not_grow_with_the_subject),
        cmocka_unit_test(format_limits_only_the_arguments_that_it_quotes),
        cmocka_unit_test(long_conversions_let_only_other_apps_run),
        cmocka_unit_test(conversions_are_bounded_by_memory),
        cmocka_unit_test(repeated_errors_are_rate_limited_in_the_log),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
