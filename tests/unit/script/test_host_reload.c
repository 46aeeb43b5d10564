#include "commit_feeder.h"
#include "host_fixture.h"
#include "script/core/host.h"

#define MK "local mk = require 'moonkeeper' local log, task = mk.log.info, mk.task\n"

/* Result of the last reload, formatted like "app reloaded 2;". */
struct replies {
    struct buffer text;
    enum err err;
    int count;
    const struct script_host *host;
    struct slice apps; /* script_host_apps() at the time of the reply */
};

static void on_done(void *ctx, enum err err, const char *message, struct bytes results)
{
    struct replies *a = ctx;
    a->err = err;
    a->count++;
    slice_close(&a->apps);
    a->apps = script_host_apps(a->host);
    buffer_clear(&a->text);
    if (err != ERR_OK) {
        buffer_add_format(&a->text, "%s", message != NULL ? message : err_name(err));
        return;
    }
    struct reader r = reader_of(results);
    uint32_t count = read_array(&r);
    for (uint32_t i = 0; i < count; i++) {
        char app[64] = "", outcome[64] = "";
        uint64_t generation = 0;
        uint32_t fields = read_map(&r);
        for (uint32_t j = 0; j < fields; j++) {
            struct bytes key = read_str(&r, 32);
            if (bytes_equal(key, bytes_of_string("generation"))) {
                generation = read_u64(&r);
            } else if (bytes_equal(key, bytes_of_string("error"))) {
                read_raw(&r);
            } else {
                struct bytes value = read_str(&r, 63);
                memcpy(key.data[0] == 'a' ? app : outcome, value.data, value.size);
            }
        }
        buffer_add_format(&a->text, "%s %s %d;", app, outcome, (int)generation);
    }
    assert_int_equal(reader_end(&r), ERR_OK);
}

static void replies_close(struct replies *a)
{
    buffer_close(&a->text);
    slice_close(&a->apps);
}

static void reload_apps(struct fixture *f, struct replies *a, const struct script_app *apps,
                        uint32_t count)
{
    a->host = f->host;
    script_host_reload(
        f->host, &(struct script_reload){
                     .apps = apps, .apps_count = count, .force = true, .done = on_done, .ctx = a});
}

/* Reloads the only app and runs the host until it is idle. */
static void reload_with(struct fixture *f, struct replies *a, const char *source)
{
    const struct script_app app = {.name = "app", .path = "test.lua", .source = source};
    reload_apps(f, a, &app, 1);
    settle(f);
}

#define assert_reply(a, expected)                                 \
    do {                                                          \
        assert_string_equal(buffer_text(&(a)->text), (expected)); \
    } while (0)

static void new_generation_takes_over(void **state)
{
    (void)state;
    struct fixture f;
    struct replies a = {0};
    fixture_open(&f);
    load(&f, MK "mk.on('leader_ready', function() log('old') end)\n"
                "mk.timer.every(10, function() log('old tick') end)\n"
                "log('generation ' .. mk.info().generation)");
    assert_logged(&f, "generation 1");
    reload_with(&f, &a,
                MK
                "mk.on('leader_ready', function() log('new') end)\n"
                "mk.on('reload', function(ev) log('told', {a = ev.app, g = ev.generation}) end)\n"
                "mk.timer.every(10, function() log('new tick') end)\n"
                "log('generation ' .. mk.info().generation)");
    assert_reply(&a, "app reloaded 2;");
    assert_logged(&f, "generation 2");
    assert_logged(&f, "told a=app g=2");
    clear_log(&f);
    post(&f, "leader_ready", "index", 1);
    run_for(&f, 15);
    assert_logged(&f, "new app");
    assert_logged(&f, "new tick");
    assert_not_logged(&f, "old");
    replies_close(&a);
    fixture_close(&f);
}

static void app_list_is_current_when_reload_completes(void **state)
{
    (void)state;
    struct fixture f;
    struct replies a = {0};
    fixture_open(&f);
    const struct script_app app = {.name = "app", .path = "test.lua", .source = "local = 1"};
    script_host_load_failed(f.host, &app, "it cannot be loaded");
    settle(&f);
    reload_with(&f, &a, "");
    assert_reply(&a, "app reloaded 2;");
    assert_non_null(memmem(slice_bytes(a.apps).data, a.apps.size, "running", 7));
    assert_null(memmem(slice_bytes(a.apps).data, a.apps.size, "failed", 6));
    replies_close(&a);
    fixture_close(&f);
}

