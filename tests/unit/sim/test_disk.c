/* Tests each simulated disk fault and the recovery from it, with all invariants checked. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>

#include <cmocka.h>

#include "assert_safe.h"
#include "sim/cluster.h"
#include "sim/fs/disk.h"

enum { SEEDS = 5, MS = 1000, SECOND = 1000 * MS, READ_US = 5 * MS };

static struct cluster *start_with(const struct cluster_options *o)
{
    struct cluster *c = cluster_new(o);
    cluster_boot_all(c);
    assert_true(cluster_await_leader(c, 5 * SECOND) != CLUSTER_NO_HOST);
    sim_clients_start(cluster_clients(c));
    assert_true(cluster_await_progress(c, 5 * SECOND));
    return c;
}

static struct cluster *start(uint64_t seed)
{
    struct cluster_options o = cluster_defaults(seed);
    return start_with(&o);
}

static void inject_fault(struct cluster *c, uint32_t host, const struct sim_disk_fault *fault)
{
    struct errmsg errmsg = {{0}};
    enum err e = sim_disk_fault(cluster_host(c, host), fault, &errmsg);
    if (e != ERR_OK) {
        fail_msg("%s: %s", err_name(e), errmsg.text);
    }
}

/* Clears all disk faults, checks that the cluster converges, and frees it. */
static void check_and_free(struct cluster *c)
{
    for (uint32_t i = 0; i < cluster_nodes(c); i++) {
        inject_fault(c, i, &(struct sim_disk_fault){.kind = SIM_DISK_OK});
    }
    cluster_boot_all(c);
    bool progress = cluster_await_progress(c, 10 * SECOND);
    sim_clients_stop(cluster_clients(c));
    bool agreement = progress && cluster_await_convergence(c, 10 * SECOND);
    assert_safe(c);
    assert_true(agreement);
    cluster_free(c);
}

/* Averages over several seconds, because a client can spend most of a second waiting for a stopped
 * node. */
static uint64_t measure_write_rate(struct cluster *c)
{
    enum { SECONDS = 4 };
    uint64_t before = sim_clients_stats(cluster_clients(c))->sets_done;
    assert_true(cluster_run(c, SECONDS * SECOND));
    return (sim_clients_stats(cluster_clients(c))->sets_done - before) / SECONDS;
}

static void slow_disks_reduce_throughput_only_on_majority(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster *c = start(seed);
        uint64_t baseline = measure_write_rate(c);
        raft_term term = cluster_term(c);
        uint32_t leader = cluster_leader(c);
        const struct sim_disk_fault slow = {.kind = SIM_DISK_SLOW, .slower_us = 50 * MS};
        inject_fault(c, (leader + 1) % 3, &slow);
        assert_true(measure_write_rate(c) > baseline / 2);
        inject_fault(c, leader, &slow);
        inject_fault(c, (leader + 2) % 3, &slow);
        assert_in_range(measure_write_rate(c), 5, baseline * 3 / 4);
        assert_int_equal(cluster_term(c), term);
        check_and_free(c);
    }
}

static void failed_sync_stops_only_affected_node(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster *c = start(seed);
        uint32_t leader = cluster_leader(c);
        inject_fault(c, leader, &(struct sim_disk_fault){.kind = SIM_DISK_FSYNC_FAIL});
        assert_true(cluster_run(c, 2 * SECOND));
        assert_true(sim_process_down(cluster_host(c, leader)));
        assert_true(cluster_leader(c) != leader);
        assert_true(cluster_await_progress(c, SECOND));
        check_and_free(c);
    }
}

static void log_recovers_from_torn_write(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= 4 * SEEDS; seed++) {
        struct cluster *c = start(seed);
        uint32_t host = (uint32_t)(seed % 3);
        inject_fault(c, host, &(struct sim_disk_fault){.kind = SIM_DISK_TORN});
        assert_true(cluster_run(c, SECOND));
        assert_true(sim_process_down(cluster_host(c, host)));
        assert_safe(c);
        check_and_free(c);
    }
}

