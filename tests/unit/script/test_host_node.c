/* Tests the interface between the script host and its node: requests, status, configuration and the
 * commit feed. */
#include "commit_feeder.h"
#include "fake_processes.h"
#include "host_fixture.h"

#include "wire/entry.h"

#define MK "local mk = require 'moonkeeper' local log, task = mk.log.info, mk.task\n"

static void expect_params(const struct script_request *request, const char *method,
                          const uint8_t *params, size_t size_bytes)
{
    assert_string_equal(request->method, method);
    assert_int_equal(request->params.size, size_bytes);
    assert_memory_equal(request->params.data, params, size_bytes);
}

static void propose_waits_for_its_reply(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f,
         MK "local r, err = mk.raft.propose('kv', 'set', {key = 'a'}, {timeout_ms = 5})\n"
            "log('got ' .. tostring(r))\n"
            "local r, err = mk.raft.propose('kv', 'set')\n"
            "log(tostring(r) .. ' ' .. err.code .. ' ' .. err.message .. ' / ' .. tostring(err))");
    struct script_request *request = next_request(&f);
    expect_params(request, "propose",
                  (const uint8_t *)"\x94\xa2kv\xa3set\x81\xa3key\xa1"
                                   "a\x81\xaatimeout_ms\x05",
                  28);
    reply_u64(&f, request->id, 99);
    reply_u64(&f, request->id, 100); /* A duplicate reply is ignored. */
    script_request_free(request);
    settle(&f);
    assert_logged(&f, "got 99");
    request = next_request(&f);
    expect_params(request, "propose", (const uint8_t *)"\x94\xa2kv\xa3set\xc0\x80", 10);
    script_host_reply(f.host, request->id, ERR_NOT_LEADER, NULL, (struct slice){0});
    script_request_free(request);
    settle(&f);
    assert_logged(&f, "nil not_leader this node is not the leader / not_leader: this node is not");
    fixture_close(&f);
}

static void reply_to_canceled_request_is_ignored(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, MK "local t = task.spawn(function() mk.raft.barrier(100) log('NO') end)\n"
                "task.sleep(5) t:cancel() local _, e = t:join() log('joined ' .. e.code)\n"
                "log('next ' .. mk.raft.barrier(7))");
    struct script_request *first = next_request(&f);
    run_for(&f, 10);
    assert_logged(&f, "joined canceled");
    struct script_request *cancellation = next_request(&f);
    assert_string_equal(cancellation->method, "cancel_read");
    script_request_free(cancellation);
    struct script_request *second = next_request(&f);
    reply_u64(&f, first->id, 1);
    reply_u64(&f, second->id, 2);
    settle(&f);
    assert_logged(&f, "next 2");
    assert_not_logged(&f, "NO");
    script_request_free(first);
    script_request_free(second);
    fixture_close(&f);
}

static void api_calls_map_to_rpc_methods(void **state)
{
    (void)state;
    static const struct {
        const char *call;
        const char *method;
        const char *params;
        size_t size_bytes;
    } cases[] = {
        {"mk.raft.barrier()", "barrier", "\x91\xc0", 2},
        {"mk.raft.transfer_leadership('n2', 50)", "transfer", "\x92\xa2n2\x32", 5},
        {"mk.raft.snapshot(7)", "snapshot", "\x91\x07", 2},
        {"mk.kv.get('k', {read = 'local'})", "query",
         "\x94\xa2kv\xa3get\x81\xa3key\xa1k\x81\xa4read\xa5local", 27},
        {"mk.kv.set('k', 1, {if_version = 3, fence = {token = 4, key = 'l'}})", "propose",
         "\x94\xa2kv\xa3set\x83\xaaif_version\x03\xa3key\xa1k\xa5value\x01\x82\xa5"
         "fence\x04\xa9"
         "fence_key\xa1l",
         54},
    };
    for (size_t i = 0; i < sizeof cases / sizeof cases[0]; i++) {
        struct fixture f;
        struct buffer source = {0};
        fixture_open(&f);
        buffer_add_format(&source, MK "%s", cases[i].call);
        load(&f, buffer_text(&source));
        struct script_request *request = next_request(&f);
        expect_params(request, cases[i].method, (const uint8_t *)cases[i].params,
                      cases[i].size_bytes);
        script_request_free(request);
        buffer_close(&source);
        fixture_close(&f);
    }
}

