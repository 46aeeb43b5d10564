/* Tests that a blocked graceful shutdown waits without spinning. */
#include "rig.h"

/* Upper bound on simulation steps per second for heartbeats, polls and failed elections. A spinning
 * node exceeds it, because it runs rounds without time advancing. */
enum { STEPS_PER_SECOND = 3000 };

/* Asserts that the node exits within at_most_us and that no node spins meanwhile. */
static void await_stop(struct cluster *c, uint32_t host, uint64_t at_most_us)
{
    struct world *w = cluster_world(c);
    uint64_t began_us = world_now_us(w);
    uint64_t steps = 0;
    while (!sim_process_down(cluster_host(c, host)) && world_now_us(w) - began_us < at_most_us) {
        assert_true(world_step(w, UINT64_MAX));
        steps++;
        assert_true(steps < STEPS_PER_SECOND * ((world_now_us(w) - began_us) / SECOND + 1));
    }
    assert_true(sim_process_down(cluster_host(c, host)));
}

static void shutdown_does_not_spin_on_unresponsive_followers(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    uint32_t leader = cluster_leader(c);
    sim_process_pause(cluster_host(c, (leader + 1) % 3)); /* their links stay up */
    sim_process_pause(cluster_host(c, (leader + 2) % 3));
    sim_process_stop(cluster_host(c, leader));
    await_stop(c, leader, 20 * SECOND);
    sim_process_resume(cluster_host(c, (leader + 1) % 3));
    sim_process_resume(cluster_host(c, (leader + 2) % 3));
    assert_true(cluster_await_leader(c, 5 * SECOND) != CLUSTER_NO_HOST);
    rig_end(c);
}

/* A client abandons a transfer that runs for 150 ms. The shutdown's own transfer attempts are
 * rejected until then. */
static void shutdown_does_not_spin_on_pending_transfer(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    uint32_t leader = cluster_leader(c), target = (leader + 1) % 3;
    sim_process_pause(cluster_host(c, target));
    char params[32];
    snprintf(params, sizeof params, "[\"n%u\",10]", target + 1);
    struct reply transfer;
    rig_send(c, leader, "transfer", params, &transfer);
    rig_await(c, &transfer, 20 * MS);
    assert_rejected(transfer, ERR_TIMEOUT);
    sim_process_stop(cluster_host(c, leader));
    await_stop(c, leader, 2 * SECOND);
    assert_int_equal(cluster_leader(c), 3 - leader - target);
    sim_process_resume(cluster_host(c, target));
    assert_true(cluster_run(c, SECOND));
    rig_end(c);
}

/* The pending command cannot commit, because the only connected peer is paused. */
static void shutdown_does_not_spin_on_uncommittable_command(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    uint32_t leader = cluster_leader(c), follower = (leader + 1) % 3;
    sim_process_terminate(cluster_host(c, leader), SIM_END_GUARDIAN);
    sim_process_pause(cluster_host(c, (leader + 2) % 3));
    struct reply a;
    rig_send(c, follower, "propose",
             "[\"kv\",\"set\",{\"key\":\"k\",\"value\":1},{\"timeout_ms\":60000}]", &a);
    sim_process_stop(cluster_host(c, follower));
    await_stop(c, follower, 20 * SECOND);
    assert_int_equal(a.count, 1);
    assert_true(a.err == ERR_OUTCOME_UNKNOWN || a.err == ERR_SHUTDOWN);
    sim_process_resume(cluster_host(c, (leader + 2) % 3));
    assert_true(cluster_run(c, SECOND));
    rig_end(c);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(shutdown_does_not_spin_on_unresponsive_followers),
        cmocka_unit_test(shutdown_does_not_spin_on_pending_transfer),
        cmocka_unit_test(shutdown_does_not_spin_on_uncommittable_command),
    };
    return cmocka_run_group_tests_name("node/shutdown", tests, NULL, NULL);
}
