#include "base/histogram.h"
#include "host_fixture.h"

#define MK "local mk = require 'moonkeeper' local log = mk.log.info\n"

static void list_of_hooks_is_an_array_before_the_first_run(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    struct slice hooks = script_host_hooks(f.host);
    struct reader r = reader_of(slice_bytes(hooks));
    read_array_of(&r, 0);
    assert_int_equal(reader_end(&r), ERR_OK);
    slice_close(&hooks);
    fixture_close(&f);
}

static void hook_receives_event_fields(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, MK "mk.on('leader_ready', function(ev)\n"
                "  log('ready', {name = ev.name, index = ev.index, term = ev.term, seq = ev.seq,\n"
                "    ms = ev.time_ms})\n"
                "end)\n");
    f.view.term = 7;
    post(&f, "leader_ready", "index", 12);
    settle(&f);
    assert_logged(&f, "index=12 ms=1700000001000 name=leader_ready seq=1 term=7");
    fixture_close(&f);
}

static void hooks_start_by_priority_then_by_registration(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, MK "local order = {}\n"
                "local function add(tag, p)\n"
                "  mk.on('leader_ready', function() order[#order + 1] = tag end, {priority = p})\n"
                "end\n"
                "add('c') add('d') add('b', 5) add('a', 9) add('e', -1)\n"
                "mk.on('leader_ready', function() log(table.concat(order)) end, {priority = -2})");
    post(&f, "leader_ready", "index", 1);
    run_for(&f, 5);
    assert_logged(&f, "abcde");
    fixture_close(&f);
}

static void hook_replaces_hook_with_same_name(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, MK "mk.on('leader_ready', function() log('old') end, {name = 'x'})\n"
                "mk.on('leader_ready', function() log('new') end, {name = 'x'})\n"
                "mk.on('leader_ready', function() log('unnamed 1') end)\n"
                "mk.on('leader_ready', function() log('unnamed 2') end)");
    post(&f, "leader_ready", "index", 1);
    settle(&f);
    run_for(&f, 300);
    assert_int_equal(count_listed_hooks(&f), 3);
    assert_not_logged(&f, "old app");
    assert_logged(&f, "new");
    assert_logged(&f, "unnamed 1");
    assert_logged(&f, "unnamed 2");
    fixture_close(&f);
}

static void once_hook_is_called_once(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, MK "mk.on('term_change', function(ev) log('once ' .. ev.index) end, {once = true})");
    post(&f, "term_change", "index", 1);
    post(&f, "term_change", "index", 2);
    settle(&f);
    assert_logged(&f, "once 1");
    assert_not_logged(&f, "once 2");
    fixture_close(&f);
}

static void state_event_is_replayed(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, "local mk = require 'moonkeeper'");
    post(&f, "term_change", "old_term", 3);
    post(&f, "term_change", "old_term", 4);
    settle(&f);
    load_named(
        &f, "late",
        MK "mk.on('term_change', function(ev) log('now ' .. ev.old_term) end, {replay = true})\n"
           "mk.timer.after(0, function()\n"
           "  mk.on('term_change', function(ev) log('later ' .. ev.old_term) end)\n"
           "  log('registered')\n"
           "end)\n"
           "log(tostring(select(2, pcall(mk.on, 'commit', print, {replay = true}))))");
    settle(&f);
    assert_logged(&f, "now 4");
    assert_not_logged(&f, "now 3");
    assert_logged(&f, "registered");
    assert_not_logged(&f, "later");
    assert_logged(&f, "only state events can be replayed");
    fixture_close(&f);
}

