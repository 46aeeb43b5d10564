/* Common production faults on a simulated cluster, with the invariants in sim/safety/safety.h checked
 * throughout. ET is the minimum election timeout. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>

#include <cmocka.h>

#include "assert_safe.h"
#include "sim/cluster.h"

enum { SEEDS = 5, MS = 1000, SECOND = 1000 * MS, ET = 150 * MS };

static struct cluster *start_with(const struct cluster_options *o)
{
    struct cluster *c = cluster_new(o);
    cluster_boot_all(c);
    assert_true(cluster_await_leader(c, 5 * SECOND) != CLUSTER_NO_HOST);
    sim_clients_start(cluster_clients(c));
    assert_true(cluster_await_progress(c, 5 * SECOND));
    assert_true(cluster_run(c, SECOND)); /* Let all nodes connect. */
    return c;
}

static struct cluster *start(uint64_t seed, uint32_t nodes)
{
    struct cluster_options o = cluster_defaults(seed);
    o.nodes = nodes;
    return start_with(&o);
}

static void check_and_free(struct cluster *c)
{
    assert_safe(c);
    cluster_heal(c);
    cluster_boot_all(c);
    bool progress = cluster_await_progress(c, 10 * SECOND);
    sim_clients_stop(cluster_clients(c));
    bool agreement = progress && cluster_await_convergence(c, 10 * SECOND);
    assert_safe(c);
    assert_true(progress);
    assert_true(agreement);
    cluster_free(c);
}

static uint32_t other_than(uint32_t host, uint32_t nodes)
{
    return (host + 1) % nodes;
}

/* ---- Durability ------------------------------------------------------------------------------ */

struct crash_on_promise {
    struct cluster *cluster;
    uint64_t crashes;
    bool armed;
};

static void crash_host(void *ctx, uint64_t host)
{
    struct crash_on_promise *x = ctx;
    sim_process_terminate(cluster_host(x->cluster, (uint32_t)host), SIM_END_HOST);
    x->armed = true;
}

static void on_promise(void *ctx, uint32_t host)
{
    struct crash_on_promise *x = ctx;
    if (x->armed) {
        x->armed = false;
        x->crashes++;
        world_after(cluster_world(x->cluster), 0, crash_host, x, host);
    }
}

/* Repeatedly cuts power to a host just after it grants a vote or acknowledges an entry. */
static void votes_and_acknowledgments_survive_host_crash(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct crash_on_promise x = {0};
        struct cluster_options o = cluster_defaults(seed);
        o.promised = on_promise;
        o.promised_ctx = &x;
        x.cluster = cluster_new(&o);
        cluster_boot_all(x.cluster);
        sim_clients_start(cluster_clients(x.cluster));
        for (int i = 0; i < 100; i++) {
            x.armed = x.crashes < 40;
            assert_true(cluster_run(x.cluster, 40 * MS));
            cluster_boot_all(x.cluster);
        }
        x.armed = false;
        x.crashes = UINT64_MAX;
        check_and_free(x.cluster);
    }
}

static void cluster_survives_simultaneous_power_loss(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster *c = start(seed, 5);
        for (int round = 0; round < 5; round++) {
            for (uint32_t i = 0; i < 5; i++) {
                sim_process_terminate(cluster_host(c, i), SIM_END_HOST);
            }
            cluster_boot_all(c);
            assert_true(cluster_await_progress(c, 10 * SECOND));
        }
        check_and_free(c);
    }
}

static void failed_sync_loses_no_acknowledged_entry(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster *c = start(seed, 3);
        uint32_t leader = cluster_leader(c);
        sim_fs_fail(sim_process_disk(cluster_host(c, leader)), SIM_FS_SYNC, 1, ERR_IO);
        assert_true(cluster_await_progress(c, 5 * SECOND));
        assert_true(cluster_run(c, SECOND));
        assert_true(sim_process_down(cluster_host(c, leader)));
        check_and_free(c);
    }
}

/* ---- Network faults -------------------------------------------------------------------------- */

