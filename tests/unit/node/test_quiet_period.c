/* Tests how long a node waits before it votes if it has restarted under a new guardian, and with
 * another election timeout. */
#include "rig.h"

enum { SHORT_US = 200 * MS, LONG_US = 2 * SECOND };

static struct cluster *start(uint64_t timeout_us)
{
    struct cluster_options o = cluster_defaults(7);
    o.raft.election_min_us = o.raft.lease_us = timeout_us;
    o.raft.election_max_us = timeout_us + 100 * MS;
    o.leases = true;
    return rig_start_with(&o);
}

static void restart(struct cluster *c, uint32_t host, uint64_t timeout_us)
{
    sim_process_terminate(cluster_host(c, host), SIM_END_GUARDIAN);
    sim_process_set_election_timeout(cluster_host(c, host), timeout_us, timeout_us + 100 * MS);
    cluster_boot_all(c);
}

/* Cuts the leader off, restarts the other nodes, and returns the time until they elect a leader.
 * The simulator fails the run if two nodes hold the leader lease. */
static uint64_t measure_failover(struct cluster *c, uint64_t timeout_us)
{
    const uint32_t leader = cluster_leader(c);
    const raft_term term = cluster_term(c);
    const uint64_t start_us = world_now_us(cluster_world(c));
    cluster_isolate(c, leader);
    restart(c, (leader + 1) % 3, timeout_us);
    restart(c, (leader + 2) % 3, timeout_us);
    while (cluster_term(c) == term) {
        assert_true(cluster_run(c, 10 * MS));
        assert_in_range(world_now_us(cluster_world(c)) - start_us, 0, 5 * LONG_US);
    }
    const uint64_t took_us = world_now_us(cluster_world(c)) - start_us;
    assert_true(cluster_run(c, SECOND));
    return took_us;
}

static void lowered_timeout_does_not_shorten_promises(void **ctx)
{
    (void)ctx;
    struct cluster *c = start(LONG_US);
    assert_in_range(measure_failover(c, SHORT_US), LONG_US, 2 * LONG_US);
    rig_end(c);
}

static void raised_timeout_applies_at_once(void **ctx)
{
    (void)ctx;
    struct cluster *c = start(SHORT_US);
    assert_in_range(measure_failover(c, LONG_US), LONG_US * 12 / 10, 3 * LONG_US);
    rig_end(c);
}

static void previous_timeout_applies_to_one_start(void **ctx)
{
    (void)ctx;
    struct cluster *c = start(LONG_US);
    for (uint32_t host = 0; host < 3; host++) {
        restart(c, host, SHORT_US);
    }
    assert_true(cluster_await_convergence(c, 5 * LONG_US));
    assert_in_range(measure_failover(c, SHORT_US), SHORT_US, LONG_US / 2);
    rig_end(c);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(lowered_timeout_does_not_shorten_promises),
        cmocka_unit_test(raised_timeout_applies_at_once),
        cmocka_unit_test(previous_timeout_applies_to_one_start),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