/* An event is not replayed after the opposite event has superseded it. */
static void only_current_state_is_replayed(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, "local mk = require 'moonkeeper'");
    post(&f, "leader_ready", "n", 7);
    settle(&f);
    load_named(&f, "ready",
               MK "mk.on('leader_ready', function(ev) log('ready ' .. ev.n) end,\n"
                  "  {replay = true})");
    settle(&f);
    assert_logged(&f, "ready 7");
    post(&f, "step_down", "n", 8);
    settle(&f);
    clear_log(&f);
    load_named(&f, "follower",
               MK "mk.on('leader_ready', function(ev) log('ready') end,\n"
                  "  {replay = true})");
    settle(&f);
    assert_not_logged(&f, "ready");
    const char *const names[] = {"leader_elected", "leader_lost", "leader_elected"};
    for (size_t i = 0; i < 3; i++) {
        post(&f, names[i], "n", i);
        settle(&f);
        char app[16];
        snprintf(app, sizeof app, "app%d", (int)i);
        clear_log(&f);
        load_named(&f, app,
                   MK "for _, name in ipairs{'leader_elected', 'leader_lost'} do\n"
                      "  mk.on(name, function(ev) log('now ' .. name .. ' ' .. ev.n) end,\n"
                      "    {replay = true})\n"
                      "end");
        settle(&f);
        assert_int_equal(was_logged(&f, "now leader_elected 0"), i == 0);
        assert_int_equal(was_logged(&f, "now leader_lost 1"), i == 1);
        assert_int_equal(was_logged(&f, "now leader_elected 2"), i == 2);
    }
    fixture_close(&f);
}

static void calls_of_one_hook_are_serial_and_in_order(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, MK "local busy = false\n"
                "mk.on('member_added', function(ev)\n"
                "  assert(not busy) busy = true\n"
                "  mk.task.sleep(10 - ev.index)\n"
                "  busy = false log('call ' .. ev.index)\n"
                "end)\n"
                "mk.on('member_added', function(ev) log('quick ' .. ev.index) end)");
    for (uint64_t i = 1; i <= 3; i++) {
        post(&f, "member_added", "index", i);
    }
    settle(&f);
    assert_logged(&f, "quick 3"); /* A slow hook does not delay other hooks. */
    assert_not_logged(&f, "call");
    run_for(&f, 100);
    const char *text = buffer_text(&f.logged);
    assert_true(strstr(text, "call 1") < strstr(text, "call 2"));
    assert_true(strstr(text, "call 2") < strstr(text, "call 3"));
    fixture_close(&f);
}

static void hook_error_does_not_affect_other_hooks(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(
        &f, MK
        "mk.on('error', function(ev)\n"
        "  log('told', {from = ev.app, where = ev.where, message = ev.message, count = ev.count})\n"
        "  log(ev.traceback)\n"
        "end)\n"
        "mk.on('leader_ready', function() error('broken') end, {name = 'bad', priority = 1})\n"
        "mk.on('leader_ready', function() log('fine') end)\n"
        "mk.on('leader_ready', function() error({code = 'conflict', message = 'an object'}) end)");
    post(&f, "leader_ready", "index", 1);
    settle(&f);
    assert_logged(&f, "fine");
    assert_logged(&f, "err=\"test.lua:6: broken\" traceback=\"stack traceback:");
    assert_logged(
        &f, "count=1 from=app message=\"test.lua:6: broken\" where=\"hook leader_ready/bad\"");
    assert_logged(&f, "test.lua:6: in function");
    assert_logged(&f, "conflict: an object");
    fixture_close(&f);
}

static void error_hook_that_throws_does_not_loop(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, MK "mk.on('error', function(ev) error('in the error hook') end)\n"
                "mk.on('leader_ready', function() error('first') end)");
    post(&f, "leader_ready", "index", 1);
    settle(&f);
    assert_logged(&f, "in the error hook");
    struct script_stats stats;
    script_host_stats(f.host, &stats);
    assert_int_equal(stats.hook_errors, 2);
    fixture_close(&f);
}

