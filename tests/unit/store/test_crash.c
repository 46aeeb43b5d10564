/* Tests crashes and disk errors. Recovery must find every acknowledged write, followed by a prefix
 * of the unacknowledged writes. */
#include "model.h"
#include "store/small_file.h"

/* Runs a random workload. Stops early if the store fails. */
static void run_workload(struct rig *r, struct model *m, struct rng *rng, unsigned steps)
{
    for (unsigned i = 0; i < steps && r->failures == 0; i++) {
        model_step(m, r, rng);
        for (uint64_t jobs = rng_range(rng, 0, 4); jobs > 0; jobs--) {
            rig_step(r);
            model_durable(m, r->durable_seq);
        }
        if (rng_chance(rng, 0.1)) {
            store_poll(r->store);
        }
    }
}

static void finish(struct rig *r, struct model *m)
{
    rig_run(r);
    model_durable(m, r->durable_seq);
}

static void reopen(struct rig *r, struct model *m)
{
    rig_must_open(r);
    model_check(m, r);
}

enum { STEPS = 60 };

static void start_run(struct rig *r, struct model *m, struct rng *rng, uint64_t seed)
{
    rig_init(r, seed, false);
    *m = (struct model){0};
    rng_seed(rng, seed + 1000);
}

static uint64_t count_workload_operations(uint64_t seed)
{
    struct rig r;
    struct model m;
    struct rng rng;
    start_run(&r, &m, &rng, seed);
    rig_must_open(&r);
    run_workload(&r, &m, &rng, STEPS);
    finish(&r, &m);
    assert_int_equal(r.failures, 0);
    assert_int_equal(r.durable_seq, m.seq);
    uint64_t operations = sim_fs_operations(r.sim);
    rig_drop(&r);
    reopen(&r, &m);
    rig_close(&r);
    model_close(&m);
    return operations;
}

/* Stops the disk at operation n, then crashes the process or the host. */
static void stop_at(uint64_t seed, uint64_t n, bool host)
{
    struct rig r;
    struct model m;
    struct rng rng;
    start_run(&r, &m, &rng, seed);
    sim_fs_stop_after(r.sim, n);
    enum err err = rig_open(&r);
    if (err == ERR_OK) {
        run_workload(&r, &m, &rng, STEPS);
        finish(&r, &m);
        assert_int_equal(r.failures, 1);
        assert_int_equal(r.failure, ERR_IO);
        assert_true(r.errmsg.text[0] != 0);
    } else {
        assert_int_equal(err, ERR_IO);
    }
    rig_crash(&r, host);
    reopen(&r, &m);
    run_workload(&r, &m, &rng, 5);
    finish(&r, &m);
    assert_int_equal(r.failures, 0);
    rig_crash(&r, true);
    reopen(&r, &m);
    assert_int_equal(m.atoms_count, 0);
    rig_close(&r);
    model_close(&m);
}

static void crash_at_any_operation_loses_nothing_durable(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= 2; seed++) {
        uint64_t operations = count_workload_operations(seed);
        assert_true(operations > 150);
        for (uint64_t n = 0; n < operations; n++) {
            stop_at(seed, n, false);
            stop_at(seed, n, true);
        }
    }
}

/* Operation n fails once. The store must stop acknowledging writes unless the failure is harmless.
 * The next process must recover all acknowledged writes, and they must survive a power loss. */
static void io_error_at_any_operation_loses_nothing_durable(void **state)
{
    (void)state;
    uint64_t operations = count_workload_operations(3);
    for (uint64_t n = 1; n <= operations; n++) {
        struct rig r;
        struct model m;
        struct rng rng;
        start_run(&r, &m, &rng, 3);
        sim_fs_fail(r.sim, SIM_FS_ANY & ~(unsigned)SIM_FS_READ, n, ERR_IO);
        if (rig_open(&r) == ERR_OK) {
            run_workload(&r, &m, &rng, STEPS);
            finish(&r, &m);
            assert_in_range(r.failures, 0, 1);
            if (r.failures > 0) {
                uint64_t reported = r.durable_seq;
                model_write(&m, &r, &rng, true, false, 1);
                finish(&r, &m);
                assert_int_equal(r.durable_seq, reported);
            }
        }
        rig_crash(&r, false);
        sim_fs_heal(r.sim);
        reopen(&r, &m);
        /* Recovered data must be on disk and not only in the page cache. */
        rig_crash(&r, true);
        reopen(&r, &m);
        run_workload(&r, &m, &rng, 3);
        finish(&r, &m);
        rig_crash(&r, true);
        reopen(&r, &m);
        rig_close(&r);
        model_close(&m);
    }
}

