/* Tests script_check_app(), which validates an app's configuration without a node. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#include <cmocka.h>

#include "script/script.h"

static uint64_t now_us(void *ctx)
{
    (void)ctx;
    fail_msg("unexpected read of the monotonic clock");
    return 0;
}

static int64_t wall_ms(void *ctx)
{
    (void)ctx;
    return 1000;
}

static void fill(void *ctx, void *out, size_t size_bytes)
{
    (void)ctx;
    memset(out, 7, size_bytes);
}

static enum err check(const char *source, struct bytes config, struct script_check_result *out)
{
    static const struct clock_port clock = {.now_us = now_us, .wall_ms = wall_ms};
    static const struct entropy_port entropy = {.fill = fill};
    struct buffer text = {0};
    buffer_add_format(&text, "local mk = require 'moonkeeper'\n%s", source);
    const struct script_check spec = {
        .app = {.name = "app", .path = "a.lua", .source = buffer_text(&text), .config = config},
        .node = {.id = "n1"},
        .clock = &clock,
        .entropy = &entropy,
    };
    enum err e = script_check_app(&spec, out);
    buffer_close(&text);
    return e;
}

#define DECLARE "mk.config.declare { url = { type = 'string', min = 1 } }\n"

static void assert_error(struct script_check_result *checked, const char *expected)
{
    assert_string_equal(buffer_text(&checked->error), expected);
}

static void declare_failure_is_a_config_error(void **state)
{
    (void)state;
    struct script_check_result c;
    assert_int_equal(check(DECLARE, bytes_of("\x82\xa3urn\xa1u\xa3url\xa0", 12), &c), ERR_INVALID);
    assert_true(c.declared && c.config_invalid && !c.blocked);
    assert_error(&c, "config: unknown key 'urn'; did you mean 'url'?\n"
                     "config: url must not be empty");
    script_check_result_close(&c);
    assert_int_equal(check(DECLARE, bytes_of("\x81\xa3url\xa1u", 7), &c), ERR_OK);
    assert_true(c.declared && !c.config_invalid && !c.blocked);
    script_check_result_close(&c);
}

static void other_failures_are_script_errors(void **state)
{
    (void)state;
    struct script_check_result c;
    assert_int_equal(check(DECLARE "error('no', 0)", (struct bytes){0}, &c), ERR_INVALID);
    assert_true(c.declared && !c.config_invalid);
    assert_error(&c, "no (at a.lua:3)");
    script_check_result_close(&c);
    assert_int_equal(check("x = = 1", (struct bytes){0}, &c), ERR_INVALID);
    assert_false(c.declared || c.config_invalid);
    assert_error(&c, "a.lua:2: unexpected symbol near '='");
    script_check_result_close(&c);
    assert_int_equal(check("while true do end", (struct bytes){0}, &c), ERR_INVALID);
    assert_non_null(strstr(buffer_text(&c.error), "killed: exceeded the CPU time limit"));
    script_check_result_close(&c);
}

static void missing_settings_are_reported_as_incomplete(void **state)
{
    (void)state;
    static const struct {
        const char *source;
        bool lacks;
    } cases[] = {
        {"mk.config.declare { a = { type = 'string', required = true } }", true},
        {"mk.unstable.config.reject 'a or b is needed'", true},
        {"error('config: the text does not count', 0)", false},
        {"assert(mk.config.get 'a')", true},
        {"require 'no.such'", false},
        {"mk.config.get('a', 1) error 'no'", false},
        {"mk.config.declare { a = { type = 'string' } } error 'no'", false},
    };
    for (size_t i = 0; i < sizeof cases / sizeof cases[0]; i++) {
        struct script_check_result c;
        assert_int_equal(check(cases[i].source, (struct bytes){0}, &c), ERR_INVALID);
        if (c.config_incomplete != cases[i].lacks) {
            fail_msg("%s: %s", cases[i].source, buffer_text(&c.error));
        }
        script_check_result_close(&c);
    }
}

static void missing_module_is_named_only_if_it_causes_the_error(void **state)
{
    (void)state;
    static const char *const cases[][2] = {
        {"require 'no.such'", "no.such"},
        {"package.preload.a = function() require 'no.such' end require 'a'", "no.such"},
        {"package.preload.a = function() error 'no' end require 'a'", ""},
        {"pcall(require, 'no.such') error 'no'", ""},
        {"error \"module 'no.such' not found:\"", ""},
        {"require {}", ""},
    };
    for (size_t i = 0; i < sizeof cases / sizeof cases[0]; i++) {
        struct script_check_result c;
        assert_int_equal(check(cases[i][0], (struct bytes){0}, &c), ERR_INVALID);
        assert_string_equal(c.missing_module, cases[i][1]);
        script_check_result_close(&c);
    }
}

/* Each script would raise an error if its call returned. */
static void external_calls_block_forever(void **state)
{
    (void)state;
    static const char *const waits[] = {
        "mk.kv.set('a', 1)",
        "mk.raft.propose('kv', 'set', {})",
        "mk.exec.run { 'touch', 'a' }",
        "mk.http.get 'http://127.0.0.1:1/'",
        "mk.fs.write('a', 'b')",
        "mk.fs.read 'a'",
        "mk.task.sleep(1)",
        "mk.cluster.call('n2', 'a', 1)",
        "mk.lock.acquire 'a'",
    };
    for (size_t i = 0; i < sizeof waits / sizeof waits[0]; i++) {
        struct script_check_result c;
        struct buffer source = {0};
        buffer_add_format(&source, "%s\nerror 'it went on'", waits[i]);
        if (check(buffer_text(&source), (struct bytes){0}, &c) != ERR_OK) {
            fail_msg("%s: %s", waits[i], buffer_text(&c.error));
        }
        assert_true(c.blocked);
        assert_false(c.declared);
        assert_string_equal(c.location, " (at a.lua:2)");
        script_check_result_close(&c);
        buffer_close(&source);
    }
}

static void hooks_timers_and_tasks_are_not_run(void **state)
{
    (void)state;
    struct script_check_result c;
    enum err e = check(
        "local guard <close> = setmetatable({}, { __close = function() error 'closed' end })\n"
        "mk.on('leader_elected', function() error 'hook' end, { replay = true })\n"
        "mk.while_leader('a', function() error 'lead' end)\n"
        "mk.timer.every(1, function() error 'timer' end)\n"
        "mk.task.spawn(function() error 'task' end)\n"
        "mk.log.error 'log' print 'print' mk.emit('a.b', 1)\n"
        "mk.task.sleep(1000)",
        (struct bytes){0}, &c);
    assert_error(&c, "");
    assert_int_equal(e, ERR_OK);
    assert_true(c.blocked);
    script_check_result_close(&c);
}

static void accounts_are_assumed_to_be_allowed(void **state)
{
    (void)state;
    struct script_check_result c;
    assert_int_equal(check("mk.singleton('s', print, { user = 'web' })\n"
                           "assert(mk.exec.run({ 'true' }, { user = 'web' }))",
                           (struct bytes){0}, &c),
                     ERR_OK);
    assert_true(c.blocked);
    script_check_result_close(&c);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(declare_failure_is_a_config_error),
        cmocka_unit_test(other_failures_are_script_errors),
        cmocka_unit_test(missing_settings_are_reported_as_incomplete),
        cmocka_unit_test(missing_module_is_named_only_if_it_causes_the_error),
        cmocka_unit_test(external_calls_block_forever),
        cmocka_unit_test(accounts_are_assumed_to_be_allowed),
        cmocka_unit_test(hooks_timers_and_tasks_are_not_run),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