/* The leader can receive but not send, so it must step down. */
static void leader_that_cannot_send_is_replaced(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster *c = start(seed, 3);
        uint32_t leader = cluster_leader(c);
        for (uint32_t i = 0; i < 3; i++) {
            if (i != leader) {
                sim_net_cut(cluster_net(c), leader, i, true);
            }
        }
        assert_true(cluster_run(c, 10 * ET));
        assert_true(cluster_leader(c) != leader);
        assert_true(cluster_leader(c) != CLUSTER_NO_HOST);
        assert_int_equal(
            raft_role(node_raft(sim_process_node(cluster_host(c, leader)))) == RAFT_LEADER, false);
        check_and_free(c);
    }
}

/* One link is cut. Leadership must stabilize within 5 ET and two terms. */
static void leadership_is_stable_in_partial_partition(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= 4 * SEEDS; seed++) {
        struct cluster *c = start(seed, 3);
        uint32_t leader = cluster_leader(c);
        uint32_t other = other_than(leader, 3);
        raft_term term = cluster_term(c);
        sim_net_cut(cluster_net(c), leader, other, true);
        sim_net_cut(cluster_net(c), other, leader, true);
        assert_true(cluster_run(c, 5 * ET));
        raft_term settled = cluster_term(c);
        assert_in_range(settled, term, term + 2);
        assert_true(cluster_run(c, 20 * ET));
        assert_in_range(cluster_term(c), settled, term + 2);
        check_and_free(c);
    }
}

/* Pre-vote keeps an isolated node from increasing its term. */
static void rejoining_node_does_not_disrupt_leader(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster *c = start(seed, 3);
        uint32_t away = other_than(cluster_leader(c), 3);
        cluster_isolate(c, away);
        assert_true(cluster_run(c, 20 * ET));
        uint32_t leader = cluster_leader(c);
        raft_term term = cluster_term(c);
        sim_net_heal(cluster_net(c));
        assert_true(cluster_run(c, 20 * ET));
        assert_int_equal(cluster_term(c), term);
        assert_int_equal(cluster_leader(c), leader);
        check_and_free(c);
    }
}

/* Without pre-vote, the node returns with a much higher term, which the cluster adopts. */
static void cluster_adopts_high_term_of_rejoining_node(void **state)
{
    (void)state;
    struct cluster_options o = cluster_defaults(11);
    o.raft.prevote = false;
    struct cluster *c = cluster_new(&o);
    cluster_boot_all(c);
    assert_true(cluster_await_leader(c, 5 * SECOND) != CLUSTER_NO_HOST);
    sim_clients_start(cluster_clients(c));
    uint32_t away = other_than(cluster_leader(c), 3);
    cluster_isolate(c, away);
    raft_term before = cluster_term(c);
    while (cluster_term(c) < before + 1000) {
        node_campaign(sim_process_node(cluster_host(c, away)));
        assert_true(cluster_run(c, 5 * MS));
    }
    sim_net_heal(cluster_net(c));
    assert_true(cluster_await_progress(c, 10 * SECOND));
    check_and_free(c);
}

/* ---- Paused processes and stalled disks ------------------------------------------------------ */

static void paused_leader_is_replaced_without_stale_reads(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster *c = start(seed, 3);
        uint32_t leader = cluster_leader(c);
        sim_process_pause(cluster_host(c, leader));
        assert_true(cluster_run(c, 3 * SECOND));
        uint32_t successor = cluster_leader(c);
        assert_true(successor != leader && successor != CLUSTER_NO_HOST);
        uint64_t gets = sim_clients_stats(cluster_clients(c))->gets_done;
        sim_process_resume(cluster_host(c, leader));
        assert_true(cluster_run(c, SECOND));
        assert_true(sim_clients_stats(cluster_clients(c))->gets_done > gets);
        check_and_free(c);
    }
}

static void leader_with_stalled_disk_is_replaced(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster *c = start(seed, 3);
        uint32_t leader = cluster_leader(c);
        sim_executor_stall(sim_process_executor(cluster_host(c, leader)), 5 * SECOND);
        assert_true(cluster_run(c, 10 * ET));
        uint32_t successor = cluster_leader(c);
        assert_true(successor != leader && successor != CLUSTER_NO_HOST);
        assert_true(cluster_run(c, 5 * SECOND));
        check_and_free(c);
    }
}