static void losing_unsynced_directory_entries_is_safe(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster_options o = cluster_defaults(seed);
        o.segment_bytes = 4096; /* Create segments frequently. */
        struct cluster *c = cluster_new(&o);
        cluster_boot_all(c);
        sim_clients_start(cluster_clients(c));
        for (uint32_t i = 0; i < 10; i++) {
            assert_true(cluster_run(c, SECOND / 2));
            uint32_t host = i % 3;
            inject_fault(c, host, &(struct sim_disk_fault){.kind = SIM_DISK_LOST_NAMES});
            sim_process_terminate(cluster_host(c, host), SIM_END_HOST);
            cluster_boot_all(c);
        }
        check_and_free(c);
    }
}

static void full_disk_rejects_commands_and_recovers_by_itself(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster_options o = cluster_defaults(seed);
        o.segment_bytes = 4096;
        struct cluster *c = start_with(&o);
        for (uint32_t i = 0; i < 3; i++) {
            inject_fault(c, i, &(struct sim_disk_fault){.kind = SIM_DISK_FULL});
        }
        assert_true(cluster_run(c, 20 * SECOND));
        assert_true(measure_write_rate(c) < 5);
        for (uint32_t i = 0; i < 3; i++) {
            assert_true(sim_process_running(cluster_host(c, i)));
        }
        check_and_free(c);
    }
}

static void log_corruption_is_detected_at_startup(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster *c = start(seed);
        assert_true(cluster_run(c, SECOND));
        uint32_t host = (cluster_leader(c) + 1) % 3;
        sim_process_terminate(cluster_host(c, host), SIM_END_HOST);
        inject_fault(c, host, &(struct sim_disk_fault){.kind = SIM_DISK_FLIP, .file = "log"});
        cluster_boot_all(c);
        assert_true(cluster_run(c, SECOND));
        assert_true(sim_process_down(cluster_host(c, host))); /* Startup fails. */
        assert_safe(c);
        assert_true(measure_write_rate(c) > 5);
        struct errmsg errmsg = {{0}};
        const struct sim_disk_fault nowhere = {.kind = SIM_DISK_FLIP, .file = "wal/none.log"};
        assert_int_equal(sim_disk_fault(cluster_host(c, host), &nowhere, &errmsg), ERR_NOT_FOUND);
        cluster_free(c);
    }
}

static uint64_t log_bytes(struct cluster *c, uint32_t host, char name[SIM_DISK_NAME_BYTES])
{
    struct sim_fs *fs = sim_process_disk(cluster_host(c, host));
    sim_disk_find(fs, "log", name);
    return sim_fs_written_bytes(fs, name);
}

/* Corrupts at least one of the next entries that the leader appends. */
static void corrupt_next_entries(struct cluster *c, uint32_t leader)
{
    enum { SKIP_BYTES = 2048, RANGE_BYTES = 512 };
    char name[SIM_DISK_NAME_BYTES], now[SIM_DISK_NAME_BYTES];
    uint64_t from = log_bytes(c, leader, name) + SKIP_BYTES;
    for (int i = 0; i < 20 && log_bytes(c, leader, now) < from + RANGE_BYTES + SKIP_BYTES; i++) {
        assert_true(cluster_run(c, SECOND));
    }
    assert_string_equal(now, name);
    for (uint64_t i = 0; i < RANGE_BYTES; i++) {
        assert_true(sim_fs_flip(sim_process_disk(cluster_host(c, leader)), name, from + i, 1));
    }
}