/* Only the hooks for state events and commits are called again. */
static void failing_hook_receives_each_event_once(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, MK "local calls = 0\n"
                "mk.on('my.event', function() calls = calls + 1 error('no') end)\n"
                "for i = 1, 30 do mk.emit('my.event') end\n"
                "mk.task.sleep(60000)\n"
                "log('calls ' .. calls .. '.')");
    run_for(&f, 61000);
    assert_logged(&f, "calls 30.");
    fixture_close(&f);
}

static void failed_call_is_repeated_with_backoff(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, MK "local delays, last_ms = {}\n"
                "mk.on('leader_ready', function()\n"
                "  delays[#delays + 1] = last_ms and math.floor(mk.time.now_ms() - last_ms)\n"
                "  last_ms = mk.time.now_ms()\n"
                "  assert(#delays == 9)\n"
                "  log(table.concat(delays, ' '))\n"
                "end, {once = true})");
    post(&f, "leader_ready", "index", 1);
    run_for(&f, 61000);
    assert_logged(&f, "100 200 400 800 1600 3200 6400 10000 10000");
    assert_int_equal(count_listed_hooks(&f), 0);
    fixture_close(&f);
}

/* The script may have promoted its host on leader_elected, before its hook for leader_ready. */
static void demotion_is_not_repeated_after_an_election(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, MK "mk.on('step_down', function() error 'demoting' end)");
    post(&f, "step_down", "n", 1);
    run_for(&f, 10);
    assert_logged(&f, "demoting");
    clear_log(&f);
    struct script_event *event = script_event_new("leader_elected");
    struct buffer fields = {0};
    write_map(&fields, 1);
    write_bool_field(&fields, "is_self", true);
    event->fields = slice_copy(buffer_bytes(&fields));
    buffer_close(&fields);
    script_host_post(f.host, event);
    run_for(&f, 20000);
    assert_not_logged(&f, "demoting");
    fixture_close(&f);
}

static void removed_hook_passes_on_its_turn(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, MK "local first = mk.on('leader_lost', function() log('lost') end)\n"
                "mk.on('leader_elected', function() log('elected') end)\n"
                "mk.on('term_change', function() mk.task.sleep(10) end)\n"
                "mk.timer.after(5, function() first:remove() end)");
    post(&f, "term_change", "n", 1);
    post(&f, "leader_lost", "n", 1);
    post(&f, "leader_elected", "n", 1);
    run_for(&f, 20);
    assert_not_logged(&f, "lost");
    assert_logged(&f, "elected");
    fixture_close(&f);
}

static void hook_is_canceled_at_timeout(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f,
         MK "mk.on('leader_ready', function()\n"
            "  local ok, err = pcall(mk.task.sleep, 10000)\n"
            "  log('woken ' .. tostring(err)) log(err.code)\n"
            "  mk.task.sleep(1)\n"
            "  log('went on')\n"
            "end, {timeout_ms = 50, name = 'slow'})\n"
            "mk.on('error', function(ev) log('error: ' .. ev.where .. ': ' .. ev.message) end)");
    f.view.term = 1;
    post(&f, "leader_ready", "index", 1);
    run_for(&f, 40);
    assert_not_logged(&f, "woken");
    run_for(&f, 20);
    assert_logged(&f, "woken canceled: hook exceeded timeout_ms");
    assert_logged(&f, "error: hook leader_ready/slow: hook exceeded timeout_ms");
    assert_logged(&f, "; use mk.while_leader for long-running work of the leader");
    assert_not_logged(&f, "went on");
    fixture_close(&f);
}

static void timeout_on_a_follower_does_not_suggest_leader_only_work(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, MK "mk.on('leader_elected', function() mk.task.sleep(1000) end, {timeout_ms = 50})");
    post(&f, "leader_elected", "term", 1);
    run_for(&f, 60);
    assert_logged(&f, "hook exceeded timeout_ms");
    assert_not_logged(&f, "while_leader");
    fixture_close(&f);
}