/* For each kind of failure, the old generation must receive the events posted during the reload. */
static void failed_reload_keeps_old_generation(void **state)
{
    (void)state;
    static const struct {
        const char *source, *error;
    } broken[] = {
        {"x = = 1", "test.lua:1: unexpected symbol near '='"},
        {MK "mk.on('leader_ready', function() log('new') end)\nerror('no')", "test.lua:3: no"},
        {MK "mk.config.declare { url = { type = 'string', required = true } }",
         "config: url is missing"},
        {MK "task.sleep(20) local x = nil + 1", "attempt to perform arithmetic on a nil value"},
        {MK "while true do end", "exceeded the CPU time limit of 100 ms"},
    };
    for (size_t i = 0; i < sizeof broken / sizeof broken[0]; i++) {
        struct fixture f;
        struct replies a = {0};
        fixture_open(&f);
        load(&f, MK "mk.on('error', function(ev) log('error event ' .. ev.where) end)\n"
                    "mk.on('leader_ready', function(ev) log('old ' .. ev.index) end)\n");
        reload_with(&f, &a, broken[i].source);
        post(&f, "leader_ready", "index", 7);
        run_for(&f, 500);
        assert_reply(&a, "app failed 1;");
        assert_logged(&f, broken[i].error);
        assert_logged(&f, "generation 1 is still running");
        assert_logged(&f, "error event reload");
        assert_logged(&f, "old 7");
        assert_not_logged(&f, "new");
        struct slice apps = script_host_apps(f.host);
        assert_non_null(
            memmem(slice_bytes(apps).data, apps.size, broken[i].error, strlen(broken[i].error)));
        slice_close(&apps);
        reload_with(&f, &a, MK "mk.on('leader_ready', function(ev) log('new') end)\n");
        assert_reply(&a, "app reloaded 2;"); /* A failed load uses no generation number. */
        post(&f, "leader_ready", "index", 8);
        run_for(&f, 300);
        assert_logged(&f, "new");
        apps = script_host_apps(f.host);
        assert_null(
            memmem(slice_bytes(apps).data, apps.size, broken[i].error, strlen(broken[i].error)));
        slice_close(&apps);
        replies_close(&a);
        fixture_close(&f);
    }
}

static void new_tasks_start_after_old_tasks_exit(void **state)
{
    (void)state;
    struct fixture f;
    struct replies a = {0};
    fixture_open(&f);
    load(&f, MK
         "task.spawn(function() task.defer(function() task.sleep(300) log('old task ended') end)\n"
         "  task.sleep(100000) end)\n");
    reload_with(&f, &a,
                MK "log('main') task.spawn(function() log('new task') end)\n"
                   "mk.timer.after(1, function() log('new timer') end)\n"
                   "mk.on('x.y', function() log('new hook') end)\n"
                   "mk.emit('x.y')");
    assert_logged(&f, "main");
    run_for(&f, 299);
    assert_not_logged(&f, "new");
    assert_int_equal(a.count, 0);
    run_for(&f, 10);
    assert_reply(&a, "app reloaded 2;");
    const char *text = buffer_text(&f.logged);
    assert_non_null(strstr(text, "new task"));
    assert_true(strstr(text, "old task ended") < strstr(text, "new task"));
    assert_logged(&f, "new timer");
    replies_close(&a);
    fixture_close(&f);
}

static void main_chunk_can_join_its_tasks(void **state)
{
    (void)state;
    struct fixture f;
    struct replies a = {0};
    fixture_open(&f);
    load(&f, "");
    reload_with(&f, &a,
                MK "local t = task.spawn(function() task.sleep(5) return 4 end)\n"
                   "log('joined ' .. t:join())\n"
                   "task.scope(function() task.spawn(function() log('scoped') end) end)\n"
                   "log('mapped ' .. task.map({1, 2}, 2, function(x) return x end)[2])");
    run_for(&f, 20);
    assert_reply(&a, "app reloaded 2;");
    assert_logged(&f, "joined 4");
    assert_logged(&f, "scoped");
    assert_logged(&f, "mapped 2");
    replies_close(&a);
    fixture_close(&f);
}

