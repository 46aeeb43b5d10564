/* Tests that recovery notices a log that has lost its end, and raises no false alarm. */
#include "damage.h"

static void probe(struct rig *r, uint64_t committed, uint64_t current_term)
{
    store_probe(r->store, (struct store_commit){.entry = {.index = committed, .term = 1},
                                                .current_term = current_term});
    rig_run(r);
}

static void assert_refused(struct rig *r, const char *reason)
{
    assert_int_equal(rig_open(r), ERR_CORRUPT);
    assert_non_null(strstr(r->errmsg.text, reason));
    rig_close(r);
}

static void missing_last_segment_is_corruption(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= 20; seed++) {
        struct rig r;
        open_filled_store(&r, seed);
        probe(&r, 30, 1);
        rig_crash(&r, true);
        if (seed % 2 == 0) { /* The power cut has torn the probe's write to the second slot. */
            assert_true(sim_fs_flip(r.sim, "watermark", 4096, 0x40));
        }
        delete_file(&r, THIRD);
        assert_refused(&r, THIRD " is missing");
    }
}

static void truncated_last_segment_is_corruption(void **state)
{
    (void)state;
    struct rig r;
    open_filled_store(&r, 1);
    rig_crash(&r, true);
    truncate_file(&r, THIRD, 8192);
    assert_refused(&r, THIRD " is truncated");
}

static void damaged_last_batch_is_corruption_after_a_probe(void **state)
{
    (void)state;
    struct rig r;
    open_filled_store(&r, 1);
    probe(&r, 0, 1);
    rig_crash(&r, false);
    flip_entry(&r, 30);
    assert_refused(&r, "but was synced up to");
}

static void damaged_last_batch_is_corruption_after_a_clean_stop(void **state)
{
    (void)state;
    struct rig r;
    open_filled_store(&r, 1);
    store_record_stop(r.store, (struct store_commit){.current_term = 1});
    rig_run(&r);
    rig_drop(&r);
    flip_entry(&r, 30);
    assert_refused(&r, "but was synced up to");
}

static void busy_log_waits_for_no_additional_sync(void **state)
{
    (void)state;
    struct rig r;
    open_filled_store(&r, 1);
    const uint64_t syncs = sim_fs_syncs(r.sim);
    probe(&r, 30, 1);
    write_entries(&r, 31, 32, 1);
    probe(&r, 31, 1);
    assert_int_equal(sim_fs_syncs(r.sim), syncs + 1);
    rig_close(&r);
}

static void commit_is_remembered_once_its_term_is_durable(void **state)
{
    (void)state;
    struct rig r;
    open_filled_store(&r, 1);
    probe(&r, 20, 1);
    probe(&r, 25, 2);
    for (int restart = 0; restart < 2; restart++) {
        rig_crash(&r, true);
        rig_must_open(&r);
        assert_int_equal(r.recovered.committed.index, 20);
        probe(&r, 0, 1); /* A restarted node has yet to learn the commit index. */
    }
    rig_close(&r);
}

/* Release 0.5.0 leaves the file unchanged while it extends the log. */
static void outdated_watermark_is_accepted(void **state)
{
    (void)state;
    struct rig r;
    open_filled_store(&r, 1);
    probe(&r, 30, 1);
    assert_int_equal(r.fs->v->rename(r.fs->ctx, "watermark", "outdated"), ERR_OK);
    write_entries(&r, 31, 35, 1);
    rig_drop(&r);
    assert_int_equal(r.fs->v->rename(r.fs->ctx, "outdated", "watermark"), ERR_OK);
    rig_must_open(&r);
    assert_int_equal(r.recovered.last.index, 34);
    rig_close(&r);
}

static void damaged_watermark_never_stops_a_node(void **state)
{
    (void)state;
    struct rig r;
    open_filled_store(&r, 1);
    for (uint64_t at = 0; at < 96; at += 3) {
        rig_drop(&r);
        assert_true(sim_fs_flip(r.sim, "watermark", at, 0x40));
        rig_must_open(&r);
    }
    rig_drop(&r);
    delete_file(&r, "watermark");
    rig_must_open(&r);
    assert_int_equal(r.recovered.last.index, 30);
    rig_close(&r);
}

static void damage_is_remembered_until_the_node_has_caught_up(void **state)
{
    (void)state;
    enum { FIRST_SLOT, SECOND_SLOT, TRUNCATED, DELETED, KINDS };
    for (int kind = 0; kind < KINDS; kind++) {
        struct rig r;
        open_filled_store(&r, 1);
        probe(&r, 20, 1);
        rig_crash(&r, true);
        rig_must_open(&r);
        assert_false(r.recovered.is_commit_lost);
        rig_drop(&r);
        if (kind == DELETED) {
            delete_file(&r, "watermark");
        } else if (kind == TRUNCATED) {
            truncate_file(&r, "watermark", 4096);
        } else {
            assert_true(sim_fs_flip(r.sim, "watermark", kind == FIRST_SLOT ? 70 : 4096 + 70, 1));
        }
        /* The first process repairs one slot, and the second one both. */
        for (int restart = 0; restart < 3; restart++) {
            rig_must_open(&r);
            assert_true(r.recovered.is_commit_lost);
            if (restart > 0) {
                probe(&r, 20, 1);
            }
            rig_crash(&r, true);
        }
        rig_must_open(&r);
        store_probe(r.store, (struct store_commit){.entry = {.index = 25, .term = 1},
                                                   .current_term = 1,
                                                   .has_caught_up = true});
        rig_run(&r);
        rig_crash(&r, true);
        rig_must_open(&r);
        assert_false(r.recovered.is_commit_lost);
        assert_int_equal(r.recovered.committed.index, 25);
        rig_close(&r);
    }
}

static void empty_log_has_no_commit_to_lose(void **state)
{
    (void)state;
    struct rig r;
    rig_init(&r, 1, false);
    for (int restart = 0; restart < 3; restart++) {
        rig_must_open(&r);
        assert_false(r.recovered.is_commit_lost);
        rig_crash(&r, true);
    }
    rig_close(&r);
}

static void truncated_spare_is_no_truncated_segment(void **state)
{
    (void)state;
    struct rig r;
    open_filled_store(&r, 1);
    truncate_file(&r, "wal/0000000000000004.spare", 100);
    write_entries(&r, 31, 35, 1);
    rig_crash(&r, true);
    rig_must_open(&r);
    assert_int_equal(r.recovered.last.index, 34);
    rig_close(&r);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(missing_last_segment_is_corruption),
        cmocka_unit_test(truncated_last_segment_is_corruption),
        cmocka_unit_test(damaged_last_batch_is_corruption_after_a_probe),
        cmocka_unit_test(damaged_last_batch_is_corruption_after_a_clean_stop),
        cmocka_unit_test(busy_log_waits_for_no_additional_sync),
        cmocka_unit_test(commit_is_remembered_once_its_term_is_durable),
        cmocka_unit_test(outdated_watermark_is_accepted),
        cmocka_unit_test(damaged_watermark_never_stops_a_node),
        cmocka_unit_test(damage_is_remembered_until_the_node_has_caught_up),
        cmocka_unit_test(empty_log_has_no_commit_to_lose),
        cmocka_unit_test(truncated_spare_is_no_truncated_segment),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