static void child_task_timeout_is_reported(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f,
         MK "mk.on('my.go', function()\n"
            "  mk.task.spawn(function() local ok, err = pcall(mk.task.sleep, 1000) log(err.code) "
            "end)\n"
            "end, {timeout_ms = 50, name = 'slow'})\n"
            "mk.on('error', function(ev) log('error: ' .. ev.where .. ': ' .. ev.message) end)\n"
            "mk.emit('my.go') mk.emit('my.go')");
    run_for(&f, 60);
    assert_logged(&f, "timeout");
    assert_logged(&f, "error: hook my.go/slow: child tasks exceeded the hook's "
                      "timeout_ms");
    clear_log(&f);
    run_for(&f, 60);
    assert_logged(&f, "error: hook my.go/slow"); /* The queued call runs next. */
    assert_not_logged(&f, "while_leader");
    fixture_close(&f);
}

/* A main chunk can block during an election, for example to load a state machine. */
static void blocked_main_chunk_misses_no_event(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, "local mk = require 'moonkeeper'");
    post(&f, "leader_ready", "index", 1);
    settle(&f);
    load_named(
        &f, "patient",
        MK "mk.emit('my.go')\n"
           "mk.task.sleep(100)\n"
           "mk.on('leader_ready', function(ev) log('ready ' .. ev.index) end)\n"
           "mk.on('term_change', function(ev) log('term ' .. ev.old_term) end)\n"
           "mk.on('term_change', function(ev) log('now ' .. ev.old_term) end, {replay = true})\n"
           "mk.on('member_added', function(ev) log('added ' .. ev.index) end)\n"
           "mk.on('my.go', function() log('my own') end)\n"
           "mk.timer.after(0, function()\n"
           "  mk.on('leader_ready', function(ev) log('later ' .. ev.index) end)\n"
           "end)");
    run_for(&f, 50);
    post(&f, "member_added", "index", 7);
    post(&f, "leader_ready", "index", 2);
    post(&f, "term_change", "old_term", 3);
    post(&f, "term_change", "old_term", 4);
    run_for(&f, 100);
    assert_logged(&f, "ready 2");
    assert_logged(&f, "added 7");
    assert_not_logged(&f, "term 3"); /* Another hook may already have handled its successor. */
    assert_logged(&f, "term 4");
    assert_logged(&f, "now 4");
    assert_not_logged(&f, "now 3");
    assert_not_logged(&f, "ready 1");
    assert_not_logged(&f, "my own");
    assert_not_logged(&f, "later");
    fixture_close(&f);
}

static void full_queue_keeps_latest_state_and_counts_drops(void **state)
{
    (void)state;
    struct fixture f;
    fixture_init(&f);
    struct script_options options = fixture_options(&f);
    options.limits.events_max = 4;
    f.host = script_host_new(&options);
    load(&f,
         MK "mk.on('term_change', function(ev) log('term ' .. ev.old_term) mk.task.sleep(1) end)\n"
            "mk.on('member_added', function(ev) log('ready ' .. ev.index) mk.task.sleep(1) end)");
    for (uint64_t i = 1; i <= 10; i++) {
        post(&f, "term_change", "old_term", i);
        settle(&f);
        post(&f, "member_added", "index", i);
        settle(&f);
    }
    run_for(&f, 50);
    assert_logged(&f, "term 10"); /* The latest state event is always delivered. */
    assert_logged(&f, "ready 5");
    assert_not_logged(&f, "ready 6");
    struct script_stats stats;
    script_host_stats(f.host, &stats);
    assert_int_equal(stats.events_dropped, 5);
    fixture_close(&f);
}