/* ENOSPC is never fatal. The store resumes when space becomes available. */
static void store_survives_enospc_at_any_operation(void **state)
{
    (void)state;
    uint64_t operations = count_workload_operations(4);
    for (uint64_t n = 1; n <= operations; n++) {
        struct rig r;
        struct model m;
        struct rng rng;
        start_run(&r, &m, &rng, 4);
        sim_fs_fail(r.sim, SIM_FS_WRITE | SIM_FS_ALLOCATE | SIM_FS_NAMES, n, ERR_NO_SPACE);
        enum err err = rig_open(&r);
        if (err != ERR_OK) {
            assert_int_equal(err, ERR_NO_SPACE);
            assert_true(r.errmsg.text[0] != 0);
            rig_must_open(&r);
        }
        run_workload(&r, &m, &rng, STEPS);
        finish(&r, &m);
        store_poll(r.store);
        finish(&r, &m);
        assert_int_equal(r.failures, 0);
        assert_true(store_accepts_entries(r.store));
        assert_int_equal(r.durable_seq, m.seq);
        sim_fs_heal(r.sim);
        rig_crash(&r, true);
        reopen(&r, &m);
        rig_close(&r);
        model_close(&m);
    }
}

static void full_disk_persists_vote_and_recovers_automatically(void **state)
{
    (void)state;
    struct rig r;
    rig_init(&r, 5, false);
    rig_must_open(&r);
    rig_run(&r);
    sim_fs_set_capacity(r.sim, sim_fs_used_bytes(r.sim));
    uint64_t seq = 0, index = 1;
    while (store_accepts_entries(r.store)) {
        rig_write(&r, ++seq, index++, 1, 1, 1000);
        rig_run(&r);
        assert_int_equal(r.durable_seq, seq); /* All accepted writes became durable. */
        assert_true(index < 100);
    }
    for (uint64_t term = 2; term < 100; term++) {
        rig_vote(&r, ++seq, term, 1);
        rig_run(&r);
        store_poll(r.store);
        rig_run(&r);
        assert_int_equal(r.durable_seq, seq);
    }
    assert_false(store_accepts_entries(r.store));
    rig_crash(&r, true);
    rig_must_open(&r); /* Opening succeeds on a full disk. */
    assert_int_equal(r.recovered.term, 99);
    assert_int_equal(r.recovered.last.index, index - 1);
    assert_false(store_accepts_entries(r.store));
    /* Writes that exceed the free space are delayed but not lost. */
    seq = 0;
    for (int i = 0; i < 30; i++) {
        rig_write(&r, ++seq, index++, 1, 99, 1000);
    }
    rig_run(&r);
    assert_true(r.durable_seq < seq);
    assert_int_equal(r.failures, 0);
    sim_fs_set_capacity(r.sim, UINT64_MAX);
    store_poll(r.store);
    rig_run(&r);
    assert_true(store_accepts_entries(r.store));
    assert_int_equal(r.durable_seq, seq);
    rig_crash(&r, true);
    rig_must_open(&r);
    assert_int_equal(r.recovered.last.index, index - 1);
    rig_check_bodies(&r);
    rig_close(&r);
}

/* Crashes at a random point during the oldest job or between jobs. */
static void crash_at_random_point(struct rig *r, struct rng *rng)
{
    bool host = rng_chance(rng, 0.6);
    if (r->first != NULL && rng_chance(rng, 0.7)) {
        sim_fs_job_begin(r->sim);
        r->first->run(r->first);
    }
    rig_crash(r, host);
}

static void run_seed(uint64_t seed)
{
    struct rig r;
    struct model m;
    struct rng rng;
    start_run(&r, &m, &rng, seed);
    r.options.segment_bytes = rng_range(&rng, 2, 9) * 4096;
    while (rig_open(&r) != ERR_OK) {
        fail_msg("seed %llu: %s", (unsigned long long)seed, r.errmsg.text);
    }
    for (int life = 0; life < 8; life++) {
        run_workload(&r, &m, &rng, (unsigned)rng_range(&rng, 0, 40));
        crash_at_random_point(&r, &rng);
        for (uint64_t i = rng_range(&rng, 0, 4); i > 1; i--) { /* crashes while recovering */
            sim_fs_stop_after(r.sim, rng_range(&rng, 0, 8));
            enum err err = rig_open(&r);
            assert_true(err == ERR_OK || err == ERR_IO);
            rig_crash(&r, rng_chance(&rng, 0.5));
        }
        reopen(&r, &m);
    }
    rig_close(&r);
    model_close(&m);
}