static void invalid_and_excess_requests_are_rejected(void **state)
{
    (void)state;
    struct fixture f;
    fixture_init(&f);
    struct script_options options = fixture_options(&f);
    options.limits.requests_max = 2;
    f.host = script_host_new(&options);
    load(&f,
         MK "log(select(2, pcall(mk.raft.propose, 'kv')))\n"
            "log(select(2, pcall(mk.raft.propose, 'kv', 'set', {f = print})))\n"
            "log(select(2, pcall(mk.kv.get, 7)))\n"
            "local r, e = mk.raft.propose('kv', 'set', ('x'):rep(9000000)) log('big ' .. e.code)\n"
            "for i = 1, 2 do task.spawn(function() mk.raft.barrier() end) end task.sleep(1)\n"
            "local r, e = mk.raft.barrier() log('third ' .. e.code)");
    run_for(&f, 2);
    assert_logged(&f, "machine and cmd must be strings");
    assert_logged(&f, "function");
    assert_logged(&f, "key must be a string");
    assert_logged(&f, "big too_large");
    assert_logged(&f, "third busy");
    fixture_close(&f);
}

static void task_that_maintains_a_lease_may_exceed_the_limit_on_requests(void **state)
{
    (void)state;
    struct fixture f;
    fixture_init(&f);
    struct script_options options = fixture_options(&f);
    options.limits.requests_max = 1;
    f.host = script_host_new(&options);
    load(&f, MK "local function request(name) log(name .. select(2, mk.raft.barrier()).code) end\n"
                "task.spawn(request, 'first ') task.spawn(request, 'ordinary ')\n"
                "require('moonkeeper.core').set_urgent(task.spawn(request, 'urgent '), true)");
    run_for(&f, 2);
    assert_logged(&f, "ordinary busy");
    assert_not_logged(&f, "urgent busy");
    fixture_close(&f);
}

static void read_one_line(void *ctx, uint64_t call, uint64_t process, struct process_read what)
{
    if (what.offset > 0) {
        fake_read(ctx, call, process, what);
        return;
    }
    struct buffer line = {0};
    write_bin(&line, bytes_of("its line\n", 9));
    script_host_reply(((struct fixture *)ctx)->host, call, ERR_OK, NULL,
                      slice_copy(buffer_bytes(&line)));
    buffer_close(&line);
}

static void process_io_resumes_after_request_limit(void **state)
{
    (void)state;
    struct fixture f;
    fixture_init(&f);
    struct process_port port = fake_processes(&f);
    port.read = read_one_line;
    struct script_options options = fixture_options(&f);
    options.limits.requests_max = 1;
    options.processes = &port;
    f.host = script_host_new(&options);
    load(&f, MK "local p = mk.exec.spawn({'program'}, {stderr = 'drop'})\n"
                "task.spawn(function() log('ended with ' .. p:wait().code) end)\n"
                "mk.raft.barrier()");
    run_for(&f, 1000);
    assert_not_logged(&f, "its line");
    assert_not_logged(&f, "ended with");
    struct script_request *request = next_request(&f);
    reply_u64(&f, request->id, 1);
    script_request_free(request);
    run_for(&f, 1000);
    assert_logged(&f, "its line");
    assert_logged(&f, "ended with 0");
    fixture_close(&f);
}