static void endless_main_chunk_takes_over_after_timeout(void **state)
{
    (void)state;
    struct fixture f;
    struct replies a = {0};
    fixture_open(&f);
    const char *endless =
        MK "while true do log('loop ' .. mk.info().generation) task.sleep(100) end";
    load(&f, endless);
    reload_with(&f, &a, endless);
    run_for(&f, 4990);
    assert_int_equal(a.count, 0);
    run_for(&f, 200);
    assert_reply(&a, "app reloaded 2;");
    clear_log(&f);
    run_for(&f, 200);
    assert_logged(&f, "loop 2");
    assert_not_logged(&f, "loop 1");
    replies_close(&a);
    fixture_close(&f);
}

#define LEADER(tag)                                                         \
    MK "mk.while_leader('w', function(lead)\n"                              \
       "  log('" tag " begins ' .. lead.token)\n"                           \
       "  task.defer(function() task.sleep(400) log('" tag " ends') end)\n" \
       "  task.sleep(1000000)\n"                                            \
       "end, {grace_ms = 1000})\n"

static void while_leader_of_two_generations_never_overlap(void **state)
{
    (void)state;
    struct fixture f;
    struct replies a = {0};
    fixture_open(&f);
    load(&f, LEADER("old"));
    lead(&f, 3, 17, 0);
    settle(&f);
    assert_logged(&f, "old begins 17");
    reload_with(&f, &a, LEADER("new"));
    run_for(&f, 399);
    assert_not_logged(&f, "old ends");
    assert_not_logged(&f, "new begins");
    run_for(&f, 2);
    const char *text = buffer_text(&f.logged);
    assert_non_null(strstr(text, "new begins 17"));
    assert_true(strstr(text, "old ends") < strstr(text, "new begins"));
    clear_log(&f);
    lead(&f, 4, 30, 0); /* a new term */
    run_for(&f, 1100);
    assert_logged(&f, "new begins 30");
    assert_not_logged(&f, "old");
    replies_close(&a);
    fixture_close(&f);
}

static void election_during_reload_causes_no_overlap(void **state)
{
    (void)state;
    struct fixture f;
    struct replies a = {0};
    fixture_open(&f);
    load(&f, LEADER("old"));
    reload_with(&f, &a, LEADER("new") "task.sleep(50)");
    lead(&f, 3, 17, 0); /* The old generation stays active while the new main chunk runs. */
    run_for(&f, 10);
    assert_logged(&f, "old begins 17");
    assert_not_logged(&f, "new begins");
    run_for(&f, 450);
    const char *text = buffer_text(&f.logged);
    assert_non_null(strstr(text, "new begins 17"));
    assert_true(strstr(text, "old ends") < strstr(text, "new begins"));
    replies_close(&a);
    fixture_close(&f);
}

/* A hook that logs each commit index. */
#define AUDIT(options, wait)                     \
    MK "mk.on('commit', function(ev)\n"          \
       "  " wait " log('commit ' .. ev.index)\n" \
       "end, " options ")\n"

static void assert_each_commit_once(struct fixture *f, uint64_t count)
{
    const char *text = buffer_text(&f->logged);
    for (uint64_t i = 1; i <= count; i++) {
        char line[32];
        snprintf(line, sizeof line, "commit %d app", (int)i);
        text = strstr(text, line);
        if (text == NULL) {
            fail_msg("no %s, or not in order: %s", line, buffer_text(&f->logged));
        }
        text += strlen(line);
        assert_null(strstr(text, line));
    }
}

