/* Injects host and disk faults at every step of saving and installing a snapshot. */
#include "snapshots.h"

/* Returns MK_STRIDE, which lets slow sanitizer builds test only every n-th step. It must not be a
 * multiple of 3, because the seed is the step modulo 3. */
static uint64_t stride(void)
{
    const char *text = getenv("MK_STRIDE");
    return text != NULL ? strtoull(text, NULL, 10) : 1;
}

/* ---- Crashes --------------------------------------------------------------------------------- */

/* Runs until the host has started `job` disk jobs. Returns false if a snapshot is installed
 * first. */
static bool run_until_job(struct cluster *c, uint32_t host, uint64_t job)
{
    uint64_t installed = installs(c);
    uint64_t until_us = world_now_us(cluster_world(c)) + 20 * SECOND;
    while (jobs(c, host) < job && installs(c) == installed) {
        assert_true(world_step(cluster_world(c), until_us));
    }
    return installs(c) == installed;
}

/* Crashes a follower at each disk job from the first chunk to the log reset. */
static void crash_at_each_job_of_an_install(enum sim_end how)
{
    uint64_t at = 1;
    for (bool during = true; during; at += stride()) {
        struct cluster_options o = options(at % 3 + 1);
        struct cluster *c = start(&o);
        uint32_t victim = restart_lagging_follower(c);
        during = run_until_job(c, victim, jobs(c, victim) + at);
        if (during) {
            sim_process_terminate(cluster_host(c, victim), how);
            cluster_boot_all(c);
            assert_true(cluster_run(c, 100 * MS));
        }
        check_and_free(c);
    }
    assert_true(at > 12);
}

static void install_survives_power_loss_at_any_step(void **state)
{
    (void)state;
    crash_at_each_job_of_an_install(SIM_END_HOST);
}

static void install_survives_crash_at_any_step(void **state)
{
    (void)state;
    crash_at_each_job_of_an_install(SIM_END_CRASH);
}

/* The leader saves a snapshot and compacts its log about every 50 disk jobs. */
static void crash_at_each_job_of_a_save(enum sim_end how)
{
    for (uint64_t at = how == SIM_END_HOST ? 1 : 2; at <= 60; at += 4 * stride()) {
        struct cluster_options o = options(at % 3 + 1);
        struct cluster *c = start(&o);
        uint32_t leader = cluster_leader(c);
        uint64_t until_us = world_now_us(cluster_world(c)) + 20 * SECOND;
        uint64_t taken = count_events(c, leader, "snapshot");
        while (count_events(c, leader, "snapshot") == taken) {
            assert_true(world_step(cluster_world(c), until_us));
        }
        uint64_t job = jobs(c, leader) + at;
        while (jobs(c, leader) < job) {
            assert_true(world_step(cluster_world(c), until_us));
        }
        sim_process_terminate(cluster_host(c, leader), how);
        cluster_boot_all(c);
        check_and_free(c);
    }
}

static void save_survives_power_loss_at_any_step(void **state)
{
    (void)state;
    crash_at_each_job_of_a_save(SIM_END_HOST);
}

static void save_survives_crash_at_any_step(void **state)
{
    (void)state;
    crash_at_each_job_of_a_save(SIM_END_CRASH);
}

/* ---- Disk errors ----------------------------------------------------------------------------- */

static const unsigned changes =
    SIM_FS_WRITE | SIM_FS_SYNC | SIM_FS_ALLOCATE | SIM_FS_NAMES | SIM_FS_SYNC_DIR;

struct trial {
    uint32_t victim;
    uint64_t installed;
};

static bool has_installed_or_exited(struct cluster *c, void *arg)
{
    const struct trial *x = arg;
    return installs(c) > x->installed || sim_process_down(cluster_host(c, x->victim));
}

/* Fails a follower's nth disk operation during an installation. Returns false when no later
 * operation needs testing. */
static bool fail_in_install(uint64_t nth, unsigned kinds, enum err err)
{
    struct cluster_options o = options(nth % 3 + 1);
    struct cluster *c = start(&o);
    uint32_t victim = restart_lagging_follower(c);
    sim_fs_fail(sim_process_disk(cluster_host(c, victim)), kinds, nth, err);
    struct trial x = {.victim = victim, .installed = installs(c)};
    assert_true(run_until(c, has_installed_or_exited, &x, 20 * SECOND));
    bool failed = sim_process_down(cluster_host(c, victim));
    assert_true(err == ERR_IO || !failed); /* A full disk is not fatal. */
    check_and_free(c);
    return err == ERR_IO ? failed : nth < 60;
}