static void usage_errors_report_script_line(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, MK "local function try(...) log(select(2, pcall(...))) end\n"
                "try(function() mk.kv.set('a', print) end)\n"
                "try(function() mk.kv.set('a', 1, {fenc = 7}) end)\n"
                "try(function() mk.kv.get('a', {read = 7}) end)\n"
                "try(function() mk.raft.query('kv', 'get', {}, {red = 'local'}) end)\n"
                "try(function() mk.exec.run('date +%F') end)\n"
                "try(function() mk.http.route('get', '/who', print) end)\n"
                "try(function() mk.whileleader('a', print) end)\n"
                "try(function() mk.kv.put('a', 1) end)\n"
                "try(function() mk.timer.every('5s', print) end)\n"
                "try(function() mk.lock.with('a', {}) end)\n"
                "try(function() mk.kv.get('a', {read = 'locl'}) end)\n"
                "try(function() mk.raft.query('kv', 'get', {}, {read = 'bogus'}) end)\n"
                "try(function() mk.kv.txn({}, {timeout = 5}) end)\n"
                "try(function() mk.kv.protect('a/', {timeout = 5}) end)\n"
                "try(function() mk.lease.grant(1000, {timeout = 5}) end)\n"
                "try(function() mk.lease.get(7, {red = 'local'}) end)\n"
                "try(function() mk.lock.acquire('a', {ttl_ms = 0.5}) end)\n"
                "try(function() mk.cron.parse('@daily'):next(1.5) end)\n"
                "try(function() mk.cron.parse(7) end)\n"
                "try(function() task.event():wait('5s') end)\n"
                "try(function() task.channel():recv('5s') end)\n"
                "try(function() task.with_timeout('5s', print) end)\n"
                "try(function() task.sleep_until 'noon' end)\n"
                "log('saved ' .. tostring(mk.saved))");
    assert_logged(&f, "t.lua:3: cannot encode a function");
    assert_logged(&f, "t.lua:4: unknown option 'fenc'; did you mean 'fence'?");
    assert_logged(&f, "t.lua:5: read must be a string, got number");
    assert_logged(&f, "t.lua:6: unknown option 'red'; did you mean 'read'?");
    assert_logged(&f, "t.lua:7: argv must be a list such as { ");
    assert_logged(&f, "t.lua:8: method must be ");
    assert_logged(&f, "t.lua:9: unknown field mk.whileleader; did you mean 'mk.while_leader'?");
    assert_logged(&f,
                  "t.lua:10: unknown field mk.kv.put; expected one of add, count, create, delete, "
                  "delete_range, follow, get, list, protect, retry, set, subscribe, txn, watch");
    assert_logged(&f, "t.lua:11: every(ms, fn): ms must be a positive number, got string");
    assert_logged(&f, "t.lua:12: with(name, opts, fn): fn must be a function, got table");
    assert_logged(&f, "t.lua:13: invalid read = 'locl'; did you mean 'local'?");
    assert_logged(&f,
                  "t.lua:14: invalid read = 'bogus'; expected one of linearizable, lease, local");
    assert_logged(&f, "t.lua:15: unknown option 'timeout'; did you mean 'timeout_ms'?");
    assert_logged(&f, "t.lua:16: unknown option 'timeout'; did you mean 'timeout_ms'?");
    assert_logged(&f, "t.lua:17: unknown option 'timeout'; did you mean 'timeout_ms'?");
    assert_logged(&f, "t.lua:18: unknown option 'red'; did you mean 'read'?");
    assert_logged(&f, "t.lua:19: ttl_ms must be an integer");
    assert_logged(&f, "t.lua:20: next(after_ms): after_ms must be an integer Unix time in ms");
    assert_logged(&f, "t.lua:21: cron expression must be a string");
    assert_logged(&f, "t.lua:22: duration in ms must be a number, got string");
    assert_logged(&f, "t.lua:23: duration in ms must be a number, got string");
    assert_logged(&f, "t.lua:24: duration in ms must be a number, got string");
    assert_logged(&f, "t.lua:25: duration in ms must be a number, got string");
    assert_logged(&f, "saved nil");
    fixture_close(&f);
}

static void log_field_names_are_unique(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    f.log.format = LOG_JSON;
    f.log.node = "n1";
    load(&f, MK "log('hello', {ts = 0, level = 'y', msg = 'z', node = 'n7', app = 'b', at = 'n3',\n"
                "  level_ = 'x', nodes = 3, ['a\":1,\"level'] = 2})");
    assert_logged(&f, "\"level\":\"info\",\"msg\":\"hello\",\"node\":\"n1\","
                      "\"a\\\":1,\\\"level\":2,\"app_\":\"b\",\"at\":\"n3\",\"level_\":\"y\","
                      "\"level__\":\"x\",\"msg_\":\"z\",\"node_\":\"n7\",\"nodes\":3,\"ts_\":0,"
                      "\"app\":\"app\"}\n");
    clear_log(&f);
    f.log.format = LOG_LOGFMT;
    load_named(&f, "b", MK "log('hello', {level = 'y', app = 'c'})");
    settle(&f);
    assert_logged(&f, "msg=\"hello\" node=n1 app_=c level_=y app=b\n");
    fixture_close(&f);
}

static void hook_log_lines_include_hook_term_and_index(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f,
         MK "mk.on('leader_ready', function(ev)\n"
            "  log('in it', { token = 3 })\n"
            "  log('same', { hook = 'leader_ready/h', index = ev.index, term = ev.term, x = 1 })\n"
            "  log('other', { hook = 1, index = 'two', term = 3.5 })\n"
            "  print('printed')\n"
            "  task.spawn(function() task.sleep(1) log('below') end):join()\n"
            "  pcall(coroutine.wrap(function() log('within') end))\n"
            "  task.sleep(10)\n"
            "end, {name = 'h'})\n"
            "mk.on('member_added', function() log('no index') error('x', 0) end, {name = 'm'})\n"
            "mk.while_leader('w', function(lead)\n"
            "  mk.on('leader_ready', function() log('of the work') end, {name = 'i'})\n"
            "  task.spawn(function() log('work') end)\n"
            "  task.sleep(50)\n"
            "end)\n"
            "mk.timer.after(20, function() log('by itself', { term = 1, index = 2 }) end)");
    clear_log(&f);
    lead(&f, 7, 12, 1000);
    settle(&f);
    post(&f, "leader_ready", "index", 12);
    run_for(&f, 15);
    post(&f, "leader_ready", "index", 13);
    post(&f, "member_added", "voter", 1);
    run_for(&f, 30);
    assert_logged(&f, " work app=app hook=while_leader/w term=7\n");
    assert_logged(&f, " of the work app=app hook=leader_ready/i term=7 index=12\n");
    assert_logged(&f, " in it token=3 app=app hook=leader_ready/h term=7 index=12\n");
    assert_logged(&f, " same hook=leader_ready/h index=12 term=7 x=1 app=app\n");
    assert_logged(&f, " other hook_=1 index_=two term_=3.5 app=app hook=leader_ready/h term=7 "
                      "index=12\n");
    assert_logged(&f, " printed app=app hook=leader_ready/h term=7 index=12\n");
    assert_logged(&f, " below app=app hook=leader_ready/h term=7 index=12\n");
    assert_logged(&f, "script error app=app hook=member_added/m term=7 where=\"hook "
                      "member_added/m\" err=\"x (at ");
    assert_logged(&f, " within app=app hook=leader_ready/h term=7 index=12\n");
    assert_logged(&f, " in it token=3 app=app hook=leader_ready/h term=7 index=13\n");
    assert_logged(&f, " no index app=app hook=member_added/m term=7\n");
    assert_logged(&f, " by itself index_=2 term_=1 app=app\n");
    fixture_close(&f);
}

