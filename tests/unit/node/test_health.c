/* Tests health checks whose cause a scenario cannot produce. See also scenarios/monitoring/health.lua. */
#include "rig.h"

#include <stdio.h>
#include <stdlib.h>

#include "node/node_internal.h"
#include "script/core/host.h"

static void drop_request(void *ctx, struct script_request *request)
{
    (void)ctx;
    script_request_free(request);
}

static void blocked_script_thread_ends_readiness(void **state)
{
    (void)state;
    struct cluster *c = rig_start(1);
    struct node *n = sim_process_node(cluster_host(c, 0));
    /* Nothing drives this host, so it appears to remain in its first run. */
    struct script_host *original = n->scripts;
    n->scripts = script_host_new(
        &(struct script_options){.clock = n->ports.clock,
                                 .request = drop_request,
                                 .entropy = n->ports.entropy,
                                 .node = {.id = "n1", .addr = "", .version = "", .cluster = ""}});
    n->scripts->current_run = 1;
    n->scripts->running_app = "billing";
    assert_true(cluster_run(c, 5 * SECOND));
    assert_null(problems_find_critical(&n->health.problems));
    assert_true(cluster_run(c, 3 * SECOND));
    assert_int_equal(problems_find_critical(&n->health.problems)->code, PROBLEM_SCRIPTS_BLOCKED);
    assert_non_null(strstr(problems_find_critical(&n->health.problems)->cause, "by app billing"));
    script_host_run(n->scripts);
    assert_true(cluster_run(c, SECOND));
    assert_null(problems_find_critical(&n->health.problems));
    script_host_free(n->scripts);
    n->scripts = original;
    rig_end(c);
}

static void reconnecting_to_the_same_leader_is_not_a_leader_change(void **state)
{
    (void)state;
    struct cluster *c = rig_start(3);
    uint32_t leader = cluster_leader(c), follower = (leader + 1) % 3;
    struct node *n = sim_process_node(cluster_host(c, follower));
    assert_true(cluster_run(c, SECOND));
    uint64_t before = node_counters(n)->leader_changes;
    cluster_isolate(c, follower);
    assert_true(cluster_run(c, 5 * SECOND));
    assert_int_equal(raft_leader(n->raft), 0);
    cluster_heal(c);
    assert_true(cluster_run(c, 5 * SECOND));
    assert_int_not_equal(raft_leader(n->raft), 0);
    assert_int_equal(node_counters(n)->leader_changes, before);
    cluster_transfer(c, leader, follower);
    assert_true(cluster_run(c, SECOND));
    assert_int_equal(node_counters(n)->leader_changes, before + 1);
    rig_end(c);
}

static int64_t get_epoch_ms(void *ctx)
{
    (void)ctx;
    return 0;
}

/* Appends the attempt number of each logged pre-vote to a buffer. */
static void record_attempt(void *ctx, const char *text, size_t size_bytes)
{
    char line[256];
    snprintf(line, sizeof line, "%.*s", (int)size_bytes, text);
    const char *attempt = strstr(line, " attempt=");
    if (strstr(line, "pre-vote started") != NULL && attempt != NULL) {
        buffer_add_format(ctx, "%ld ", strtol(attempt + strlen(" attempt="), NULL, 10));
    }
}

static void isolated_node_logs_its_elections_with_exponential_backoff(void **state)
{
    (void)state;
    struct cluster *c = rig_start(3);
    struct buffer attempts = {0};
    assert_true(cluster_run(c, SECOND));
    uint32_t follower = (cluster_leader(c) + 1) % 3;
    const struct log log = {.level = LOG_LEVEL_INFO,
                            .format = LOG_LOGFMT,
                            .wall_ms = get_epoch_ms,
                            .write = record_attempt,
                            .sink = &attempts};
    sim_process_node(cluster_host(c, follower))->ports.log = &log;
    cluster_isolate(c, follower);
    for (int i = 0; i < 600 && strstr(buffer_text(&attempts), "16") == NULL; i++) {
        assert_true(cluster_run(c, SECOND / 10));
    }
    assert_string_equal(buffer_text(&attempts), "1 2 4 8 16 ");
    rig_end(c);
    buffer_close(&attempts);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(blocked_script_thread_ends_readiness),
        cmocka_unit_test(reconnecting_to_the_same_leader_is_not_a_leader_change),
        cmocka_unit_test(isolated_node_logs_its_elections_with_exponential_backoff),
    };
    return cmocka_run_group_tests_name("node/health", tests, NULL, NULL);
}