/* The node must exit on an I/O error without acknowledging data that it has not stored. */
static void install_survives_io_error_at_any_step(void **state)
{
    (void)state;
    uint64_t nth = 1;
    while (fail_in_install(nth, changes, ERR_IO)) {
        nth += stride();
    }
    assert_true(nth > 20);
}

static void install_survives_enospc_at_any_step(void **state)
{
    (void)state;
    const unsigned kinds = SIM_FS_WRITE | SIM_FS_ALLOCATE | SIM_FS_NAMES;
    for (uint64_t nth = 1; fail_in_install(nth, kinds, ERR_NO_SPACE); nth += stride()) {
    }
}

/* Fails the leader's nth disk operation. Returns true if the leader exited. */
static bool fail_in_save(uint64_t nth, unsigned kinds, enum err err)
{
    struct cluster_options o = options(nth % 3 + 1);
    struct cluster *c = start(&o);
    uint32_t leader = cluster_leader(c);
    sim_fs_fail(sim_process_disk(cluster_host(c, leader)), kinds, nth, err);
    assert_true(cluster_run(c, SECOND));
    bool ended = sim_process_down(cluster_host(c, leader));
    assert_true(err == ERR_IO || !ended);
    check_and_free(c);
    return ended;
}

/* The only nonfatal I/O error is a failure to delete an obsolete snapshot. */
static void save_survives_io_error_at_any_step(void **state)
{
    (void)state;
    int ended = 0;
    for (uint64_t nth = 1; nth <= 80; nth += 4) {
        ended += fail_in_save(nth, changes, ERR_IO);
    }
    assert_in_range(ended, 18, 20);
}

static void save_survives_enospc_at_any_step(void **state)
{
    (void)state;
    for (uint64_t nth = 1; nth <= 60; nth += 4 * stride()) {
        fail_in_save(nth, SIM_FS_WRITE | SIM_FS_ALLOCATE | SIM_FS_NAMES, ERR_NO_SPACE);
    }
}

static void install_waits_for_free_space(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= 5; seed++) {
        struct cluster_options o = options(seed);
        struct cluster *c = start(&o);
        uint32_t victim = restart_lagging_follower(c);
        struct sim_fs *disk = sim_process_disk(cluster_host(c, victim));
        sim_fs_set_capacity(disk, sim_fs_used_bytes(disk) + 700 * seed);
        uint64_t installed = installs(c);
        assert_true(cluster_run(c, seed * 5 * SECOND));
        assert_int_equal(installs(c), installed);
        assert_false(sim_process_down(cluster_host(c, victim)));
        sim_fs_set_capacity(disk, UINT64_MAX);
        assert_true(cluster_run(c, 11 * SECOND)); /* The retry interval is at most 10 s. */
        assert_true(installs(c) > installed);
        check_and_free(c);
    }
}

/* ---- Corruption ------------------------------------------------------------------------------ */

struct newest {
    char name[64];
};

static void on_dir_entry(void *arg, const char *name)
{
    struct newest *newest = arg;
    size_t length = strlen(name);
    if (length > 5 && strcmp(name + length - 5, ".snap") == 0) {
        snprintf(newest->name, sizeof newest->name, "snapshot/%.40s", name);
    }
}

static const char *snapshot_of(struct cluster *c, uint32_t host, struct newest *newest)
{
    const struct fs_port *fs = sim_fs_port(sim_process_disk(cluster_host(c, host)));
    newest->name[0] = 0;
    assert_int_equal(fs->v->list(fs->ctx, "snapshot", on_dir_entry, newest), ERR_OK);
    assert_true(newest->name[0] != 0);
    return newest->name;
}

static void on_rejection(void *ctx, uint32_t host, enum err err, const char *errmsg)
{
    uint32_t *rejected = ctx;
    (void)host;
    (void)errmsg;
    *rejected += err == ERR_CORRUPT;
}

/* The snapshot is corrupt and the log before it is compacted. The node must fail to start instead
 * of running with missing data, even if that leaves no majority. */
static void node_with_corrupt_snapshot_does_not_start(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= 12; seed += stride()) {
        uint32_t rejected = 0;
        struct cluster_options o = options(seed);
        o.rejected = on_rejection;
        o.observer_ctx = &rejected;
        struct cluster *c = start(&o);
        sim_clients_stop(cluster_clients(c));
        assert_true(cluster_run(c, SECOND));
        uint32_t victim = (uint32_t)seed % 3;
        struct sim_fs *disk = sim_process_disk(cluster_host(c, victim));
        struct newest newest;
        const char *name = snapshot_of(c, victim, &newest);
        uint64_t bytes = sim_fs_written_bytes(disk, name);
        for (uint32_t i = 0; i < 3; i++) {
            sim_process_terminate(cluster_host(c, i), SIM_END_KILLED);
        }
        assert_true(sim_fs_flip(disk, name, bytes * seed / 13, (uint8_t)(1u << seed % 8)));
        sim_process_restart(cluster_host(c, victim));
        sim_process_restart(cluster_host(c, (victim + 1) % 3));
        assert_true(cluster_run(c, 3 * SECOND));
        assert_true(rejected > 0);
        assert_true(sim_process_node(cluster_host(c, victim)) == NULL);
        assert_int_equal(cluster_leader(c), CLUSTER_NO_HOST);
        sim_process_restart(cluster_host(c, (victim + 2) % 3));
        sim_clients_start(cluster_clients(c));
        check_and_free(c);
    }
}