static void status_shows_latest_view(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    f.view.peers_count = 1;
    f.view.peers[0] = (struct script_peer){.id = "n2", .voter = true, .online = true, .match = 5};
    lead(&f, 3, 17, 50);
    load(&f, MK "local s = mk.raft.status()\n"
                "log(s.role .. s.term .. s.leader_id .. ' ' .. s.peers[1].id .. s.peers[1].match)\n"
                "log('wait ' .. mk.raft.wait_leader()) local i = mk.info()\n"
                "log(i.id .. i.app .. i.cluster .. tostring(i.simulated) .. i.generation)\n"
                "log(tostring(mk.raft.is_leader())) task.sleep(60) log('lapsed ' .. "
                "tostring(mk.raft.is_leader()))");
    run_for(&f, 70);
    assert_logged(&f, "leader3n1 n25");
    assert_logged(&f, "wait n1");
    assert_logged(&f, "n1apptesttrue1");
    assert_logged(&f, "lapsed false");
    fixture_close(&f);
}

static void wait_leader_waits_for_election(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, MK "log('leader ' .. tostring((mk.raft.wait_leader(100))))");
    run_for(&f, 50);
    follow(&f, 2, "n3");
    post(&f, "leader_elected", "term", 2);
    run_for(&f, 1);
    assert_logged(&f, "leader n3");
    run_for(&f, 300);
    assert_int_equal(count_listed_hooks(&f), 0);
    fixture_close(&f);

    fixture_open(&f);
    load(&f, MK "local l, e = mk.raft.wait_leader(100) log(tostring(l) .. ' ' .. e.code)\n"
                "local t = task.spawn(function() mk.raft.wait_leader() log('NO') end) \n"
                "task.sleep(500) t:cancel()");
    run_for(&f, 500);
    assert_logged(&f, "nil timeout");
    assert_int_equal(count_listed_hooks(&f), 1);
    run_for(&f, 500);
    assert_int_equal(count_listed_hooks(&f), 0);
    fixture_close(&f);
}

static void configuration_is_read_and_declared(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    struct script_app app = {
        .name = "app",
        .path = "test.lua",
        .source = MK "log(mk.config.get('web.url') .. tostring(mk.config.get('web.no')) .. "
                     "mk.config.get('x', 'd'))\n"
                     "log(select(2, pcall(mk.config.declare, {webb = {type = 'table'}})))\n"
                     "log(select(2, pcall(mk.config.declare, {web = {type = 'string'}})))\n"
                     "log(select(2, pcall(mk.config.declare, {web = {type = 'table', fields = {\n"
                     "  url = {type = 'string'}, port = {type = 'integer', required = true}}}})))\n"
                     "mk.config.declare {web = {type = 'table', fields = {\n"
                     "  url = {type = 'string'}, port = {type = 'integer', default = 80}}}}\n"
                     "log('port ' .. mk.config.get('web.port'))",
        .config = bytes_of("\x81\xa3web\x81\xa3url\xa1u", 12),
    };
    assert_int_equal(script_host_load(f.host, &app, NULL), ERR_OK);
    settle(&f);
    assert_logged(&f, "unild");
    assert_logged(&f, "config: unknown key 'web'; did you mean 'webb'?");
    assert_logged(&f, "config: web must be a string, got table");
    assert_logged(&f, "config: web.port is missing");
    assert_logged(&f, "port 80");
    fixture_close(&f);
}

/* Validates a configuration against a schema, both given as Lua source. `expected` is part of the
 * error message, or "fine" for success. */