static void each_commit_reaches_exactly_one_generation(void **state)
{
    (void)state;
    static const char *const options[] = {AUDIT("{name = 'audit'}", "task.sleep(3)"),
                                          AUDIT("nil", "task.sleep(3)")};
    for (size_t i = 0; i < 2; i++) {
        struct fixture f;
        struct replies a = {0};
        struct feeder node = {.count = 60};
        open_with_feeder(&f, &node, 16);
        load(&f, options[i]);
        for (int ms = 0; ms < 300; ms++) {
            feed_some(&f, 2);
            run_for(&f, 1);
            if (ms == 5 || ms == 60 || ms == 61 || ms == 100) {
                const struct script_app app = {
                    .name = "app", .path = "test.lua", .source = ms == 60 ? "x = = 1" : options[i]};
                reload_apps(&f, &a, &app, 1);
            }
        }
        assert_int_equal(a.count, 4);
        assert_reply(&a, "app reloaded 4;");
        assert_each_commit_once(&f, 60);
        replies_close(&a);
        fixture_close(&f);
    }
}

static void from_index_replays_log_after_reload(void **state)
{
    (void)state;
    struct fixture f;
    struct replies a = {0};
    struct feeder node = {.count = 20};
    open_with_applied(&f, &node, 20);
    load(&f, AUDIT("{name = 'audit', from_index = 1}", ""));
    feed_some(&f, 20);
    settle(&f);
    clear_log(&f);
    reload_with(&f, &a, AUDIT("{name = 'audit', from_index = 1}", ""));
    feed_some(&f, 20);
    settle(&f);
    assert_each_commit_once(&f, 20); /* The log is replayed to the new generation. */
    replies_close(&a);
    fixture_close(&f);
}

static void idle_commit_hook_gets_no_replay_on_reload(void **state)
{
    (void)state;
    struct fixture f;
    struct replies a = {0};
    struct feeder node = {.count = 20};
    open_with_applied(&f, &node, 20);
    load(&f, AUDIT("{name = 'audit'}", ""));
    for (int i = 0; i < 2; i++) {
        reload_with(&f, &a, AUDIT("{name = 'audit'}", ""));
        feed_some(&f, 100);
        settle(&f);
    }
    assert_not_logged(&f, "commit ");
    assert_int_equal(node.reads, 0);
    node.count = 21;
    feed_some(&f, 100);
    settle(&f);
    assert_logged(&f, "commit 21 app");
    replies_close(&a);
    fixture_close(&f);
}

static void queued_events_pass_to_hook_with_same_name(void **state)
{
    (void)state;
    struct fixture f;
    struct replies a = {0};
    fixture_open(&f);
    load(&f, MK "mk.on('term_change', function(ev) log('old ' .. ev.index) end, {name = 'h'})");
    post(&f, "term_change", "index", 1);
    settle(&f);
    reload_with(&f, &a,
                MK "mk.on('term_change', function(ev) log('new ' .. ev.index) end,\n"
                   "  {name = 'h'}) task.sleep(100)");
    post(&f, "term_change", "index", 2);
    post(&f, "term_change", "index", 3);
    run_for(&f, 50);
    assert_not_logged(&f, "new");
    assert_not_logged(&f, "old 2");
    run_for(&f, 60);
    assert_logged(&f, "new 2");
    assert_logged(&f, "new 3");
    assert_not_logged(&f, "new 1");
    replies_close(&a);
    fixture_close(&f);
}

static void saved_state_is_available_to_main_chunk(void **state)
{
    (void)state;
    struct fixture f;
    struct replies a = {0};
    fixture_open(&f);
    load(&f, MK "assert(mk.saved == nil)\n"
                "local seen = 0\n"
                "mk.on('leader_ready', function() task.sleep(50) seen = seen + 1 end)\n"
                "mk.on_reload(function() return {seen = seen, id = 9007199254740993} end)");
    post(&f, "leader_ready", "index", 1);
    settle(&f);
    const char *next = MK "log('seen ' .. mk.saved.seen .. ' ' .. mk.saved.id)\n"
                          "mk.on_reload(function() error('cannot') end)";
    reload_with(&f, &a, next);
    run_for(&f, 60); /* The active hook call finishes first. */
    assert_logged(&f, "seen 1 9007199254740993");
    assert_reply(&a, "app reloaded 2;");
    reload_with(&f, &a, "");
    assert_reply(&a, "app failed 2;");
    assert_logged(
        &f, "mk.on_reload callback failed: test.lua:3: cannot; generation 2 is still running");
    replies_close(&a);
    fixture_close(&f);
}

