/* Tests health checks whose cause a scenario cannot produce. See also scenarios/health.lua. */
#include "rig.h"

#include "node/node_internal.h"
#include "script/host.h"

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
    n->scripts = script_host_new(&(struct script_options){.clock = n->ports.clock,
                                                          .request = drop_request,
                                                          .entropy = n->ports.entropy,
                                                          .node = {"n1", "", "", ""}});
    n->scripts->current_run = 1;
    assert_true(cluster_run(c, 5 * SECOND));
    assert_null(problems_find_critical(&n->health.problems));
    assert_true(cluster_run(c, 3 * SECOND));
    assert_int_equal(problems_find_critical(&n->health.problems)->code, PROBLEM_SCRIPTS_BLOCKED);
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

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(blocked_script_thread_ends_readiness),
        cmocka_unit_test(reconnecting_to_the_same_leader_is_not_a_leader_change),
    };
    return cmocka_run_group_tests_name("node/health", tests, NULL, NULL);
}
