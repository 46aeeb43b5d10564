/* Machines that say when to wake them. What they do then: tests/scenarios, with leases. */
#include <string.h>

#include "rig.h"

#include "node/node_internal.h"

static unsigned warnings;

static void count_warning(void *sink, const char *line, size_t size_bytes)
{
    (void)sink, (void)size_bytes;
    warnings += strstr(line, "could not say when to wake it") != NULL;
}

static int64_t no_time(void *clock)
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

/* One that ran into its limit was asked again with every entry: the leader had no time left for
 * heartbeats, and the log none for anything else. */
static void a_machine_that_fails_to_say_is_not_asked_with_every_entry(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(1);
    const struct log log = {
        .format = LOG_LOGFMT, .level = LOG_LEVEL_WARN, .wall_ms = no_time, .write = count_warning};
    struct node *n = sim_process_node(cluster_host(c, 0));
    n->ports.log = &log;
    warnings = 0;
    assert_int_equal(rig_call(c, 0, "load", SOURCE("1", "error('x')")).err, ERR_OK);
    apply_entries(c, 50);
    assert_int_equal(warnings, 1);
    assert_true(cluster_run(c, 15 * SECOND)); /* once more, after ten */
    apply_entries(c, 50);
    assert_int_equal(warnings, 2);
    /* Its next version is asked at once. */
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

/* It had all of the leader's time, and its log an entry with every write. */
static void a_machine_that_is_always_due_leaves_time_to_others(void **ctx)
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
    /* Whoever else proposes it, and for whom, adds nothing. */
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
        cmocka_unit_test(a_machine_that_fails_to_say_is_not_asked_with_every_entry),
        cmocka_unit_test(a_machine_that_is_always_due_leaves_time_to_others),
    };
    return cmocka_run_group_tests_name("node/wakes", tests, NULL, NULL);
}
