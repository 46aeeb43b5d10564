/* Tests leases that the leader delegates to external processes. No other node may start leader-only
 * work before a delegated lease expires. */
#include <inttypes.h>
#include <stdlib.h>

#include "rig.h"

static uint64_t reply_field(const struct reply *a, const char *name)
{
    char key[32];
    snprintf(key, sizeof key, "\"%s\":", name);
    const char *at = strstr(a->result, key);
    assert_non_null(at);
    at += strlen(key);
    return strncmp(at, "true", 4) == 0 ? 1 : strtoull(at, NULL, 10);
}

/* Requests a lease and returns its expiry in simulation time, measured from the start of the
 * request. */
static uint64_t request_lease(struct cluster *c, uint32_t host, const char *params, struct reply *a)
{
    uint64_t asked_us = world_now_us(cluster_world(c));
    *a = rig_call(c, host, "lead", params);
    assert_int_equal(a->err, ERR_OK);
    return reply_field(a, "is_leader") != 0 ? asked_us + reply_field(a, "duration_us") : 0;
}

/* Waits for a leader in a new term and returns the time. */
static uint64_t await_new_leader(struct cluster *c, uint32_t old)
{
    uint64_t end_us = world_now_us(cluster_world(c)) + 5 * SECOND;
    while (cluster_leader(c) == old || cluster_leader(c) == CLUSTER_NO_HOST) {
        assert_true(world_step(cluster_world(c), end_us));
    }
    return world_now_us(cluster_world(c));
}

static void only_leader_delegates_leases(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    uint32_t leader = cluster_leader(c);
    struct reply a;
    assert_true(request_lease(c, leader, "[1]", &a) > world_now_us(cluster_world(c)));
    assert_true(reply_field(&a, "token") > 0);
    assert_int_equal(reply_field(&a, "transferring"), 0);
    assert_int_equal(request_lease(c, (leader + 1) % 3, "[1]", &a), 0);
    assert_int_equal(reply_field(&a, "token"), 0);
    assert_rejected(rig_call(c, leader, "lead", "[]"), ERR_INVALID);
    assert_rejected(rig_call(c, leader, "lead", "[0]"), ERR_INVALID);
    rig_end(c);
}

static void lease_holders_are_limited(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(1);
    char params[16];
    int delegated = 0;
    enum err err = ERR_OK;
    for (int i = 1; i <= 100 && err == ERR_OK; i++) {
        snprintf(params, sizeof params, "[%d]", i);
        struct reply a = rig_call(c, 0, "lead", params);
        err = a.err;
        delegated += err == ERR_OK;
    }
    assert_int_equal(err, ERR_BUSY);
    assert_int_equal(delegated, 64);
    assert_int_equal(rig_call(c, 0, "lead", "[7,\"done\"]").err, ERR_OK);
    assert_int_equal(rig_call(c, 0, "lead", "[100]").err, ERR_OK);
    rig_end(c);
}

/* Starts a cluster whose leases are much longer than elections and restarts. */
static struct cluster *start_with_long_leases(uint32_t nodes)
{
    struct cluster_options o = cluster_defaults(1);
    o.nodes = nodes;
    o.raft.lease_us = o.raft.election_min_us = 4 * SECOND;
    o.raft.election_max_us = 5 * SECOND;
    return rig_start_with(&o);
}

/* Returns the time when a leader first delegates a lease to another holder. */
static uint64_t await_delegation(struct cluster *c)
{
    struct reply a;
    for (int i = 0; i < 1000; i++) {
        if (cluster_leader(c) != CLUSTER_NO_HOST &&
            request_lease(c, cluster_leader(c), "[2]", &a) > 0) {
            return world_now_us(cluster_world(c));
        }
        assert_true(cluster_run(c, 10 * MS));
    }
    fail_msg("no lease was delegated");
    return 0;
}

/* Crashes the leader and checks that it is replaced long before the election timeout. */
static void crash_leader(struct cluster *c)
{
    sim_process_terminate(cluster_host(c, cluster_leader(c)), SIM_END_CRASH);
    assert_true(cluster_run(c, 500 * MS));
    assert_int_not_equal(cluster_leader(c), CLUSTER_NO_HOST);
}

static void delegated_lease_delays_work_but_not_the_election(void **ctx)
{
    (void)ctx;
    for (uint32_t nodes = 1; nodes <= 3; nodes++) {
        struct cluster *c = start_with_long_leases(nodes);
        struct reply a;
        uint64_t until_us = request_lease(c, cluster_leader(c), "[1]", &a);
        crash_leader(c);
        assert_in_range(await_delegation(c), until_us, until_us + SECOND);
        rig_end(c);
    }
}

static void released_lease_does_not_delay_work(void **ctx)
{
    (void)ctx;
    struct cluster *c = start_with_long_leases(3);
    struct reply a;
    uint64_t until_us = request_lease(c, cluster_leader(c), "[1]", &a);
    request_lease(c, cluster_leader(c), "[1,\"done\"]", &a);
    crash_leader(c);
    assert_true(await_delegation(c) < until_us);
    rig_end(c);
}