static void invalid_or_slow_on_reload_fails_reload(void **state)
{
    (void)state;
    struct fixture f;
    struct replies a = {0};
    fixture_open(&f);
    load(&f, MK "mk.on_reload(function() return print end)");
    reload_with(&f, &a, "");
    assert_reply(&a, "app failed 1;");
    assert_logged(&f, "cannot serialize the mk.on_reload result:");
    fixture_close(&f);
    fixture_open(&f);
    load(&f, MK "mk.on_reload(function() task.sleep(100000) end)");
    reload_with(&f, &a, "");
    run_for(&f, 2100);
    assert_reply(&a, "app failed 1;");
    assert_logged(&f, "mk.on_reload callback was aborted: timed out after 2 s");
    replies_close(&a);
    fixture_close(&f);
}

static void reload_adds_and_removes_apps(void **state)
{
    (void)state;
    struct fixture f;
    struct replies a = {0};
    fixture_open(&f);
    load_named(&f, "a", MK "mk.on('x.y', function() log('A') end)");
    load_named(&f, "b", MK "mk.on('x.y', function() log('B') end)");
    settle(&f);
    const struct script_app apps[] = {
        {.name = "b", .path = "b.lua", .source = MK "mk.on('x.y', function() log('B2') end)"},
        {.name = "c",
         .path = "c.lua",
         .source = MK "mk.timer.after(5, function() mk.emit 'x.y' end)"},
        {.name = "d", .path = "d.lua", .source = "error('d')"},
    };
    reload_apps(&f, &a, apps, 3);
    run_for(&f, 10);
    assert_reply(&a, "b reloaded 2;c started 1;d failed 0;a stopped 0;");
    assert_logged(&f, "d.lua:1: d");
    assert_logged(&f, "B2");
    assert_not_logged(&f, "A app");
    struct script_stats stats;
    script_host_stats(f.host, &stats);
    assert_int_equal(stats.apps, 3);
    replies_close(&a);
    fixture_close(&f);
}

static bool app_list_contains(const struct replies *a, const char *text)
{
    return memmem(slice_bytes(a->apps).data, a->apps.size, text, strlen(text)) != NULL;
}

static void failed_app_is_listed_until_fixed_or_removed(void **state)
{
    (void)state;
    struct fixture f;
    struct replies a = {0};
    fixture_open(&f);
    settle(&f);
    reload_with(&f, &a, "error('first')");
    assert_reply(&a, "app failed 0;");
    assert_true(app_list_contains(&a, "failed") && app_list_contains(&a, "test.lua:1: first"));
    reload_with(&f, &a, "x = = 1");
    assert_reply(&a, "app failed 0;");
    assert_true(app_list_contains(&a, "failed") && app_list_contains(&a, "unexpected symbol"));
    assert_false(app_list_contains(&a, "first"));
    reload_with(&f, &a, "");
    assert_reply(&a, "app reloaded 2;");
    assert_true(app_list_contains(&a, "running") && !app_list_contains(&a, "failed"));
    reload_apps(&f, &a, NULL, 0);
    settle(&f);
    reload_with(&f, &a, "error('again')");
    assert_true(app_list_contains(&a, "again"));
    reload_apps(&f, &a, NULL, 0);
    settle(&f);
    assert_reply(&a, "app stopped 0;");
    assert_false(app_list_contains(&a, "app"));
    replies_close(&a);
    fixture_close(&f);
}

static void failed_app_reports_latest_error(void **state)
{
    (void)state;
    struct fixture f;
    struct replies a = {0};
    fixture_open(&f);
    load(&f, "error('first')");
    reload_with(&f, &a, "error('second')");
    assert_reply(&a, "app failed 0;");
    assert_true(app_list_contains(&a, "second") && !app_list_contains(&a, "first"));
    assert_not_logged(&f, "is still running");
    replies_close(&a);
    fixture_close(&f);
}

static void on_http(void *ctx, struct bytes reply)
{
    buffer_add_bytes(ctx, reply);
}

static void get(struct fixture *f, const char *path, struct buffer *replies)
{
    const struct script_http_request request = {
        .method = "GET", .path = path, .query = "", .remote = "", .done = on_http, .ctx = replies};
    assert_true(script_host_http(f->host, &request));
    settle(f);
}

