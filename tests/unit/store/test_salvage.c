/* Tests which entries are salvaged from a damaged log. */
#include "damage.h"
#include "snapshots.h"
#include "store/salvage.h"

static void save_snapshot(struct rig *r, uint64_t index)
{
    struct state *state = state_new();
    assert_int_equal(rig_save(r, state, (struct store_pos){.index = index, .term = 1}), ERR_OK);
    state_free(state);
}

/* Salvages the log, and checks that the store then opens with the expected last entry. */
static void assert_salvages(struct rig *r, struct store_pos last, uint64_t reached_index)
{
    uint8_t uuid[STORE_UUID_BYTES];
    memcpy(uuid, store_identity(r->store)->uuid, sizeof uuid);
    const struct store_pos snapshot = store_snapshot(r->store)->last;
    store_record_stop(r->store, (struct store_commit){.current_term = 1});
    rig_run(r);
    rig_drop(r);
    assert_int_equal(rig_open(r), ERR_CORRUPT);
    struct salvage s;
    assert_int_equal(salvage_read(r->fs, uuid, snapshot, &s, NULL), ERR_OK);
    assert_int_equal(s.reached_index, reached_index);
    assert_int_equal(salvage_write(&s, &r->options, uuid, NULL), ERR_OK);
    salvage_close(&s);
    rig_must_open(r);
    assert_int_equal(r->recovered.last.index, last.index);
    assert_int_equal(r->recovered.last.term, last.term);
    rig_check_bodies(r);
    assert_true(rig_has_file(r, "wal/0000000000000002.corrupt"));
    rig_close(r);
}

static void only_damage_after_the_snapshot_loses_entries(void **state)
{
    (void)state;
    for (uint64_t index = 1; index <= 30; index++) {
        struct rig r;
        open_filled_store(&r, 1);
        save_snapshot(&r, 15);
        flip_entry(&r, index);
        assert_salvages(&r, (struct store_pos){index <= 15 ? 30 : index - 1, 1}, 30);
    }
}

static void damaged_header_loses_nothing(void **state)
{
    (void)state;
    static const char *const names[] = {FIRST, SECOND, THIRD};
    for (size_t i = 0; i < 3; i++) {
        struct rig r;
        open_filled_store(&r, 1);
        assert_true(sim_fs_flip(r.sim, names[i], 40, 1)); /* The salt. */
        assert_salvages(&r, (struct store_pos){30, 1}, 30);
    }
}

static void missing_end_is_reported(void **state)
{
    (void)state;
    struct rig r;
    open_filled_store(&r, 1);
    delete_file(&r, THIRD);
    assert_salvages(&r, (struct store_pos){22, 1}, 30);
}

/* Appends four records: term 2, the truncation of entry 30, and the entries 30 and 31 of term 2.
 * Returns the offset of the first. */
static uint64_t replace_last_entry(struct rig *r)
{
    const uint64_t at = SEGMENT_HEADER_BYTES + 8 * record_bytes(ENTRY_BYTES);
    store_write(r->store, &(struct store_write){
                              .write_seq = 40, .hard_state = true, .term = 2, .truncate_from = 30});
    rig_write(r, 41, 30, 2, 2, 16);
    rig_run(r);
    return at;
}

static void damaged_vote_loses_nothing(void **state)
{
    (void)state;
    struct rig r;
    open_filled_store(&r, 1);
    assert_true(sim_fs_flip(r.sim, THIRD, replace_last_entry(&r), 1));
    assert_salvages(&r, (struct store_pos){31, 2}, 31);
}

static void entries_of_different_histories_are_not_joined(void **state)
{
    (void)state;
    struct rig r;
    open_filled_store(&r, 1);
    const uint64_t at = replace_last_entry(&r);
    assert_true(sim_fs_flip(r.sim, THIRD, at + record_bytes(0), 1));
    assert_true(sim_fs_flip(r.sim, THIRD, at + 2 * record_bytes(0), 1));
    assert_salvages(&r, (struct store_pos){30, 1}, 31);
}

static void entry_that_contradicts_a_commit_is_reported_as_lost(void **state)
{
    (void)state;
    struct rig r;
    open_filled_store(&r, 1);
    const uint64_t at = replace_last_entry(&r);
    store_probe(r.store, (struct store_commit){.entry = {30, 2}, .current_term = 2});
    rig_run(&r);
    truncate_file(&r, THIRD, at);
    assert_salvages(&r, (struct store_pos){29, 1}, 31);
}

/* A leader of term 3 has committed entry 30 of term 1 (§5.4.2) and sent a snapshot. The record of
 * its installation is lost. */
static void entries_that_a_snapshot_has_replaced_are_not_kept(void **state)
{
    (void)state;
    struct rig r;
    struct salvage s;
    open_filled_store(&r, 1);
    replace_last_entry(&r);
    const struct store_pos snapshot = {30, 1};
    assert_int_equal(salvage_read(r.fs, store_identity(r.store)->uuid, snapshot, &s, NULL), ERR_OK);
    assert_int_equal(s.count, 0);
    salvage_close(&s);
    rig_close(&r);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(only_damage_after_the_snapshot_loses_entries),
        cmocka_unit_test(damaged_header_loses_nothing),
        cmocka_unit_test(missing_end_is_reported),
        cmocka_unit_test(damaged_vote_loses_nothing),
        cmocka_unit_test(entries_of_different_histories_are_not_joined),
        cmocka_unit_test(entry_that_contradicts_a_commit_is_reported_as_lost),
        cmocka_unit_test(entries_that_a_snapshot_has_replaced_are_not_kept),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