static void random_crashes_lose_nothing_durable(void **state)
{
    (void)state;
    const char *only = getenv("SEED");
    const char *count = getenv("SEEDS");
    uint64_t seeds = count != NULL ? strtoull(count, NULL, 10) : 300;
    for (uint64_t seed = 1; seed <= seeds; seed++) {
        if (only == NULL || seed == strtoull(only, NULL, 10)) {
            run_seed(seed);
        }
    }
}

static void runs_are_deterministic(void **state)
{
    (void)state;
    assert_int_equal(count_workload_operations(7), count_workload_operations(7));
}

static void compaction_overtakes_writes_that_wait_for_space(void **state)
{
    (void)state;
    struct rig r;
    rig_init(&r, 5, false);
    rig_must_open(&r);
    uint64_t seq = 0;
    for (uint64_t index = 1; index <= 100; index++) {
        rig_write(&r, ++seq, index, 1, 1, 1000);
    }
    rig_run(&r);
    /* Votes are as small as a compaction record, so they leave no room for one. */
    sim_fs_set_capacity(r.sim, sim_fs_used_bytes(r.sim) + 4096);
    for (uint64_t term = 2; r.durable_seq == seq; term++) {
        rig_vote(&r, ++seq, term, 1);
        rig_run(&r);
    }
    assert_false(store_accepts_entries(r.store));
    store_compact(r.store, (struct store_pos){.index = 90, .term = 1});
    rig_run(&r);
    assert_true(store_accepts_entries(r.store));
    assert_int_equal(r.durable_seq, seq);
    rig_crash(&r, true);
    rig_must_open(&r);
    assert_int_equal(r.recovered.base.index, 90);
    assert_int_equal(r.recovered.last.index, 100);
    rig_close(&r);
}

static void log_leaves_room_for_a_snapshot(void **state)
{
    (void)state;
    enum { SNAPSHOT_BYTES = 100000 };
    struct rig r;
    rig_init(&r, 5, false);
    rig_must_open(&r);
    sim_fs_set_capacity(r.sim, sim_fs_used_bytes(r.sim) + 2 * SNAPSHOT_BYTES);
    store_reserve(r.store, SNAPSHOT_BYTES);
    for (uint64_t index = 1; store_accepts_entries(r.store); index++) {
        rig_write(&r, index, index, 1, 1, 1000);
        rig_run(&r);
    }
    assert_in_range(r.fs->v->free_bytes(r.fs->ctx), SNAPSHOT_BYTES,
                    SNAPSHOT_BYTES + store_segment_bytes(r.store));
    rig_close(&r);
}

/* The workloads cannot show this, because the store syncs the directory again for other files. */
static void replaced_small_file_survives_a_power_loss(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= 20; seed++) {
        struct rig r;
        struct buffer written = {0}, found = {0};
        rig_init(&r, seed, false);
        assert_int_equal(
            small_file_replace_plain(r.fs, "file", bytes_of_string("old\n"), &r.errmsg), ERR_OK);
        assert_int_equal(r.fs->v->sync_dir(r.fs->ctx, "."), ERR_OK);
        buffer_add_format(&written, "text\n");
        assert_int_equal(small_file_replace(r.fs, "file", &written, &r.errmsg), ERR_OK);
        sim_fs_crash_host(r.sim);
        assert_int_equal(small_file_read(r.fs, "file", &found, &r.errmsg), ERR_OK);
        assert_string_equal(buffer_text(&found), "text\n");
        buffer_close(&written);
        buffer_close(&found);
        rig_close(&r);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(crash_at_any_operation_loses_nothing_durable),
        cmocka_unit_test(io_error_at_any_operation_loses_nothing_durable),
        cmocka_unit_test(store_survives_enospc_at_any_operation),
        cmocka_unit_test(compaction_overtakes_writes_that_wait_for_space),
        cmocka_unit_test(log_leaves_room_for_a_snapshot),
        cmocka_unit_test(full_disk_persists_vote_and_recovers_automatically),
        cmocka_unit_test(random_crashes_lose_nothing_durable),
        cmocka_unit_test(replaced_small_file_survives_a_power_loss),
        cmocka_unit_test(runs_are_deterministic),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