static void crash_looping_follower_does_not_block_writes(void **state)
{
    (void)state;
    struct cluster *c = start(3, 3);
    uint32_t victim = other_than(cluster_leader(c), 3);
    uint64_t sets = sim_clients_stats(cluster_clients(c))->sets_done;
    for (int i = 0; i < 200; i++) {
        sim_process_terminate(cluster_host(c, victim), SIM_END_CRASH);
        assert_true(cluster_run(c, 50 * MS));
    }
    assert_true(sim_clients_stats(cluster_clients(c))->sets_done > sets + 100);
    check_and_free(c);
}

/* ---- Promises, leases and exit proofs -------------------------------------------------------- */

/* The guardian sends an exit proof, which triggers an immediate election. */
static void crashed_leader_is_replaced_before_election_timeout(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= 4 * SEEDS; seed++) {
        struct cluster *c = start(seed, 3);
        uint32_t leader = cluster_leader(c);
        sim_process_terminate(cluster_host(c, leader), SIM_END_CRASH);
        assert_true(cluster_run(c, 40 * MS));
        uint32_t successor = cluster_leader(c);
        assert_true(successor != CLUSTER_NO_HOST && successor != leader);
        check_and_free(c);
    }
}

/* An exit proof for an earlier incarnation must not void promises made to the current one. */
static void replayed_exit_proof_is_ignored(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster *c = start(seed, 3);
        uint32_t host = cluster_leader(c);
        sim_process_terminate(cluster_host(c, host), SIM_END_CRASH);
        assert_true(cluster_run(c, 2 * SECOND));
        /* Transfer leadership back to the restarted node. */
        for (int i = 0; i < 50 && cluster_leader(c) != host; i++) {
            cluster_transfer(c, cluster_leader(c), CLUSTER_NO_HOST);
            assert_true(cluster_run(c, 2 * ET));
        }
        if (cluster_leader(c) == host) {
            raft_term term = cluster_term(c);
            for (uint32_t to = 0; to < 3; to++) {
                if (to != host) {
                    assert_true(sim_process_replay_exit_proof(cluster_host(c, host), to));
                }
            }
            assert_true(cluster_run(c, 4 * ET));
            assert_int_equal(cluster_term(c), term);
            assert_int_equal(cluster_leader(c), host);
        }
        check_and_free(c);
    }
}

/* Restarts a follower during its promise to the leader while a candidate requests its vote. The
 * follower must keep the promise, or two leases would overlap. `how` selects the state lost in the
 * restart, and `again` is the number of additional crashes. */
static void restart_within_a_promise(enum sim_end how, int again)
{
    int tried = 0;
    for (uint64_t seed = 1; seed <= 6 * SEEDS; seed++) {
        struct cluster_options o = cluster_defaults(seed);
        o.datagrams = true; /* Deliver vote requests without waiting for a connection. */
        struct cluster *c = start_with(&o);
        /* Keep the candidate's log current so that only the promise can deny it the vote. */
        sim_clients_stop(cluster_clients(c));
        assert_true(cluster_run(c, SECOND));
        uint32_t leader = cluster_leader(c);
        uint32_t restarted = other_than(leader, 3);
        uint32_t candidate = other_than(restarted, 3);
        sim_net_cut(cluster_net(c), leader, candidate, true);
        sim_net_cut(cluster_net(c), candidate, leader, true);
        assert_true(cluster_run(c, 4 * ET));
        sim_clients_start(cluster_clients(c));
        if (cluster_leader(c) != leader) {
            check_and_free(c); /* Leadership has already moved. */
            continue;
        }
        cluster_isolate(c, leader);
        sim_process_terminate(cluster_host(c, restarted), how);
        cluster_boot_all(c);
        for (int i = 0; i < 12; i++) {
            assert_true(cluster_run(c, 13 * MS)); /* enough for a pre-vote, a vote and a round */
            if (i < 2 * again && i % 2 == 1) {
                sim_process_terminate(cluster_host(c, restarted), SIM_END_CRASH);
            }
            if (cluster_leader(c) != candidate) {
                node_campaign(sim_process_node(cluster_host(c, candidate)));
            }
        }
        tried++;
        check_and_free(c);
    }
    assert_true(tried > 2 * SEEDS);
}