/* Otherwise the lagging follower would never receive the unreadable entries. */
static void leader_with_corrupt_log_repairs_it_and_sends_a_snapshot(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster_options o = cluster_defaults(seed);
        o.cache_bytes_max = 1; /* Force replication to read from disk. */
        struct cluster *c = start_with(&o);
        uint32_t leader = cluster_leader(c), behind = (leader + 1) % 3, other = (leader + 2) % 3;
        cluster_isolate(c, behind);
        assert_true(cluster_run(c, 5 * SECOND)); /* The links break and drop queued frames. */
        corrupt_next_entries(c, leader);
        assert_int_equal(cluster_leader(c), leader);
        /* With the other follower down, commits depend on the lagging follower. */
        sim_process_terminate(cluster_host(c, other), SIM_END_HOST);
        cluster_heal(c);
        assert_true(cluster_run(c, SECOND));
        assert_true(measure_write_rate(c) > 5);
        sim_process_terminate(cluster_host(c, leader), SIM_END_HOST);
        sim_process_boot(cluster_host(c, leader));
        assert_true(cluster_await_progress(c, 10 * SECOND));
        check_and_free(c);
    }
}

static void leader_with_read_errors_does_not_block_the_cluster(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster_options o = cluster_defaults(seed);
        o.cache_bytes_max = 1;
        struct cluster *c = start_with(&o);
        uint32_t leader = cluster_leader(c), behind = (leader + 1) % 3, other = (leader + 2) % 3;
        cluster_isolate(c, behind);
        assert_true(cluster_run(c, SECOND));
        assert_int_equal(cluster_leader(c), leader);
        sim_process_terminate(cluster_host(c, other), SIM_END_HOST);
        cluster_heal(c);
        inject_fault(c, leader, &(struct sim_disk_fault){.kind = SIM_DISK_READ_FAIL});
        assert_true(cluster_run(c, SECOND));
        sim_process_boot(cluster_host(c, other));
        assert_true(cluster_run(c, 10 * SECOND));
        assert_int_not_equal(cluster_leader(c), leader);
        assert_true(measure_write_rate(c) > 5);
        check_and_free(c);
    }
}

/* Heartbeats are sent immediately, while appends wait for disk reads. If a heartbeat referred to
 * entries not yet sent, the follower would reject it and the leader would read them again. */
static void pending_log_reads_are_not_repeated(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster_options o = cluster_defaults(seed);
        o.cache_bytes_max = 1; /* Force replication to read from disk. */
        o.raft.append_entries_max = 1;
        o.raft.heartbeat_us = 10 * MS;
        o.clients.clients = 5;
        o.clients.gets = 0;
        struct cluster *c = start_with(&o);
        uint32_t leader = cluster_leader(c), behind = (leader + 1) % 3;
        cluster_isolate(c, behind);
        uint64_t before = sim_clients_stats(cluster_clients(c))->sets_done;
        assert_true(cluster_run(c, 5 * SECOND));
        uint64_t entries = sim_clients_stats(cluster_clients(c))->sets_done - before;
        assert_true(entries > 200);
        sim_clients_stop(cluster_clients(c));
        sim_process_executor(cluster_host(c, leader))->rule.job =
            (struct sim_span){.min_us = READ_US, .max_us = READ_US};
        cluster_heal(c);
        assert_int_equal(cluster_leader(c), leader);
        assert_true(cluster_await_convergence(c, entries * READ_US * 13 / 10));
        assert_safe(c);
        cluster_free(c);
    }
}

static void faults_are_found_by_name(void **state)
{
    (void)state;
    assert_int_equal(sim_disk_kind_by_name("ok"), SIM_DISK_OK);
    assert_int_equal(sim_disk_kind_by_name("flip"), SIM_DISK_FLIP);
    assert_int_equal(sim_disk_kind_by_name("floppy"), SIM_DISK_KINDS);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(slow_disks_reduce_throughput_only_on_majority),
        cmocka_unit_test(failed_sync_stops_only_affected_node),
        cmocka_unit_test(log_recovers_from_torn_write),
        cmocka_unit_test(losing_unsynced_directory_entries_is_safe),
        cmocka_unit_test(full_disk_rejects_commands_and_recovers_by_itself),
        cmocka_unit_test(log_corruption_is_detected_at_startup),
        cmocka_unit_test(leader_with_corrupt_log_repairs_it_and_sends_a_snapshot),
        cmocka_unit_test(leader_with_read_errors_does_not_block_the_cluster),
        cmocka_unit_test(pending_log_reads_are_not_repeated),
        cmocka_unit_test(faults_are_found_by_name),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