static void full_inbox_keeps_latest_state_and_counts_drops(void **state)
{
    (void)state;
    struct fixture f;
    fixture_init(&f);
    struct script_options options = fixture_options(&f);
    options.limits.events_max = 4;
    f.host = script_host_new(&options);
    load(&f, MK "mk.on('term_change', function(ev) log('term ' .. ev.old_term) end)\n"
                "mk.on('member_added', function(ev) log('ready ' .. ev.index) end)");
    for (uint64_t i = 1; i <= 10; i++) {
        post(&f, "member_added", "index", i);
        post(&f, "term_change", "old_term", i);
    }
    settle(&f);
    assert_logged(&f, "term 10");
    assert_logged(&f, "ready 2");
    assert_not_logged(&f, "ready 3");
    struct script_stats stats;
    script_host_stats(f.host, &stats);
    assert_int_equal(stats.events_dropped, 8);
    fixture_close(&f);
}

static void post_role_change(struct fixture *f, const char *from)
{
    struct script_event *event = script_event_new("role_change");
    struct buffer fields = {0};
    write_map(&fields, 1);
    write_text(&fields, "from");
    write_text(&fields, from);
    event->fields = slice_copy(buffer_bytes(&fields));
    buffer_close(&fields);
    script_host_post(f->host, event);
}

static void check_full_queue_keeps_one_demotion(bool drains_inbox)
{
    struct fixture f;
    fixture_init(&f);
    struct script_options options = fixture_options(&f);
    options.limits.events_max = 4;
    f.host = script_host_new(&options);
    load(&f, MK "local count = 0\n"
                "mk.on('role_change', function(ev)\n"
                "  if ev.from == 'leader' then count = count + 1 log('demotion ' .. count) end\n"
                "  mk.task.sleep(10)\n"
                "end)");
    for (int i = 1; i < 30; i++) {
        post_role_change(&f, i % 10 == 0 ? "leader" : "follower");
        if (drains_inbox) {
            settle(&f);
        }
    }
    run_for(&f, 200);
    assert_logged(&f, "demotion 1");
    assert_not_logged(&f, "demotion 2");
    fixture_close(&f);
}

static void full_queues_keep_one_demotion(void **state)
{
    (void)state;
    check_full_queue_keeps_one_demotion(false);
    check_full_queue_keeps_one_demotion(true);
}

static void hook_can_be_removed(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, MK "local h = mk.on('my.event', function(ev) log('got ' .. ev.payload.n) end)\n"
                "mk.task.spawn(function()\n"
                "  mk.emit('my.event', {n = 1}) mk.task.sleep(1)\n"
                "  h:remove() mk.emit('my.event', {n = 2}) mk.task.sleep(1)\n"
                "  h:remove() log('removed twice')\n"
                "end)");
    run_for(&f, 10);
    assert_logged(&f, "got 1");
    assert_not_logged(&f, "got 2");
    assert_logged(&f, "removed twice");
    fixture_close(&f);
}

static void unknown_event_or_option_is_rejected(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, MK "local function try(...) log(select(2, pcall(...))) end\n"
                "try(mk.on, 'leader_elect', print)\n"
                "try(mk.on, 'leader_elected', print, {nam = 'x'})\n"
                "try(mk.on, 'leader_elected')\n"
                "try(mk.on, 'leader_elected', print, {timeout_ms = 'x'})\n"
                "try(mk.emit, 'leader_elected', 1)\n"
                "try(mk.emit, 'my.event', print)\n");
    assert_logged(&f, "unknown event 'leader_elect'; did you mean 'leader_elected'?");
    assert_logged(&f, "unknown option 'nam'; did you mean 'name'?");
    assert_logged(&f, "function expected");
    assert_logged(&f, "option timeout_ms must be a duration in ms");
    assert_logged(&f, "(custom event names must contain a '.'");
    fixture_close(&f);
}

static void duration_option_rejects_nan(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, MK "log(select(2, pcall(mk.on, 'leader_elected', print, {timeout_ms = 0/0})))\n");
    assert_logged(&f, "option timeout_ms must be a duration in ms");
    fixture_close(&f);
}

