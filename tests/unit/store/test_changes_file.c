/* Tests the file that holds the node's recent changes. */
#include "snapshots.h"

#define NAME "snapshot/changes"

enum { PIECES = 3, PIECE_BYTES = 400000, FILE_BYTES = PIECES * PIECE_BYTES };

static void open_store(struct rig *r, uint64_t seed)
{
    rig_init(r, seed, false);
    rig_with_snapshots(r);
    rig_must_open(r);
    rig_vote(r, 1, 2, 1);
    rig_write(r, 2, 1, 30, 2, 100);
    rig_run(r);
}

/* Runs at most `jobs` disk jobs of a save whose pieces are marked with the index. A save that is
 * still unfinished then ends with a power loss. Returns false in that case. */
static bool save_with_changes(struct rig *r, uint64_t index, uint64_t jobs)
{
    struct slice pieces[PIECES];
    for (uint64_t i = 0; i < PIECES; i++) {
        pieces[i] = rig_body(index, i + 1, PIECE_BYTES);
    }
    struct saving s = {.state = state_new()};
    s.root = state_snapshot_take(s.state);
    s.save = (struct store_save){.last = {.index = index, .term = 2},
                                 .root = s.root,
                                 .changes = {.pieces = pieces, .count = PIECES},
                                 .done = saving_done,
                                 .ctx = &s};
    store_save(r->store, &s.save);
    while (jobs-- > 0 && rig_step(r)) {
    }
    const bool is_done = s.done > 0;
    assert_int_equal(s.save.err, ERR_OK);
    rig_crash(r, true);
    rig_must_open(r);
    saving_end(&s);
    state_free(s.state);
    for (size_t i = 0; i < PIECES; i++) {
        slice_close(&pieces[i]);
    }
    return is_done;
}

struct expected {
    uint64_t index, count;
};

static enum err check_piece(void *ctx, struct bytes piece)
{
    struct expected *e = ctx;
    const struct slice body = {.data = piece.data, .size = piece.size};
    return rig_body_is(body, e->index, ++e->count) ? ERR_OK : ERR_INVALID;
}

/* Errors: INVALID if the changes belong to another index. */
static enum err read_changes(struct rig *r, uint64_t index)
{
    struct expected e = {.index = index};
    enum err err = store_read_changes(r->store, check_piece, &e, &r->errmsg);
    assert_true(err != ERR_OK || e.count == PIECES);
    return err;
}

static void changes_reach_the_snapshot_after_a_power_loss_at_any_step(void **unused)
{
    (void)unused;
    bool is_done = false;
    for (uint64_t jobs = 0; !is_done; jobs++) {
        struct rig r;
        open_store(&r, jobs + 1);
        assert_true(save_with_changes(&r, 10, UINT64_MAX));
        is_done = save_with_changes(&r, 20, jobs);
        assert_true(read_changes(&r, 20) == ERR_OK ||
                    (r.recovered.snapshot.index == 10 && read_changes(&r, 10) == ERR_OK));
        assert_false(rig_has_file(&r, NAME ".new"));
        rig_close(&r);
    }
}

static void changes_are_ignored_after_a_snapshot_without_them(void **unused)
{
    (void)unused;
    struct rig r;
    open_store(&r, 1);
    save_with_changes(&r, 10, UINT64_MAX);
    struct state *state = state_new();
    assert_int_equal(rig_save(&r, state, (struct store_pos){.index = 20, .term = 2}), ERR_OK);
    assert_int_equal(read_changes(&r, 10), ERR_NOT_FOUND);
    rig_close(&r);
    state_free(state);
}

static void corruption_is_detected(void **unused)
{
    (void)unused;
    struct rig r;
    open_store(&r, 1);
    save_with_changes(&r, 10, UINT64_MAX);
    static const uint64_t offsets[] = {0, 8, 15, 23, 40, 48, 58, 63, 64, FILE_BYTES};
    for (size_t i = 0; i < sizeof offsets / sizeof *offsets; i++) {
        assert_true(sim_fs_flip(r.sim, NAME, offsets[i], 0x10));
        assert_int_equal(read_changes(&r, 10), ERR_CORRUPT);
        assert_true(sim_fs_flip(r.sim, NAME, offsets[i], 0x10));
    }
    assert_int_equal(read_changes(&r, 10), ERR_OK);
    rig_close(&r);
}

static void changes_yield_their_space_to_the_snapshot(void **unused)
{
    (void)unused;
    struct rig r;
    open_store(&r, 1);
    save_with_changes(&r, 10, UINT64_MAX);
    sim_fs_set_capacity(r.sim, UINT64_C(2) * FILE_BYTES);
    assert_true(save_with_changes(&r, 20, UINT64_MAX));
    assert_int_equal(r.recovered.snapshot.index, 20);
    assert_false(rig_has_file(&r, NAME));
    rig_close(&r);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(changes_reach_the_snapshot_after_a_power_loss_at_any_step),
        cmocka_unit_test(changes_are_ignored_after_a_snapshot_without_them),
        cmocka_unit_test(corruption_is_detected),
        cmocka_unit_test(changes_yield_their_space_to_the_snapshot),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