static void assert_declare(const char *schema, const char *config, const char *expected)
{
    struct fixture f;
    fixture_open(&f);
    struct buffer source = {0};
    buffer_add_format(&source,
                      MK "for k, v in pairs(%s) do require('moonkeeper.core').config()[k] = v end\n"
                         "log(tostring(select(2, pcall(function() mk.config.declare(%s)\n"
                         "  return 'fine' end))))",
                      config, schema);
    struct script_app app = {.name = "app", .path = "test.lua", .source = buffer_text(&source)};
    struct errmsg errmsg = {""};
    if (script_host_load(f.host, &app, &errmsg) != ERR_OK) {
        fail_msg("%s", errmsg.text);
    }
    settle(&f);
    assert_logged(&f, expected);
    fixture_close(&f);
    buffer_close(&source);
}

static void config_errors_are_reported_together(void **state)
{
    (void)state;
    static const char schema[] =
        "{ jobs = { type = 'table', check = function() return 'not asked after a mistake' end,\n"
        "    items = { type = 'table', fields = {\n"
        "      name = { type = 'string', required = true, check = function(n) return n:rep(2) end "
        "},\n"
        "      argv = { type = 'table', items = { type = 'string' } } } } },\n"
        "  port = { type = 'integer' } }";
    assert_declare(
        schema,
        "{ jobs = { { name = 'a', argv = { 1, 'b' } }, { nam = 'b' } }, prt = 1, port = 'x' }",
        "config: unknown key 'prt'; did you mean 'port'?\n"
        "config: jobs[1].argv[1] must be a string, got integer\n"
        "config: jobs[1].name: aa\n"
        "config: unknown key 'jobs[2].nam'; did you mean 'name'?\n"
        "config: port must be an integer, got string");
    assert_declare("{ a = { type = 'table', items = { type = 'string' } } }",
                   "{ a = { 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12 } }",
                   "config: a[10] must be a string, got integer\nconfig: and 2 more");
}

static void nested_config_errors_include_path(void **state)
{
    (void)state;
    static const char schema[] =
        "{ jobs = { type = 'table', min = 1, items = { type = 'table',\n"
        "    check = function(job, path) if job.name == 'x' then return 'x is taken' end end,\n"
        "    fields = {\n"
        "      name = { type = 'string', required = true },\n"
        "      argv = { type = 'table', min = 1, items = { type = 'string' } },\n"
        "      env = { type = 'table', values = { type = 'string' } } } } } }";
    assert_declare(schema, "{ jobs = { { name = 'a', argv = { 'b' }, env = { c = 'd' } } } }",
                   "fine");
    assert_declare(schema, "{ jobs = { { name = 'a' }, { nam = 'b' } } }",
                   "config: unknown key 'jobs[2].nam'; did you mean 'name'?");
    assert_declare(schema, "{ jobs = { { name = 'a', banana = 1 } } }",
                   "config: unknown key 'jobs[1].banana'; expected one of argv, env, name");
    assert_declare(schema, "{ jobs = { { argv = { 'b' } } } }", "config: jobs[1].name is missing");
    assert_declare(schema, "{ jobs = { { name = 'a', argv = { 'b', 3 } } } }",
                   "config: jobs[1].argv[2] must be a string, got integer");
    assert_declare(schema, "{ jobs = { { name = 'a', argv = {} } } }",
                   "config: jobs[1].argv must have at least 1 element, got 0");
    assert_declare(schema, "{ jobs = { { name = 'a', argv = { x = 'b' } } } }",
                   "config: jobs[1].argv must be a list, but has the key 'x'");
    assert_declare(schema, "{ jobs = { { name = 'a' }, x = { name = 'b' } } }",
                   "config: jobs must be a list, but has the key 'x'");
    assert_declare(schema, "{ jobs = 'a' }", "config: jobs must be a list, got string");
    assert_declare(schema, "{ jobs = { { name = 'a', env = { c = 1 } } } }",
                   "config: jobs[1].env.c must be a string, got integer");
    assert_declare(schema, "{ jobs = { { name = 'a', env = { 'c' } } } }",
                   "config: jobs[1].env must have string keys, got 1");
    assert_declare(schema, "{ jobs = { { name = 'x' } } }", "config: jobs[1]: x is taken");
    assert_declare("{ a = { type = 'string', min = 1, max = 3 } }", "{ a = '' }",
                   "config: a must not be empty");
    assert_declare("{ a = { type = 'string', min = 1, max = 3 } }", "{ a = 'four' }",
                   "config: a must have at most 3 bytes, got 4");
    assert_declare("{ a = { type = 'table', items = { type = 'strong' } } }", "{ a = { 1 } }",
                   "declare: a[] needs a type");
    assert_declare("{ a = { type = 'table', items = { type = 'string', requird = true } } }", "{}",
                   "declare: a[] has unknown attribute 'requird'; did you mean 'required'?");
    assert_declare("{ a = { type = 'boolean', min = 1 } }", "{ a = true }",
                   "declare: a: min and max apply only to numbers, strings and lists");
    assert_declare("{ a = { type = 'table', max = 2, items = { type = 'integer' } } }",
                   "{ a = { 1, 2, 3 } }", "config: a must have at most 2 elements, got 3");
    assert_declare("{ a = { type = 'number', max = 2 } }", "{ a = 2.5 }",
                   "config: a must be at most 2, got 2.5");
}