static void script_that_does_not_compile_is_rejected(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    struct errmsg errmsg = {0};
    struct script_app app = {.name = "a", .path = "bad.lua", .source = "x =\n\n= 1"};
    assert_int_equal(script_host_load(f.host, &app, &errmsg), ERR_INVALID);
    assert_string_equal(errmsg.text, "bad.lua:3: unexpected symbol near '='");
    app = (struct script_app){.name = "a", .path = "no/such/file.lua"};
    assert_int_equal(script_host_load(f.host, &app, &errmsg), ERR_NOT_FOUND);
    assert_non_null(strstr(errmsg.text, "no/such/file.lua"));
    app = (struct script_app){.name = "a", .path = "tests"};
    assert_int_equal(script_host_load(f.host, &app, &errmsg), ERR_IO);
    app = (struct script_app){.name = "a", .path = "b.lua", .source = "\x1bLua binary"};
    assert_int_equal(script_host_load(f.host, &app, &errmsg), ERR_INVALID);
    load_named(&f, "a", "");
    app = (struct script_app){.name = "a", .path = "x.lua", .source = ""};
    assert_int_equal(script_host_load(f.host, &app, &errmsg), ERR_EXISTS);
    fixture_close(&f);
}

static void bundled_script_is_loaded_by_name(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    struct errmsg errmsg = {0};
    struct script_app app = {.name = "demo", .path = "bundled:demo"};
    assert_int_equal(script_host_load(f.host, &app, &errmsg), ERR_OK);
    run_for(&f, 10);
    assert_not_logged(&f, "script error");
    app = (struct script_app){.name = "b", .path = "bundled:dem"};
    assert_int_equal(script_host_load(f.host, &app, &errmsg), ERR_NOT_FOUND);
    assert_non_null(strstr(errmsg.text, "did you mean \"bundled:demo\"? Available: "));
    assert_int_equal(script_check("bundled:demo", &errmsg), ERR_OK);
    assert_int_equal(script_check("bundled:", &errmsg), ERR_NOT_FOUND);
    fixture_close(&f);
}

static void bundled_script_modules_are_private(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    struct errmsg errmsg = {0};
    struct script_app app = {
        .name = "cron",
        .path = "bundled:cron",
        .source = MK "log(type(require 'cron.plan'.due))\n"
                     "log(select(2, pcall(require 'cron.plan'.due)))\n"
                     "log(select(2, pcall(require, 'cron.pla')))\n",
    };
    assert_int_equal(script_host_load(f.host, &app, &errmsg), ERR_OK);
    run_for(&f, 10);
    assert_logged(&f, "function");
    assert_logged(&f, "bundled:cron/plan:"); /* the chunk name in error messages */
    assert_logged(&f, "no module 'cron.pla' in bundled:cron");
    app = (struct script_app){.name = "other",
                              .path = "bundled:demo",
                              .source =
                                  MK "log('other: ' .. select(2, pcall(require, 'cron.plan')))"};
    assert_int_equal(script_host_load(f.host, &app, &errmsg), ERR_OK);
    run_for(&f, 10);
    assert_logged(&f, "other: module 'cron.plan' not found");
    assert_int_equal(script_check("bundled:cron", &errmsg), ERR_OK);
    assert_int_equal(script_check("bundled:cron/plan", &errmsg), ERR_NOT_FOUND);
    assert_null(strstr(errmsg.text, ", cron/"));
    fixture_close(&f);
}

static void shutdown_hooks_run_within_their_deadline(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, MK "mk.on('shutdown', function(ev) log('left ' .. ev.deadline_ms)\n"
                "  mk.task.sleep(100) log('saved') end)");
    script_host_shutdown_begin(f.host, f.now_us + 500000);
    settle(&f);
    assert_logged(&f, "left 500");
    assert_false(script_host_shutdown_finished(f.host));
    run_for(&f, 101);
    assert_logged(&f, "saved");
    assert_true(script_host_shutdown_finished(f.host));
    fixture_close(&f);

    fixture_open(&f);
    load(&f, MK "mk.on('shutdown', function(ev) mk.task.sleep(1000) end)");
    script_host_shutdown_begin(f.host, f.now_us + 500000);
    run_for(&f, 499);
    assert_false(script_host_shutdown_finished(f.host));
    run_for(&f, 2);
    assert_true(script_host_shutdown_finished(f.host));
    fixture_close(&f);
}

