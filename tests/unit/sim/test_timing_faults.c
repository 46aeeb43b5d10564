/* Timing faults on a simulated cluster: slow nodes, delayed messages and clock skew. See
 * test_faults.c for other faults. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>

#include <cmocka.h>

#include "assert_safe.h"
#include "sim/cluster.h"
#include "sim/fs/disk.h"

enum { SEEDS = 3, MS = 1000, SECOND = 1000 * MS };

static struct cluster *start_with(const struct cluster_options *o)
{
    struct cluster *c = cluster_new(o);
    cluster_boot_all(c);
    assert_true(cluster_await_leader(c, 5 * SECOND) != CLUSTER_NO_HOST);
    sim_clients_start(cluster_clients(c));
    assert_true(cluster_await_progress(c, 5 * SECOND));
    return c;
}

static void check_and_free(struct cluster *c)
{
    cluster_heal(c);
    sim_net_reset(cluster_net(c));
    cluster_boot_all(c);
    bool progress = cluster_await_progress(c, 20 * SECOND);
    sim_clients_stop(cluster_clients(c));
    bool agreement = progress && cluster_await_convergence(c, 20 * SECOND);
    assert_safe(c);
    assert_true(progress);
    assert_true(agreement);
    assert_true(cluster_check_history(c));
    cluster_free(c);
}

/* ---- Slow nodes ------------------------------------------------------------------------------ */

/* A follower's disk and links are 100 times slower. The leader must keep its throughput, and the
 * memory bound in sim/safety/safety.h must hold after every event. */
static void slow_follower_does_not_grow_leader_memory(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster_options o = cluster_defaults(seed);
        o.cache_bytes_max = 4 << 10;
        o.raft.window_bytes = 4 << 10;
        o.raft.append_bytes_max = 4 << 10;
        o.raft.uncommitted_bytes_max = 52 << 10; /* must fit the kv source */
        o.clients.pause = (struct sim_span){.min_us = 100, .max_us = 2 * MS};
        o.clients.clients = 20;
        o.clients.gets = 0;
        struct cluster *c = start_with(&o);
        uint32_t leader = cluster_leader(c);
        uint32_t slow = (leader + 1) % 3;
        for (uint32_t i = 0; i < 3; i++) {
            sim_net_rule(cluster_net(c), slow, i)->latency.max_us *= 100;
            sim_net_rule(cluster_net(c), i, slow)->latency.max_us *= 100;
        }
        sim_process_executor(cluster_host(c, slow))->rule.job.max_us *= 100;
        uint64_t before = sim_clients_stats(cluster_clients(c))->sets_done;
        assert_true(cluster_run(c, 10 * SECOND));
        assert_true(sim_clients_stats(cluster_clients(c))->sets_done > before + 1000);
        assert_int_equal(cluster_leader(c), leader);
        sim_process_executor(cluster_host(c, slow))->rule = o.disk;
        check_and_free(c);
    }
}

/* ---- Delayed messages ------------------------------------------------------------------------ */

/* Duplicated and reordered appends arrive after a snapshot has replaced their entries. */
static void appends_superseded_by_snapshot_are_ignored(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster_options o = cluster_defaults(seed);
        o.datagrams = true;
        o.net.duplicate = 0.2;
        o.snapshot = (struct node_snapshot_options){.entries = 20, .chunk_bytes = 8000};
        struct cluster *c = start_with(&o);
        const struct sim_net_late late = {.types = 1u << RAFT_MESSAGE_APPEND,
                                          .probability = 0.3,
                                          .latency = {.min_us = 0, .max_us = 3 * SECOND}};
        for (uint32_t i = 0; i < 9; i++) {
            if (i / 3 != i % 3) {
                sim_net_late(cluster_net(c), i / 3, i % 3, &late);
            }
        }
        assert_true(cluster_run(c, 10 * SECOND));
        assert_true(safety_stats(cluster_safety(c))->installs > 0);
        check_and_free(c);
    }
}

/* State for cutting power to a follower after a given number of snapshot chunks. */
struct chunks {
    struct cluster *cluster;
    uint32_t host;
    uint32_t left; /* chunks until the power loss */
};

static void on_crash(void *ctx, uint64_t host)
{
    const struct chunks *k = ctx;
    sim_process_terminate(cluster_host(k->cluster, (uint32_t)host), SIM_END_HOST);
}

static void on_chunk(void *ctx, uint32_t host)
{
    struct chunks *k = ctx;
    if (k->cluster != NULL && host == k->host && k->left > 0 && --k->left == 0) {
        world_after(cluster_world(k->cluster), 0, on_crash, k, host);
    }
}

static void follower_may_restart_at_each_chunk_of_snapshot(void **state)
{
    (void)state;
    for (uint32_t chunk = 1; chunk <= 24; chunk++) {
        struct chunks k = {0};
        struct cluster_options o = cluster_defaults(chunk);
        o.snapshot = (struct node_snapshot_options){.entries = 10, .chunk_bytes = 2000};
        o.in_transfer = on_chunk;
        o.in_transfer_ctx = &k;
        struct cluster *c = start_with(&o);
        uint32_t away = (cluster_leader(c) + 1) % 3;
        cluster_isolate(c, away);
        assert_true(cluster_run(c, 3 * SECOND));
        k = (struct chunks){.cluster = c, .host = away, .left = chunk};
        sim_net_heal(cluster_net(c));
        assert_true(cluster_run(c, 3 * SECOND));
        assert_true(k.left == 0); /* The power loss was triggered. */
        check_and_free(c);
    }
}

/* ---- Clock skew ------------------------------------------------------------------------------ */

/* Clock rates of 0.8 and 1.2 and jumps of 10 s exceed what leases tolerate, so only the log and
 * linearizable reads are checked. */
static void clock_skew_does_not_affect_log_safety(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster_options o = cluster_defaults(seed);
        o.leases = false;
        o.clients.lease_gets = 0;
        o.rate_ppm[0] = -200000;
        o.rate_ppm[1] = 200000;
        struct cluster *c = start_with(&o);
        for (uint32_t i = 0; i < 12; i++) {
            struct sim_process *p = cluster_host(c, i % 3);
            sim_clock_jump_wall(sim_process_clock(p), i % 2 == 0 ? 10000 : -10000);
            if (i % 4 == 0) {
                sim_clock_jump(sim_process_clock(p), 10 * SECOND);
            }
            sim_process_clock_changed(p);
            assert_true(cluster_await_progress(c, 10 * SECOND));
        }
        check_and_free(c);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(slow_follower_does_not_grow_leader_memory),
        cmocka_unit_test(appends_superseded_by_snapshot_are_ignored),
        cmocka_unit_test(follower_may_restart_at_each_chunk_of_snapshot),
        cmocka_unit_test(clock_skew_does_not_affect_log_safety),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