/* The follower rejects the leader's corrupt snapshot and receives the next one. */
static void corrupt_snapshot_is_not_installed(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= 12; seed += stride()) {
        struct cluster_options o = options(seed);
        struct cluster *c = start(&o);
        uint32_t leader = cluster_leader(c);
        uint32_t victim = restart_lagging_follower(c);
        struct sim_fs *disk = sim_process_disk(cluster_host(c, leader));
        struct newest newest;
        const char *name = snapshot_of(c, leader, &newest);
        uint64_t bytes = sim_fs_written_bytes(disk, name);
        assert_true(sim_fs_flip(disk, name, bytes * seed / 13, (uint8_t)(1u << seed % 8)));
        uint64_t installed = installs(c);
        assert_true(cluster_run(c, 12 * SECOND));
        assert_true(installs(c) > installed || applied(c, victim) > 0);
        check_and_free(c);
    }
}

/* No further writes trigger a new snapshot, so the rejection must do so. Covers transfers with one
 * chunk and with many. */
static void idle_leader_replaces_corrupt_snapshot(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= 12; seed += stride()) {
        struct cluster_options o = options(seed);
        o.snapshot.chunk_bytes = seed % 2 == 0 ? 1 << 20 : o.snapshot.chunk_bytes;
        struct cluster *c = start(&o);
        uint32_t leader = cluster_leader(c);
        uint32_t victim = stop_lagging_follower(c);
        take_snapshot(c, leader);
        assert_int_equal(set(c, leader, "k", bytes_of("v", 1), NULL), ERR_OK);
        struct sim_fs *disk = sim_process_disk(cluster_host(c, leader));
        struct newest newest;
        const char *name = snapshot_of(c, leader, &newest);
        uint64_t bytes = sim_fs_written_bytes(disk, name);
        assert_true(sim_fs_flip(disk, name, bytes * seed / 13, (uint8_t)(1u << seed % 8)));
        sim_process_restart(cluster_host(c, victim));
        assert_true(cluster_await_convergence(c, 20 * SECOND));
        sim_clients_start(cluster_clients(c));
        check_and_free(c);
    }
}

static void failed_snapshot_read_is_retried_promptly(void **state)
{
    (void)state;
    for (uint64_t nth = 1; nth <= 12; nth += stride()) {
        struct cluster_options o = options(nth);
        struct cluster *c = start(&o);
        uint32_t leader = cluster_leader(c);
        uint32_t victim = stop_lagging_follower(c);
        struct sim_fs *disk = sim_process_disk(cluster_host(c, leader));
        uint64_t failed = sim_fs_fault_stats(disk).failed;
        sim_fs_fail(disk, SIM_FS_READ, nth, ERR_IO);
        sim_process_restart(cluster_host(c, victim));
        uint64_t installed = installs(c);
        assert_true(run_until(c, has_new_install, &installed, 3 * SECOND));
        assert_int_equal(sim_fs_fault_stats(disk).failed, failed + 1);
        assert_int_equal(cluster_leader(c), leader);
        sim_clients_start(cluster_clients(c));
        check_and_free(c);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(install_survives_power_loss_at_any_step),
        cmocka_unit_test(install_survives_crash_at_any_step),
        cmocka_unit_test(save_survives_power_loss_at_any_step),
        cmocka_unit_test(save_survives_crash_at_any_step),
        cmocka_unit_test(install_survives_io_error_at_any_step),
        cmocka_unit_test(install_survives_enospc_at_any_step),
        cmocka_unit_test(save_survives_io_error_at_any_step),
        cmocka_unit_test(save_survives_enospc_at_any_step),
        cmocka_unit_test(install_waits_for_free_space),
        cmocka_unit_test(node_with_corrupt_snapshot_does_not_start),
        cmocka_unit_test(failed_snapshot_read_is_retried_promptly),
        cmocka_unit_test(corrupt_snapshot_is_not_installed),
        cmocka_unit_test(idle_leader_replaces_corrupt_snapshot),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