static void shutdown_without_hooks_finishes_immediately(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    script_host_shutdown_begin(f.host, f.now_us + 500000);
    settle(&f);
    assert_true(script_host_shutdown_finished(f.host));
    fixture_close(&f);
}

static void hook_list_includes_latency_statistics(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, MK "mk.on('leader_ready', function() mk.task.sleep(7) end, {name = 'seven'})");
    post(&f, "leader_ready", "index", 1);
    run_for(&f, 300);
    struct slice hooks = script_host_hooks(f.host);
    struct reader r = reader_of(slice_bytes(hooks));
    assert_int_equal(read_array(&r), 1);
    uint32_t fields = read_map(&r);
    int seen = 0;
    for (uint32_t i = 0; i < fields; i++) {
        struct bytes key = read_str(&r, 32);
        if (bytes_equal(key, bytes_of_string("p99_us")) ||
            bytes_equal(key, bytes_of_string("sum_us"))) {
            assert_int_equal(read_u64(&r), 7000);
            seen++;
        } else if (bytes_equal(key, bytes_of_string("buckets"))) {
            assert_int_equal(read_array(&r), HISTOGRAM_BOUNDS + 1);
            for (int bucket = 0; bucket <= HISTOGRAM_BOUNDS; bucket++) {
                bool within = bucket > 0 && bucket < HISTOGRAM_BOUNDS &&
                              histogram_bounds_us[bucket - 1] < 7000 &&
                              histogram_bounds_us[bucket] >= 7000;
                assert_int_equal(read_u64(&r), within);
            }
            seen++;
        } else {
            read_skip(&r);
        }
    }
    assert_int_equal(seen, 3);
    assert_int_equal(reader_end(&r), ERR_OK);
    slice_close(&hooks);
    fixture_close(&f);
}

static void hook_list_is_refreshed_before_host_idles(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, MK "mk.task.sleep(20) mk.on('leader_ready', function() end)");
    run_for(&f, 10);
    assert_int_equal(count_listed_hooks(&f), 0);
    run_for(&f, 300); /* No script runs after the first 20 ms. */
    assert_int_equal(count_listed_hooks(&f), 1);
    assert_true(script_host_run(f.host) == UINT64_MAX);
    fixture_close(&f);
}

static void hook_list_is_encoded_only_after_a_change(void **state)
{
    (void)state;
    static const struct {
        const char *step;
        bool changes;
    } cases[] = {
        {"", false},
        {"hook:remove() mk.on('leader_ready', print, {name = 'other'})", true},
    };
    for (size_t i = 0; i < sizeof cases / sizeof *cases; i++) {
        char source[512];
        snprintf(source, sizeof source,
                 MK "local hook = mk.on('leader_ready', print) mk.task.sleep(500) %s",
                 cases[i].step);
        struct fixture f;
        fixture_open(&f);
        load(&f, source);
        run_for(&f, 300);
        struct slice before = script_host_hooks(f.host);
        run_for(&f, 600);
        struct slice after = script_host_hooks(f.host);
        assert_int_equal(count_listed_hooks(&f), 1);
        assert_int_equal(before.data != after.data, cases[i].changes);
        slice_close(&before);
        slice_close(&after);
        fixture_close(&f);
    }
}