/* The old generation completes active requests. Requests that arrive during the reload go to the
 * new generation. */
static void no_http_request_is_lost_during_reload(void **state)
{
    (void)state;
    struct fixture f;
    struct replies a = {0};
    struct buffer got = {0};
    fixture_open(&f);
    load(&f,
         MK "mk.http.route('GET', '/a', function() task.sleep(100) return {body = 'old one'} end)\n"
            "mk.http.route('GET', '/b', function() return {body = 'old b'} end)");
    get(&f, "/a", &got);
    reload_with(
        &f, &a,
        MK "mk.http.route('GET', '/a', function() return {body = 'new a'} end)\n"
           "task.sleep(50) mk.http.route('GET', '/b', function() return {body = 'new b'} end)");
    get(&f, "/a", &got);
    assert_int_equal(got.size, 0);
    run_for(&f, 101);
    assert_non_null(memmem(got.data, got.size, "old one", 7));
    assert_null(memmem(got.data, got.size, "new", 3));
    get(&f, "/b", &got);
    run_for(&f, 60);
    assert_non_null(memmem(got.data, got.size, "new a", 5));
    assert_non_null(memmem(got.data, got.size, "new b", 5));
    buffer_clear(&got);
    reload_with(&f, &a,
                MK "mk.http.route('GET', '/a', function() return {body = 'bad'} end)\n"
                   "task.sleep(50) error('no')");
    get(&f, "/a", &got);
    run_for(&f, 60);
    assert_non_null(memmem(got.data, got.size, "new a", 5));
    buffer_close(&got);
    replies_close(&a);
    fixture_close(&f);
}

#define SLOW                                                        \
    MK "mk.on('leader_ready', function()\n"                         \
       "  task.defer(function() task.sleep(400) log('left') end)\n" \
       "  task.sleep(3000) log('finished')\n"                       \
       "end)\n"                                                     \
       "mk.http.route('GET', '/slow', function() task.sleep(100000) end)\n"

static void active_calls_delay_reload_at_most_two_seconds(void **state)
{
    (void)state;
    struct fixture f;
    struct replies a = {0};
    struct buffer got = {0};
    fixture_open(&f);
    load(&f, SLOW);
    post(&f, "leader_ready", "index", 1);
    get(&f, "/slow", &got);
    settle(&f);
    reload_with(&f, &a, "local mk = require 'moonkeeper' mk.log.info('anew')");
    run_for(&f, 1990);
    assert_not_logged(&f, "anew");
    run_for(&f, 10);
    assert_logged(&f, "anew");
    assert_int_equal(a.count, 0);
    run_for(&f, 410); /* time for cleanup, and the CPU time of the new version */
    assert_reply(&a, "app reloaded 2;");
    assert_logged(&f, "left");
    assert_not_logged(&f, "finished");
    assert_true(got.size > 0);
    buffer_close(&got);
    replies_close(&a);
    fixture_close(&f);
}

static void failed_reload_does_not_cancel_active_calls(void **state)
{
    (void)state;
    struct fixture f;
    struct replies a = {0};
    fixture_open(&f);
    load(&f, SLOW);
    post(&f, "leader_ready", "index", 1);
    settle(&f);
    reload_with(&f, &a, "error('no')");
    run_for(&f, 2000);
    assert_reply(&a, "app failed 1;");
    run_for(&f, 1400);
    assert_logged(&f, "finished");
    replies_close(&a);
    fixture_close(&f);
}

static void concurrent_reload_is_rejected(void **state)
{
    (void)state;
    struct fixture f;
    struct replies a = {0}, b = {0};
    fixture_open(&f);
    load(&f, "");
    reload_with(&f, &a, MK "task.sleep(10)");
    reload_with(&f, &b, "");
    assert_reply(&b, "another reload is in progress");
    assert_int_equal(b.err, ERR_BUSY);
    run_for(&f, 20);
    assert_reply(&a, "app reloaded 2;");
    replies_close(&a);
    replies_close(&b);
    fixture_close(&f);
}