static void promise_survives_follower_restart(void **state)
{
    (void)state;
    restart_within_a_promise(SIM_END_CRASH, 0);
}

static void follower_under_new_guardian_delays_voting(void **state)
{
    (void)state;
    restart_within_a_promise(SIM_END_GUARDIAN, 0);
}

/* The no-vote period under a new guardian must survive a node crash, like any promise. */
static void voting_delay_survives_node_crash(void **state)
{
    (void)state;
    restart_within_a_promise(SIM_END_GUARDIAN, 2);
}

static void graceful_shutdown_transfers_leadership(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster *c = start(seed, 3);
        uint32_t leader = cluster_leader(c);
        raft_term term = cluster_term(c);
        sim_process_stop(cluster_host(c, leader));
        assert_true(cluster_run(c, 100 * MS));
        assert_true(cluster_leader(c) != leader && cluster_leader(c) != CLUSTER_NO_HOST);
        assert_int_equal(cluster_term(c), term + 1);
        assert_true(cluster_run(c, SECOND));
        assert_true(sim_process_down(cluster_host(c, leader)));
        check_and_free(c);
    }
}

/* The transfer to a paused node is aborted. Queued commands must then proceed under the same
 * leader, in a new term with a lease. */
static void commands_resume_after_aborted_transfer(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster_options o = cluster_defaults(seed);
        o.clients.gets = 0;
        struct cluster *c = start_with(&o);
        sim_clients_stop(cluster_clients(c));
        assert_true(cluster_run(c, SECOND));
        uint32_t leader = cluster_leader(c);
        raft_term term = cluster_term(c);
        uint32_t target = other_than(leader, 3);
        sim_process_pause(cluster_host(c, target));
        cluster_transfer(c, leader, target);
        sim_clients_start(cluster_clients(c));
        assert_true(cluster_run(c, 2 * ET));
        uint64_t sets = sim_clients_stats(cluster_clients(c))->sets_done;
        assert_true(cluster_run(c, SECOND));
        assert_int_equal(cluster_leader(c), leader);
        assert_int_equal(cluster_term(c), term + 1);
        assert_true(sim_clients_stats(cluster_clients(c))->sets_done > sets);
        check_and_free(c);
    }
}

/* ---- Determinism ----------------------------------------------------------------------------- */

static void same_seed_gives_same_trace(void **state)
{
    (void)state;
    uint64_t hashes[3];
    for (uint64_t i = 0; i < 3; i++) {
        struct cluster *c = start(i == 2 ? 78 : 77, 3);
        assert_true(cluster_run(c, SECOND));
        hashes[i] = world_trace_hash(cluster_world(c));
        cluster_free(c);
    }
    assert_true(hashes[0] == hashes[1]);
    assert_true(hashes[0] != hashes[2]);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(votes_and_acknowledgments_survive_host_crash),
        cmocka_unit_test(cluster_survives_simultaneous_power_loss),
        cmocka_unit_test(failed_sync_loses_no_acknowledged_entry),
        cmocka_unit_test(leader_that_cannot_send_is_replaced),
        cmocka_unit_test(leadership_is_stable_in_partial_partition),
        cmocka_unit_test(rejoining_node_does_not_disrupt_leader),
        cmocka_unit_test(cluster_adopts_high_term_of_rejoining_node),
        cmocka_unit_test(paused_leader_is_replaced_without_stale_reads),
        cmocka_unit_test(leader_with_stalled_disk_is_replaced),
        cmocka_unit_test(crash_looping_follower_does_not_block_writes),
        cmocka_unit_test(crashed_leader_is_replaced_before_election_timeout),
        cmocka_unit_test(replayed_exit_proof_is_ignored),
        cmocka_unit_test(promise_survives_follower_restart),
        cmocka_unit_test(follower_under_new_guardian_delays_voting),
        cmocka_unit_test(voting_delay_survives_node_crash),
        cmocka_unit_test(graceful_shutdown_transfers_leadership),
        cmocka_unit_test(commands_resume_after_aborted_transfer),
        cmocka_unit_test(same_seed_gives_same_trace),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