/* Asserts the state of the only app, and its error text unless error_part is NULL. */
static void assert_app(struct fixture *f, const char *expected, const char *error_part)
{
    struct slice apps = script_host_apps(f->host);
    struct reader r = reader_of(slice_bytes(apps));
    assert_int_equal(read_array(&r), 1);
    uint32_t fields = read_map(&r);
    for (uint32_t i = 0; i < fields; i++) {
        struct bytes key = read_str(&r, 32);
        if (bytes_equal(key, bytes_of_string("state"))) {
            assert_true(bytes_equal(read_str(&r, 32), bytes_of_string(expected)));
        } else if (bytes_equal(key, bytes_of_string("error")) && error_part != NULL) {
            struct bytes error = read_str(&r, 1024);
            assert_non_null(memmem(error.data, error.size, error_part, strlen(error_part)));
        } else {
            read_skip(&r);
        }
    }
    assert_int_equal(reader_end(&r), ERR_OK);
    slice_close(&apps);
}

static void app_state_reflects_main_chunk_result(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load_named(&f, "app", MK "mk.task.sleep(600) error('too late')");
    assert_app(&f, "starting", NULL); /* The node is not ready in this state. */
    run_for(&f, 10);
    assert_app(&f, "running", NULL); /* A blocked main chunk counts as loaded. */
    run_for(&f, 900);
    assert_app(&f, "failed", "too late");
    fixture_close(&f);
    fixture_open(&f);
    load(&f, MK "mk.task.spawn(function() error('of a task') end)");
    run_for(&f, 300);
    assert_app(&f, "running", NULL);
    fixture_close(&f);
    fixture_open(&f);
    load(&f, "while true do end");
    run_for(&f, 900);
    assert_app(&f, "failed", "exceeded the CPU time limit");
    fixture_close(&f);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(list_of_hooks_is_an_array_before_the_first_run),
        cmocka_unit_test(hook_receives_event_fields),
        cmocka_unit_test(hooks_start_by_priority_then_by_registration),
        cmocka_unit_test(hook_replaces_hook_with_same_name),
        cmocka_unit_test(once_hook_is_called_once),
        cmocka_unit_test(state_event_is_replayed),
        cmocka_unit_test(only_current_state_is_replayed),
        cmocka_unit_test(calls_of_one_hook_are_serial_and_in_order),
        cmocka_unit_test(hook_error_does_not_affect_other_hooks),
        cmocka_unit_test(error_hook_that_throws_does_not_loop),
        cmocka_unit_test(failing_hook_receives_each_event_once),
        cmocka_unit_test(failed_call_is_repeated_with_backoff),
        cmocka_unit_test(demotion_is_not_repeated_after_an_election),
        cmocka_unit_test(removed_hook_passes_on_its_turn),
        cmocka_unit_test(hook_is_canceled_at_timeout),
        cmocka_unit_test(timeout_on_a_follower_does_not_suggest_leader_only_work),
        cmocka_unit_test(child_task_timeout_is_reported),
        cmocka_unit_test(blocked_main_chunk_misses_no_event),
        cmocka_unit_test(full_queue_keeps_latest_state_and_counts_drops),
        cmocka_unit_test(full_inbox_keeps_latest_state_and_counts_drops),
        cmocka_unit_test(full_queues_keep_one_demotion),
        cmocka_unit_test(hook_can_be_removed),
        cmocka_unit_test(unknown_event_or_option_is_rejected),
        cmocka_unit_test(duration_option_rejects_nan),
        cmocka_unit_test(script_that_does_not_compile_is_rejected),
        cmocka_unit_test(bundled_script_is_loaded_by_name),
        cmocka_unit_test(bundled_script_modules_are_private),
        cmocka_unit_test(shutdown_hooks_run_within_their_deadline),
        cmocka_unit_test(shutdown_without_hooks_finishes_immediately),
        cmocka_unit_test(hook_list_includes_latency_statistics),
        cmocka_unit_test(hook_list_is_refreshed_before_host_idles),
        cmocka_unit_test(hook_list_is_encoded_only_after_a_change),
        cmocka_unit_test(app_state_reflects_main_chunk_result),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