static void shutdown_aborts_reload_and_runs_old_hooks(void **state)
{
    (void)state;
    struct fixture f;
    struct replies a = {0};
    fixture_open(&f);
    load(&f, MK "mk.on('shutdown', function() log('old leaves') end)");
    reload_with(&f, &a, MK "mk.on('shutdown', function() log('new leaves') end) task.sleep(1000)");
    script_host_shutdown_begin(f.host, f.now_us + 500000);
    run_for(&f, 10);
    assert_logged(&f, "old leaves");
    assert_reply(&a, "app failed 1;");
    assert_true(script_host_shutdown_finished(f.host));
    reload_with(&f, &a, "");
    assert_int_equal(a.err, ERR_SHUTDOWN);
    replies_close(&a);
    fixture_close(&f);
}

static void route_of_a_close_handler_ends_with_its_app(void **state)
{
    (void)state;
    struct fixture f;
    struct replies a = {0};
    fixture_open(&f);
    load(&f, MK "mk.on('shutdown', function() task.sleep(100) end)");
    reload_with(&f, &a,
                MK "local guard <close> = setmetatable({}, { __close = function()\n"
                   "  mk.http.route('GET', '/late', print) log('registered') end })\n"
                   "task.sleep(1000)");
    script_host_shutdown_begin(f.host, f.now_us + 500000);
    run_for(&f, 10);
    assert_logged(&f, "registered");
    assert_true(LIST_EMPTY(&f.host->routes));
    replies_close(&a);
    fixture_close(&f);
}

/* Frees the host at each stage of a reload. Sanitizer builds detect any leak. */
static void host_can_be_freed_during_reload(void **state)
{
    (void)state;
    for (uint64_t ms = 0; ms < 80; ms += 3) {
        struct fixture f;
        struct replies a = {0};
        fixture_open(&f);
        load(&f, LEADER("old") "mk.on_reload(function() task.sleep(10) return 1 end)\n"
                               "mk.on('x.y', function() task.sleep(20) end) mk.emit('x.y')\n"
                               "mk.while_leader('quick', function() task.sleep(99999) end)");
        lead(&f, 3, 17, 0);
        settle(&f);
        reload_with(&f, &a,
                    LEADER("new") "task.spawn(function() task.sleep(1) end)\n"
                                  "mk.on('x.y', print) task.sleep(20)");
        run_for(&f, ms * 10);
        ms % 2 == 0 ? script_host_free(f.host) : script_host_kill(f.host);
        f.host = NULL;
        assert_int_equal(a.count, 1);
        replies_close(&a);
        fixture_close(&f);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(new_generation_takes_over),
        cmocka_unit_test(app_list_is_current_when_reload_completes),
        cmocka_unit_test(failed_reload_keeps_old_generation),
        cmocka_unit_test(new_tasks_start_after_old_tasks_exit),
        cmocka_unit_test(main_chunk_can_join_its_tasks),
        cmocka_unit_test(endless_main_chunk_takes_over_after_timeout),
        cmocka_unit_test(while_leader_of_two_generations_never_overlap),
        cmocka_unit_test(election_during_reload_causes_no_overlap),
        cmocka_unit_test(each_commit_reaches_exactly_one_generation),
        cmocka_unit_test(from_index_replays_log_after_reload),
        cmocka_unit_test(idle_commit_hook_gets_no_replay_on_reload),
        cmocka_unit_test(queued_events_pass_to_hook_with_same_name),
        cmocka_unit_test(saved_state_is_available_to_main_chunk),
        cmocka_unit_test(invalid_or_slow_on_reload_fails_reload),
        cmocka_unit_test(reload_adds_and_removes_apps),
        cmocka_unit_test(failed_app_is_listed_until_fixed_or_removed),
        cmocka_unit_test(failed_app_reports_latest_error),
        cmocka_unit_test(no_http_request_is_lost_during_reload),
        cmocka_unit_test(active_calls_delay_reload_at_most_two_seconds),
        cmocka_unit_test(failed_reload_does_not_cancel_active_calls),
        cmocka_unit_test(concurrent_reload_is_rejected),
        cmocka_unit_test(shutdown_aborts_reload_and_runs_old_hooks),
        cmocka_unit_test(route_of_a_close_handler_ends_with_its_app),
        cmocka_unit_test(host_can_be_freed_during_reload),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