static void name_and_environment_formats_are_validated(void **state)
{
    (void)state;
    const char *name = "{ a = { type = 'string', format = 'name' } }";
    assert_declare(name, "{ a = 'back-up_2.x' }", "fine");
    assert_declare(name, "{ a = 'a/b' }",
                   "config: a: name must contain only letters, digits, '_', '-' and '.'");
    assert_declare(name, "{ a = '' }", "config: a: name must contain only letters");
    const char *env = "{ a = { type = 'table', values = { type = 'string' }, "
                      "format = 'environment' } }";
    assert_declare(env, "{ a = { PATH = '/bin' } }", "fine");
    assert_declare(env, "{ a = { ['B=C'] = 'd' } }", "config: a: invalid variable name 'B=C'");
    assert_declare(env, "{ a = { [''] = 'd' } }", "config: a: invalid variable name ''");
    assert_declare("{ a = { type = 'string', format = 'nam' } }", "{}",
                   "declare: a: format 'nam' is not one of environment, name, schedule, time_zone");
    assert_declare("{ a = { type = 'string', format = 'environment' } }", "{}",
                   "declare: a: format 'environment' is only valid for a table");
}

static void unique_rule_reports_duplicate(void **state)
{
    (void)state;
    const char *named = "{ jobs = { type = 'table', unique = 'name', items = { type = 'table', "
                        "fields = { name = { type = 'string' } } } } }";
    assert_declare(named, "{ jobs = { { name = 'a' }, { name = 'b' }, {}, {} } }", "fine");
    assert_declare(named, "{ jobs = { { name = 'b' }, { name = 'a' }, { name = 'a' } } }",
                   "config: jobs[3].name must be unique, but jobs[2].name is also 'a'");
    assert_declare("{ a = { type = 'table', unique = true, items = { type = 'integer' } } }",
                   "{ a = { 3, 4, 3 } }", "config: a[3] must be unique, but a[1] is also '3'");
    assert_declare("{ a = { type = 'table', unique = 'nam', items = { type = 'table', "
                   "fields = { name = { type = 'string' } } } } }",
                   "{}", "declare: a: unique must be true or a field name of the list items");
    assert_declare("{ a = { type = 'table', unique = true } }", "{}", "declare: a: unique must be");
    assert_declare("{ a = { type = 'string', unique = 'b' } }", "{}", "declare: a: unique must be");
}

/* ---- Commits --------------------------------------------------------------------------------- */

static void commit_event_includes_entry_fields(void **state)
{
    (void)state;
    struct fixture f;
    struct feeder node = {.count = 1};
    open_with_feeder(&f, &node, 0);
    assert_false(script_host_wants_commits(f.host));
    load(&f, MK "mk.on('commit', function(ev) log('commit', ev) end)");
    assert_true(script_host_wants_commits(f.host));
    feed_some(&f, 1);
    settle(&f);
    assert_logged(
        &f, "commit applied=true args=10 cluster_time_ms=1 cmd=add entry_term=2 id=2-1 index=1 "
            "kind=command machine=m name=commit "
            "seq=1 size=");
    assert_logged(&f, " term=0 time_ms=0 wall_ms=0");
    fixture_close(&f);
}

static void slow_hooks_receive_each_commit_once(void **state)
{
    (void)state;
    struct fixture f;
    struct feeder node = {.count = 100000};
    open_with_feeder(&f, &node, 256);
    load(&f, MK "for h = 1, 3 do\n"
                "  local expected = 1\n"
                "  mk.on('commit', function(ev)\n"
                "    if ev.index ~= expected or ev.args ~= ev.index * 10 then\n"
                "      log('NO: hook ' .. h .. ' got ' .. ev.index .. ', not ' .. expected) end\n"
                "    expected = ev.index + 1\n"
                "    if h == 2 and ev.index % 1000 == 0 then task.sleep(5) end\n"
                "    if h == 3 and ev.index % 7777 == 0 then task.sleep(50) end\n"
                "    if ev.index == 100000 then log('hook ' .. h .. ' has all') end\n"
                "  end)\n"
                "end");
    for (int i = 0; i < 100000 && !was_logged(&f, "hook 3 has all"); i++) {
        feed_some(&f, 1000);
        run_for(&f, 1);
    }
    run_for(&f, 100);
    assert_not_logged(&f, "NO");
    assert_logged(&f, "hook 1 has all");
    assert_logged(&f, "hook 2 has all");
    assert_logged(&f, "hook 3 has all");
    assert_true(node.reads > 100);
    struct script_stats stats;
    script_host_stats(f.host, &stats);
    assert_int_equal(stats.commits_delivered, 300000);
    fixture_close(&f);
}

