/* Tests the scheduling of state machine wakeups. The lease tests in tests/scenarios cover their
 * effects. */
#include <string.h>

#include "rig.h"

#include "node/node_internal.h"

static unsigned warnings;

static void count_warning(void *sink, const char *line, size_t size_bytes)
{
    (void)sink, (void)size_bytes;
    warnings += strstr(line, "state machine error") != NULL;
}

static int64_t zero_clock(void *clock)
{
    (void)clock;
    return 0;
}

#define SOURCE(version, wake)                                         \
    "[\"return {name='m', version=" version ", init=function() end, " \
    "apply={inc=function() return 1 end, wake=function() end}, wake=function() " wake " end}\"]"

static void apply_entries(struct cluster *c, int count)
{
    for (int i = 0; i < count; i++) {
        assert_int_equal(rig_call(c, 0, "propose", "[\"m\",\"inc\"]").err, ERR_OK);
    }
}

/* Regression test: a wake() that hit its instruction limit was called after every entry, which
 * starved heartbeats and flooded the log. */
static void failing_wake_is_retried_with_backoff(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(1);
    const struct log log = {.format = LOG_LOGFMT,
                            .level = LOG_LEVEL_WARN,
                            .wall_ms = zero_clock,
                            .write = count_warning};
    struct node *n = sim_process_node(cluster_host(c, 0));
    n->ports.log = &log;
    warnings = 0;
    assert_int_equal(rig_call(c, 0, "load", SOURCE("1", "error('x')")).err, ERR_OK);
    apply_entries(c, 50);
    assert_int_equal(warnings, 1);
    assert_true(cluster_run(c, 15 * SECOND)); /* One retry, after 10 seconds. */
    apply_entries(c, 50);
    assert_int_equal(warnings, 2);
    /* A new version is called immediately. */
    assert_int_equal(rig_call(c, 0, "load", SOURCE("2", "return 'soon'")).err, ERR_OK);
    apply_entries(c, 50);
    assert_int_equal(warnings, 3);
    assert_int_equal(rig_call(c, 0, "load", SOURCE("3", "return 1000")).err, ERR_OK);
    raft_index before = raft_last_index(node_raft(n));
    assert_true(cluster_run(c, 1500 * MS));
    assert_true(raft_last_index(node_raft(n)) > before);
    assert_int_equal(warnings, 3);
    rig_end(c);
}

/* Regression test: such a state machine monopolized the leader and added an entry to every log
 * write. */
static void always_due_machine_is_rate_limited(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(1);
    struct node *n = sim_process_node(cluster_host(c, 0));
    assert_int_equal(rig_call(c, 0, "load", SOURCE("1", "return 0")).err, ERR_OK);
    raft_index before = raft_last_index(node_raft(n));
    assert_true(cluster_run(c, SECOND));
    assert_in_range(raft_last_index(node_raft(n)) - before, 50, 100);
    assert_int_equal(rig_call(c, 0, "load",
                              "[\"return {name='m', version=2, apply={inc=function() return 1 end, "
                              "wake=function() while true do end end}, wake=function() return -5 "
                              "end}\"]")
                         .err,
                     ERR_OK);
    before = raft_last_index(node_raft(n));
    assert_true(cluster_run(c, 10 * SECOND));
    assert_in_range(raft_last_index(node_raft(n)) - before, 5, 11);
    /* Wake commands proposed by clients must not create timer state. */
    char command[400];
    snprintf(command, sizeof command, "[\"%064d\",\"wake\"]", 1);
    rig_call(c, 0, "propose", command);
    assert_rejected(rig_call(c, 0, "propose", "[\"nobody\",\"wake\"]"), ERR_NOT_FOUND);
    assert_int_equal(n->machine_timers.throttles_count, 1);
    rig_end(c);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(failing_wake_is_retried_with_backoff),
        cmocka_unit_test(always_due_machine_is_rate_limited),
    };
    return cmocka_run_group_tests_name("node/machine_timers", tests, NULL, NULL);
}