static void delegated_time_survives_successive_leaders(void **ctx)
{
    (void)ctx;
    struct cluster *c = start_with_long_leases(5);
    struct reply a;
    uint64_t until_us = request_lease(c, cluster_leader(c), "[1]", &a);
    crash_leader(c);
    assert_int_equal(rig_call(c, cluster_leader(c), "transfer", "[null,1000]").err, ERR_OK);
    assert_true(cluster_run(c, 100 * MS));
    crash_leader(c);
    assert_in_range(await_delegation(c), until_us, until_us + SECOND);
    rig_end(c);
}

static void delegated_time_survives_restarts(void **ctx)
{
    (void)ctx;
    struct cluster *c = start_with_long_leases(3);
    struct reply a;
    uint32_t first = cluster_leader(c);
    uint64_t until_us = request_lease(c, first, "[1]", &a);
    crash_leader(c);
    sim_process_terminate(cluster_host(c, first), SIM_END_GUARDIAN);
    uint32_t follower = 3 - first - cluster_leader(c);
    sim_process_terminate(cluster_host(c, follower), SIM_END_CRASH);
    crash_leader(c);
    assert_in_range(await_delegation(c), until_us, until_us + SECOND);
    rig_end(c);
}

static void transfer_waits_for_lease_holders(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    struct world *w = cluster_world(c);
    uint32_t leader = cluster_leader(c);
    struct reply a, transfer;
    uint64_t until_us = request_lease(c, leader, "[1]", &a);
    rig_send(c, leader, "transfer", "[null,5000]", &transfer);
    for (int i = 0; i < 40; i++) { /* The holder keeps renewing while it shuts down. */
        until_us = request_lease(c, leader, "[1]", &a);
        assert_true(until_us > world_now_us(w));
        assert_int_equal(reply_field(&a, "transferring"), 1);
        assert_int_equal(request_lease(c, leader, "[2]", &a), 0); /* New holders are refused. */
        assert_true(cluster_run(c, 30 * MS));
        assert_int_equal(cluster_leader(c), leader);
    }
    request_lease(c, leader, "[1,\"done\"]", &a);
    rig_await(c, &transfer, SECOND);
    assert_int_equal(transfer.err, ERR_OK);
    assert_true(await_new_leader(c, leader) < until_us);
    rig_end(c);
}

static void transfer_does_not_wait_for_departed_holder(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    uint32_t leader = cluster_leader(c);
    struct reply a, transfer;
    uint64_t until_us = request_lease(c, leader, "[1]", &a);
    rig_send(c, leader, "transfer", "[null,5000]", &transfer);
    rig_await(c, &transfer, SECOND);
    assert_int_equal(transfer.err, ERR_OK);
    uint64_t other_us = await_new_leader(c, leader);
    assert_true(other_us > until_us);
    assert_true(other_us < until_us + 200 * MS);
    rig_end(c);
}

static void failed_transfer_keeps_delegated_leases(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    uint32_t leader = cluster_leader(c);
    struct reply a, transfer;
    request_lease(c, leader, "[1]", &a);
    rig_send(c, leader, "transfer", "[null,100]", &transfer);
    while (transfer.count == 0) { /* The holder never releases its lease. */
        assert_true(request_lease(c, leader, "[1]", &a) > 0);
        assert_true(cluster_run(c, 20 * MS));
    }
    assert_int_equal(transfer.err, ERR_TIMEOUT);
    assert_true(request_lease(c, leader, "[1]", &a) > 0);
    assert_int_equal(reply_field(&a, "transferring"), 0);
    assert_int_equal(cluster_leader(c), leader);
    rig_end(c);
}

/* The /leader endpoint depends on this, because a new leader can be elected before the old leader
 * steps down. */
static void leader_with_expired_lease_is_not_reported_as_leader(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    uint32_t leader = cluster_leader(c);
    const struct node *n = sim_process_node(cluster_host(c, leader));
    assert_true(node_has_lease(n));
    sim_process_pause(cluster_host(c, (leader + 1) % 3));
    sim_process_pause(cluster_host(c, (leader + 2) % 3));
    unsigned lapsed = 0;
    while (raft_role(node_raft(n)) == RAFT_LEADER) {
        assert_true(world_step(cluster_world(c), UINT64_MAX));
        lapsed += raft_role(node_raft(n)) == RAFT_LEADER && !node_has_lease(n);
    }
    assert_true(lapsed > 0);
    assert_false(node_has_lease(n));
    sim_process_resume(cluster_host(c, (leader + 1) % 3));
    sim_process_resume(cluster_host(c, (leader + 2) % 3));
    rig_end(c);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(leader_with_expired_lease_is_not_reported_as_leader),
        cmocka_unit_test(only_leader_delegates_leases),
        cmocka_unit_test(lease_holders_are_limited),
        cmocka_unit_test(delegated_lease_delays_work_but_not_the_election),
        cmocka_unit_test(released_lease_does_not_delay_work),
        cmocka_unit_test(delegated_time_survives_successive_leaders),
        cmocka_unit_test(delegated_time_survives_restarts),
        cmocka_unit_test(transfer_waits_for_lease_holders),
        cmocka_unit_test(transfer_does_not_wait_for_departed_holder),
        cmocka_unit_test(failed_transfer_keeps_delegated_leases),
    };
    return cmocka_run_group_tests_name("node/delegated_lease", tests, NULL, NULL);
}