static void late_hook_receives_only_later_commits(void **state)
{
    (void)state;
    struct fixture f;
    struct feeder node = {.count = 50};
    open_with_feeder(&f, &node, 0);
    load(&f,
         MK "first = mk.on('commit', function() end)\n"
            "mk.timer.after(10, function()\n"
            "  late = mk.on('commit', function(ev) log('late ' .. ev.index) end, {name = 'late'})\n"
            "end)\n"
            "mk.timer.after(30, function() first:remove() late:remove() end)");
    feed_some(&f, 20);
    run_for(&f, 20);
    feed_some(&f, 20);
    run_for(&f, 5);
    assert_not_logged(&f, "late 20 ");
    assert_logged(&f, "late 21");
    assert_logged(&f, "late 40");
    run_for(&f, 10);
    assert_false(script_host_wants_commits(f.host));
    feed_some(&f, 10); /* Entries still in flight are dropped. */
    run_for(&f, 10);
    assert_not_logged(&f, "late 41");
    fixture_close(&f);
}

static void hook_without_index_begins_with_next_commit(void **state)
{
    (void)state;
    struct fixture f;
    struct feeder node = {.count = 22};
    open_with_applied(&f, &node, 20);
    load(&f, MK "mk.on('commit', function(ev) log('first ' .. ev.index) end)");
    feed_some(&f, 100);
    settle(&f);
    assert_not_logged(&f, "first 20");
    assert_logged(&f, "first 21");
    assert_logged(&f, "first 22");
    fixture_close(&f);
}

static void hook_receives_entries_applied_while_its_app_loads(void **state)
{
    (void)state;
    struct fixture f;
    struct feeder node = {.count = 20};
    open_with_applied(&f, &node, 20);
    f.view.start_index = 15;
    set_view(&f);
    load(&f, MK "mk.on('commit', function(ev) log('early ' .. ev.index) end)\n"
                "task.sleep(5) mk.on('commit', function(ev) log('late ' .. ev.index) end)");
    run_for(&f, 10);
    feed_some(&f, 100);
    settle(&f);
    assert_not_logged(&f, "early 15");
    assert_logged(&f, "early 16");
    assert_not_logged(&f, "late ");
    fixture_close(&f);
}

/* Each hook starts at its own index, regardless of the registration order. */
static void from_index_is_independent_of_other_hooks(void **state)
{
    (void)state;
    static const char *const scripts[] = {
        MK "mk.on('commit', function(ev) log('now ' .. ev.index .. ';') end)\n"
           "mk.on('commit', function(ev) log('all ' .. ev.index .. ';') end, {from_index = 1})\n"
           "mk.on('commit', function(ev) log('late ' .. ev.index .. ';') end, {from_index = 30})",
        MK "mk.on('commit', function(ev) log('late ' .. ev.index .. ';') end, {from_index = 30})\n"
           "mk.on('commit', function(ev) log('all ' .. ev.index .. ';') end, {from_index = 1})\n"
           "mk.on('commit', function(ev) log('now ' .. ev.index .. ';') end)",
    };
    for (size_t i = 0; i < 2; i++) {
        struct fixture f;
        struct feeder node = {.count = 20};
        open_with_applied(&f, &node, 20);
        load(&f, scripts[i]);
        feed_some(&f, 100);
        settle(&f);
        node.count = 30;
        feed_some(&f, 100);
        settle(&f);
        for (int index = 1; index <= 30; index++) {
            const char *const names[] = {"all", "now", "late"};
            const int from[] = {1, 21, 30};
            for (int h = 0; h < 3; h++) {
                char line[32];
                snprintf(line, sizeof line, "%s %d;", names[h], index);
                assert_int_equal(was_logged(&f, line), index >= from[h]);
            }
        }
        fixture_close(&f);
    }
}

static void malformed_entry_has_kind_unknown(void **state)
{
    (void)state;
    struct fixture f;
    struct feeder node = {0};
    open_with_feeder(&f, &node, 0);
    load(&f, MK "mk.on('commit', function(ev) log('commit ' .. ev.index .. ' ' .. ev.kind) end)");
    struct script_commit commit = {
        .index = 1, .term = 2, .entry = slice_copy(bytes_of("\xc1garbage", 8))};
    script_host_commit(f.host, &commit);
    slice_close(&commit.entry);
    settle(&f);
    assert_logged(&f, "commit 1 unknown");
    fixture_close(&f);
}

static void stuck_hook_delays_no_other_hook(void **state)
{
    (void)state;
    struct fixture f;
    struct feeder node = {.count = 3000};
    open_with_feeder(&f, &node, 64);
    load(&f, MK "for _, name in ipairs { 'good', 'bad' } do\n"
                "  local expected = 1\n"
                "  mk.on('commit', function(ev)\n"
                "    if ev.index ~= expected then log('NO: ' .. name .. ' got ' .. ev.index) end\n"
                "    assert(name == 'good' or ev.index ~= 100 or mk.time.now_ms() > 5000)\n"
                "    expected = ev.index + 1\n"
                "    if ev.index == 3000 then log(name .. ' has all') end\n"
                "  end)\n"
                "end");
    for (int i = 0; i < 100; i++) {
        feed_some(&f, 30);
        run_for(&f, 10);
    }
    assert_logged(&f, "good has all");
    assert_not_logged(&f, "bad has all");
    for (int i = 0; i < 1000; i++) {
        run_for(&f, 10); /* The fixture does not wake the host for a reply. */
    }
    assert_logged(&f, "bad has all");
    assert_not_logged(&f, "NO");
    fixture_close(&f);
}

static void each_hook_is_told_its_own_gap(void **state)
{
    (void)state;
    struct fixture f;
    struct feeder node = {.count = 20, .compacted = 10};
    open_with_applied(&f, &node, 20);
    load(&f, MK "for _, from in ipairs { 7, 3, 11, 9 } do\n"
                "  local calls = {}\n"
                "  mk.on('commit', function(ev) log(table.concat(calls, ' ') .. ' then ' .. "
                "ev.index) end, {\n"
                "    from_index = from, once = true, on_gap = function(gap)\n"
                "      calls[#calls + 1] = gap.from .. '-' .. gap.to\n"
                "      assert(from ~= 9 or #calls == 2)\n"
                "    end })\n"
                "end");
    run_for(&f, 1000);
    assert_logged(&f, " 7-10 then 11");
    assert_logged(&f, " 3-10 then 11");
    assert_logged(&f, "  then 11");
    assert_logged(&f, " 9-10 9-10 then 11");
    fixture_close(&f);
}

/* Otherwise, a hundred hooks would read the same part of the log a hundred times after a restart. */
static void hooks_at_one_index_share_their_reads(void **state)
{
    (void)state;
    struct fixture f;
    struct feeder node = {.count = 50};
    open_with_applied(&f, &node, 50);
    load(&f,
         MK "local calls = 0\n"
            "local function count() calls = calls + 1 if calls == 5000 then print 'done' end end\n"
            "for _ = 1, 100 do mk.on('commit', count, {from_index = 1}) end");
    run_for(&f, 1000);
    assert_logged(&f, "done");
    assert_int_equal(node.reads, 1);
    fixture_close(&f);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(propose_waits_for_its_reply),
        cmocka_unit_test(reply_to_canceled_request_is_ignored),
        cmocka_unit_test(api_calls_map_to_rpc_methods),
        cmocka_unit_test(invalid_and_excess_requests_are_rejected),
        cmocka_unit_test(process_io_resumes_after_request_limit),
        cmocka_unit_test(task_that_maintains_a_lease_may_exceed_the_limit_on_requests),
        cmocka_unit_test(usage_errors_report_script_line),
        cmocka_unit_test(log_field_names_are_unique),
        cmocka_unit_test(hook_log_lines_include_hook_term_and_index),
        cmocka_unit_test(status_shows_latest_view),
        cmocka_unit_test(wait_leader_waits_for_election),
        cmocka_unit_test(configuration_is_read_and_declared),
        cmocka_unit_test(config_errors_are_reported_together),
        cmocka_unit_test(name_and_environment_formats_are_validated),
        cmocka_unit_test(unique_rule_reports_duplicate),
        cmocka_unit_test(nested_config_errors_include_path),
        cmocka_unit_test(commit_event_includes_entry_fields),
        cmocka_unit_test(slow_hooks_receive_each_commit_once),
        cmocka_unit_test(late_hook_receives_only_later_commits),
        cmocka_unit_test(hook_without_index_begins_with_next_commit),
        cmocka_unit_test(hook_receives_entries_applied_while_its_app_loads),
        cmocka_unit_test(from_index_is_independent_of_other_hooks),
        cmocka_unit_test(malformed_entry_has_kind_unknown),
        cmocka_unit_test(stuck_hook_delays_no_other_hook),
        cmocka_unit_test(each_hook_is_told_its_own_gap),
        cmocka_unit_test(hooks_at_one_index_share_their_reads),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
