/* Tests saving, sending, receiving, installing and recovering snapshots without injected I/O
 * errors. */
#include "snapshots.h"
#include "store/snapshot/reader.h"
#include "store/snapshot/writer.h"

/* Opens a store in term 2 with the given number of durable entries. */
static void open_store(struct rig *r, uint64_t seed, uint64_t entries)
{
    rig_init(r, seed, false);
    rig_with_snapshots(r);
    rig_must_open(r);
    rig_vote(r, 1, 2, 1);
    for (uint64_t i = 1; i <= entries; i++) {
        rig_write(r, i + 1, i, 1, 2, 100);
    }
    rig_run(r);
}

static struct state *make_state(uint64_t keys, size_t value_bytes)
{
    struct state *s = state_new();
    state_fill(s, 0, keys, value_bytes);
    return s;
}

static void saved_state_is_recovered(void **unused)
{
    (void)unused;
    struct rig r;
    open_store(&r, 1, 20);
    assert_int_equal(store_snapshot(r.store)->last.index, 0);
    assert_null(store_pin(r.store));
    struct state *state = make_state(5000, 300);
    assert_int_equal(rig_save(&r, state, (struct store_pos){.index = 10, .term = 2}), ERR_OK);
    const struct store_snapshot *known = store_snapshot(r.store);
    assert_true(pos_is(known->last, 10, 2));
    assert_int_equal(known->pairs, 5000);
    assert_true(state_hash_equal(known->hash, state_hash(state)));
    uint64_t bytes = known->bytes;
    store_compact(r.store, known->last);
    rig_run(&r);
    assert_true(store_idle(r.store));
    rig_crash(&r, true);
    rig_must_open(&r);
    assert_true(pos_is(r.recovered.snapshot, 10, 2));
    assert_true(pos_is(r.recovered.base, 10, 2));
    assert_true(pos_is(r.recovered.last, 20, 2));
    assert_int_equal(store_snapshot(r.store)->bytes, bytes);
    assert_string_equal(r.about, "about 10");
    assert_true(state_hash_equal(state_hash(r.restored), state_hash(state)));
    state_check(r.restored);
    rig_check_bodies(&r);
    rig_close(&r);
    state_free(state);
}

static void retained_entries_before_snapshot_are_recovered(void **unused)
{
    (void)unused;
    struct rig r;
    open_store(&r, 2, 20);
    struct state *state = make_state(10, 10);
    assert_int_equal(rig_save(&r, state, (struct store_pos){.index = 15, .term = 2}), ERR_OK);
    store_compact(r.store, (struct store_pos){.index = 5, .term = 2});
    rig_run(&r);
    rig_drop(&r);
    rig_must_open(&r);
    assert_true(pos_is(r.recovered.base, 5, 2));
    assert_true(pos_is(r.recovered.snapshot, 15, 2));
    assert_int_equal(r.entries_count, 15);
    rig_check_bodies(&r);
    rig_close(&r);
    state_free(state);
}

static struct slice make_snapshot_file(uint64_t seed, struct state *state)
{
    struct rig r;
    open_store(&r, seed, 20);
    assert_int_equal(rig_save(&r, state, (struct store_pos){.index = 10, .term = 2}), ERR_OK);
    struct slice file = rig_read_file(&r, "snapshot/000000000000000a-0000000000000002.snap");
    rig_close(&r);
    return file;
}

static void equal_states_produce_identical_files(void **unused)
{
    (void)unused;
    struct state *one = make_state(3000, 100);
    struct state *other = state_new();
    state_fill(other, 1500, 3200, 99); /* Use a different write history. */
    state_fill(other, 0, 1500, 50);
    state_fill(other, 0, 3000, 100);
    for (uint64_t i = 3000; i < 3200; i++) {
        char key[32];
        snprintf(key, sizeof key, "key-%06llu", (unsigned long long)(i * 7919 % 1000003));
        assert_true(state_delete(other, bytes_of(key, strlen(key))));
    }
    struct slice a = make_snapshot_file(3, one), b = make_snapshot_file(4, other);
    assert_true(bytes_equal(slice_bytes(a), slice_bytes(b)));
    slice_close(&a);
    slice_close(&b);
    state_free(one);
    state_free(other);
}

static void states_of_any_shape_round_trip(void **unused)
{
    (void)unused;
    static const size_t value_bytes[] = {0, 1, 262143, 262144, 300000, STATE_VALUE_BYTES_MAX};
    for (size_t i = 0; i < sizeof value_bytes / sizeof value_bytes[0]; i++) {
        struct rig r;
        open_store(&r, 5, 3);
        struct state *state = make_state(i == 0 ? 0 : 3, value_bytes[i]);
        uint8_t long_key[STATE_KEY_BYTES_MAX] = {0};
        if (i > 0) {
            state_set(state, (struct bytes){0}, (struct bytes){0});
            state_set(state, bytes_of(long_key, sizeof long_key), bytes_of("v", 1));
        }
        assert_int_equal(rig_save(&r, state, (struct store_pos){.index = 3, .term = 2}), ERR_OK);
        struct state *loaded = rig_load(&r, false);
        assert_non_null(loaded);
        assert_true(state_hash_equal(state_hash(loaded), state_hash(state)));
        state_free(loaded);
        rig_drop(&r);
        rig_must_open(&r);
        assert_true(state_hash_equal(state_hash(r.restored), state_hash(state)));
        rig_close(&r);
        state_free(state);
    }
}

static void previous_snapshot_is_deleted_unless_pinned(void **unused)
{
    (void)unused;
    struct rig r;
    open_store(&r, 6, 30);
    struct state *state = make_state(10, 10);
    assert_int_equal(rig_save(&r, state, (struct store_pos){.index = 10, .term = 2}), ERR_OK);
    assert_int_equal(rig_save(&r, state, (struct store_pos){.index = 20, .term = 2}), ERR_OK);
    assert_false(rig_has_file(&r, "snapshot/000000000000000a-0000000000000002.snap"));
    const struct store_snapshot *held = store_pin(r.store);
    assert_ptr_equal(held, store_pin(r.store));
    assert_int_equal(rig_save(&r, state, (struct store_pos){.index = 30, .term = 2}), ERR_OK);
    assert_true(pos_is(store_snapshot(r.store)->last, 30, 2));
    assert_true(rig_has_file(&r, "snapshot/0000000000000014-0000000000000002.snap"));
    store_unpin(r.store, held);
    rig_run(&r);
    assert_true(rig_has_file(&r, "snapshot/0000000000000014-0000000000000002.snap"));
    store_unpin(r.store, held);
    rig_run(&r);
    assert_false(rig_has_file(&r, "snapshot/0000000000000014-0000000000000002.snap"));
    assert_int_equal(rig_save(&r, state, (struct store_pos){.index = 30, .term = 2}), ERR_EXISTS);
    assert_true(rig_has_file(&r, "snapshot/000000000000001e-0000000000000002.snap"));
    assert_true(store_idle(r.store));
    rig_close(&r);
    state_free(state);
}

/* ---- Transfer between nodes ------------------------------------------------------------------ */

static void chunk_done(struct store_read_chunk *chunk)
{
    bool *done = chunk->ctx;
    *done = true;
}

/* Reads the current snapshot in chunks while a newer snapshot replaces it. */
static struct slice read_pinned_snapshot(struct rig *r, struct state *state, size_t chunk_bytes)
{
    const struct store_snapshot *held = store_pin(r->store);
    struct buffer all = {0};
    bool end = false;
    while (!end) {
        bool done = false;
        struct store_read_chunk chunk = {.held = held,
                                         .offset_bytes = all.size,
                                         .bytes_max = chunk_bytes,
                                         .done = chunk_done,
                                         .ctx = &done};
        store_read_chunk(r->store, &chunk);
        rig_run(r);
        assert_true(done);
        assert_int_equal(chunk.err, ERR_OK);
        buffer_add_bytes(&all, slice_bytes(chunk.bytes));
        end = chunk.end;
        slice_close(&chunk.bytes);
        if (pos_is(store_snapshot(r->store)->last, 10, 2)) {
            state_fill(state, 0, 1, 1);
            assert_int_equal(rig_save(r, state, (struct store_pos){.index = 11, .term = 2}),
                             ERR_OK);
        }
    }
    assert_int_equal(all.size, held->bytes);
    store_unpin(r->store, held);
    rig_run(r);
    struct slice file = slice_copy(buffer_bytes(&all));
    buffer_close(&all);
    return file;
}

static const struct store_pos at_10 = {.index = 10, .term = 2};

static void transferred_snapshot_is_loaded_and_installed(void **unused)
{
    (void)unused;
    struct rig leader, follower;
    open_store(&leader, 7, 20);
    open_store(&follower, 8, 4);
    rig_write(&follower, 6, 5, 2, 2, 6000); /* into another segment */
    rig_run(&follower);
    struct state *state = make_state(4000, 200);
    struct state_hash hash = state_hash(state);
    assert_int_equal(rig_save(&leader, state, at_10), ERR_OK);
    struct slice file = read_pinned_snapshot(&leader, state, 100000);
    assert_int_equal(rig_receive(&follower, at_10, slice_bytes(file), 30000), ERR_OK);
    const struct store_snapshot *incoming = store_incoming(follower.store);
    assert_true(pos_is(incoming->last, 10, 2));
    assert_int_equal(incoming->pairs, 4000);
    assert_true(bytes_equal(incoming->meta, bytes_of("about 10", 8)));
    assert_int_equal(store_snapshot(follower.store)->last.index, 0);
    struct state *loaded = rig_load(&follower, true);
    assert_true(state_hash_equal(state_hash(loaded), hash));
    state_free(loaded);
    assert_int_equal(rig_install(&follower), ERR_OK);
    assert_null(store_incoming(follower.store));
    assert_true(pos_is(store_snapshot(follower.store)->last, 10, 2));
    struct store_status status;
    store_status(follower.store, &status);
    assert_int_equal(status.log_bytes, 0);
    rig_write(&follower, 100, 11, 3, 2, 100);
    rig_run(&follower);
    assert_int_equal(follower.durable_seq, 100);
    rig_crash(&follower, true);
    rig_must_open(&follower);
    assert_true(pos_is(follower.recovered.base, 10, 2));
    assert_true(pos_is(follower.recovered.last, 13, 2));
    assert_int_equal(follower.recovered.term, 2);
    assert_int_equal(follower.recovered.vote, 1);
    assert_true(state_hash_equal(state_hash(follower.restored), hash));
    rig_check_bodies(&follower);
    slice_close(&file);
    rig_close(&leader);
    rig_close(&follower);
    state_free(state);
}

static void install_discards_longer_conflicting_log(void **unused)
{
    (void)unused;
    struct state *state = make_state(10, 10);
    struct slice file = make_snapshot_file(9, state);
    struct rig r;
    rig_init(&r, 10, false);
    rig_with_snapshots(&r);
    rig_must_open(&r);
    rig_vote(&r, 1, 1, 1);
    rig_write(&r, 2, 1, 60, 1, 400); /* several segments */
    rig_vote(&r, 3, 5, 1);
    assert_int_equal(rig_receive(&r, at_10, slice_bytes(file), 1 << 20), ERR_OK);
    struct store_install install = {.done = install_done, .ctx = &(unsigned){0}};
    store_install(r.store, &install);
    rig_write(&r, 4, 11, 20, 5, 400); /* Queued after the install. */
    rig_run(&r);
    assert_int_equal(install.err, ERR_OK);
    assert_int_equal(r.durable_seq, 4);
    struct store_status status;
    store_status(r.store, &status);
    assert_true(status.segments <= 2);
    rig_crash(&r, true);
    rig_must_open(&r);
    assert_true(pos_is(r.recovered.base, 10, 2));
    assert_true(pos_is(r.recovered.last, 30, 5));
    assert_int_equal(r.recovered.term, 5);
    rig_check_bodies(&r);
    rig_close(&r);
    slice_close(&file);
    state_free(state);
}

static void invalid_transfers_are_rejected(void **unused)
{
    (void)unused;
    struct state *state = make_state(100, 100);
    struct slice file = make_snapshot_file(11, state);
    struct rig r;
    open_store(&r, 12, 1);
    unsigned done = 0;
    struct slice head = slice_of(file.owner, 0, 100), tail = slice_of(file.owner, 100, 100);
    struct store_receive chunk = {
        .last = at_10, .offset_bytes = 100, .bytes = tail, .done = count_done, .ctx = &done};
    store_receive(r.store, &chunk);
    rig_run(&r);
    assert_int_equal(chunk.err, ERR_INVALID); /* The preceding chunks are missing. */
    chunk = (struct store_receive){.last = at_10, .bytes = head, .done = count_done, .ctx = &done};
    store_receive(r.store, &chunk);
    rig_run(&r);
    assert_int_equal(chunk.err, ERR_OK);
    chunk = (struct store_receive){.last = {.index = 11, .term = 2},
                                   .offset_bytes = 100,
                                   .bytes = tail,
                                   .done = count_done,
                                   .ctx = &done};
    store_receive(r.store, &chunk);
    rig_run(&r);
    assert_int_equal(chunk.err, ERR_INVALID); /* The chunk belongs to another snapshot. */
    assert_int_equal(done, 3);
    /* Complete file that does not match the announced position. */
    const struct store_pos other = {.index = 10, .term = 1};
    assert_int_equal(rig_receive(&r, other, slice_bytes(file), 1 << 20), ERR_CORRUPT);
    assert_null(store_incoming(r.store));
    /* Truncated file. */
    assert_int_equal(rig_receive(&r, at_10, bytes_of(file.data, file.size - 1), 1 << 20),
                     ERR_CORRUPT);
    /* File with a trailing byte. */
    struct buffer longer = {0};
    buffer_add_bytes(&longer, slice_bytes(file));
    buffer_add_u8(&longer, 0);
    assert_int_equal(rig_receive(&r, at_10, buffer_bytes(&longer), 1 << 20), ERR_CORRUPT);
    buffer_close(&longer);
    assert_false(rig_has_file(&r, "snapshot/incoming"));
    /* A valid transfer still succeeds afterward. */
    assert_int_equal(rig_receive(&r, at_10, slice_bytes(file), 1000), ERR_OK);
    /* A snapshot that awaits installation cannot be overwritten until it is dropped. */
    assert_int_equal(rig_receive(&r, at_10, slice_bytes(file), 1000), ERR_BUSY);
    store_drop_incoming(r.store);
    assert_int_equal(rig_receive(&r, at_10, slice_bytes(file), 1000), ERR_OK);
    slice_close(&head);
    slice_close(&tail);
    slice_close(&file);
    rig_close(&r);
    state_free(state);
}

static void snapshot_from_another_cluster_is_rejected(void **unused)
{
    (void)unused;
    struct state *state = make_state(100, 100);
    struct slice file = make_snapshot_file(13, state);
    struct rig r;
    rig_init(&r, 14, false);
    rig_with_snapshots(&r);
    r.options.cluster_id = 0xc2;
    rig_must_open(&r);
    assert_int_equal(rig_receive(&r, at_10, slice_bytes(file), 1 << 20), ERR_WRONG_CLUSTER);
    assert_non_null(strstr(r.errmsg.text, "00000000000000c1"));
    slice_close(&file);
    rig_close(&r);
    state_free(state);
}

/* ---- Corruption ------------------------------------------------------------------------------ */

static void every_flipped_byte_is_detected(void **unused)
{
    (void)unused;
    struct state *state = make_state(60, 20);
    struct slice file = make_snapshot_file(15, state);
    struct rig r;
    open_store(&r, 16, 1);
    uint8_t *copy = alloc_bytes(file.size);
    for (size_t i = 0; i < file.size; i++) {
        memcpy(copy, file.data, file.size);
        copy[i] ^= (uint8_t)(1 << i % 8);
        enum err err = rig_receive(&r, at_10, bytes_of(copy, file.size), file.size);
        assert_int_equal(err, ERR_CORRUPT);
        assert_true(r.errmsg.text[0] != 0);
    }
    free(copy);
    assert_int_equal(rig_receive(&r, at_10, slice_bytes(file), file.size), ERR_OK);
    slice_close(&file);
    rig_close(&r);
    state_free(state);
}

/* Block checksums cannot detect a writer that recorded the wrong state hash. */
static void backup_with_wrong_hash_is_rejected(void **unused)
{
    (void)unused;
    for (int wrong = 0; wrong < 2; wrong++) {
        struct rig r;
        struct errmsg errmsg = {""};
        struct snapshot_reader reader;
        struct snapshot_writer writer;
        const struct store_pos last = {.index = 7, .term = 2};
        bool whole = false;
        open_store(&r, 1, 10);
        struct state *state = make_state(50, 100);
        struct state_snapshot *root = state_snapshot_take(state);
        snapshot_writer_init(&writer, r.fs, 99, last, (struct bytes){0}, root);
        writer.encoder.header.hash.lo += (uint64_t)wrong;
        while (!whole) {
            assert_int_equal(snapshot_writer_step(&writer, &whole, &errmsg), ERR_OK);
        }
        assert_int_equal(snapshot_writer_publish(&writer, &errmsg), ERR_OK);
        snapshot_writer_close(&writer);
        state_snapshot_release(state, root);
        state_free(state);

        char name[SNAPSHOT_NAME_BYTES];
        snapshot_name(last, name);
        assert_int_equal(snapshot_reader_open(&reader, r.fs, name, SNAPSHOT_ANY_CLUSTER, &errmsg),
                         ERR_OK);
        assert_int_equal(snapshot_reader_check(&reader, NULL, NULL, &errmsg),
                         wrong ? ERR_CORRUPT : ERR_OK);
        snapshot_reader_close(&reader);
        rig_close(&r);
    }
}

static void corrupt_snapshot_is_fatal_if_log_is_compacted(void **unused)
{
    (void)unused;
    struct rig r;
    open_store(&r, 17, 20);
    struct state *state = make_state(60, 20);
    assert_int_equal(rig_save(&r, state, at_10), ERR_OK);
    store_compact(r.store, (struct store_pos){.index = 1, .term = 2});
    rig_run(&r);
    rig_drop(&r);
    assert_true(sim_fs_flip(r.sim, "snapshot/000000000000000a-0000000000000002.snap", 500, 0x10));
    assert_int_equal(rig_open(&r), ERR_CORRUPT);
    assert_non_null(strstr(r.errmsg.text, "snapshot/000000000000000a-0000000000000002.snap"));
    assert_non_null(strstr(r.errmsg.text, "replace"));
    assert_true(sim_fs_flip(r.sim, "snapshot/000000000000000a-0000000000000002.snap", 500, 0x10));
    rig_must_open(&r);
    rig_close(&r);
    state_free(state);
}

static void corrupt_snapshot_is_set_aside_if_log_is_complete(void **unused)
{
    (void)unused;
    struct rig r;
    open_store(&r, 18, 20);
    struct state *state = make_state(60, 20);
    assert_int_equal(rig_save(&r, state, at_10), ERR_OK);
    rig_drop(&r);
    assert_true(sim_fs_flip(r.sim, "snapshot/000000000000000a-0000000000000002.snap", 500, 0x10));
    rig_must_open(&r);
    assert_null(r.restored);
    assert_int_equal(r.entries_count, 20);
    assert_true(rig_has_file(&r, "snapshot/000000000000000a-0000000000000002.corrupt"));
    assert_int_equal(rig_save(&r, state, at_10), ERR_OK);
    rig_drop(&r);
    rig_must_open(&r);
    assert_non_null(r.restored);
    rig_close(&r);
    state_free(state);
}

static void missing_snapshot_is_rejected(void **unused)
{
    (void)unused;
    struct rig r;
    open_store(&r, 19, 20);
    struct state *state = make_state(60, 20);
    assert_int_equal(rig_save(&r, state, at_10), ERR_OK);
    store_compact(r.store, at_10);
    rig_run(&r);
    rig_drop(&r);
    const struct fs_port *fs = r.fs;
    assert_int_equal(fs->v->remove(fs->ctx, "snapshot/000000000000000a-0000000000000002.snap"),
                     ERR_OK);
    assert_int_equal(rig_open(&r), ERR_CORRUPT);
    assert_non_null(strstr(r.errmsg.text, "begins after entry 10"));
    rig_close(&r);
    state_free(state);
}

static void snapshot_without_identity_is_rejected(void **unused)
{
    (void)unused;
    struct rig r;
    open_store(&r, 20, 20);
    struct state *state = make_state(60, 20);
    assert_int_equal(rig_save(&r, state, at_10), ERR_OK);
    rig_drop(&r);
    assert_int_equal(r.fs->v->remove(r.fs->ctx, "identity"), ERR_OK);
    assert_int_equal(r.fs->v->remove(r.fs->ctx, "identity.copy"), ERR_OK);
    assert_int_equal(r.fs->v->remove(r.fs->ctx, "wal/0000000000000001.log"), ERR_OK);
    assert_int_equal(rig_open(&r), ERR_CORRUPT);
    assert_non_null(strstr(r.errmsg.text, "identity"));
    rig_close(&r);
    state_free(state);
}

static void restore_callback_error_aborts_open(void **unused)
{
    (void)unused;
    struct rig r;
    open_store(&r, 21, 20);
    struct state *state = make_state(60, 20);
    assert_int_equal(rig_save(&r, state, at_10), ERR_OK);
    rig_drop(&r);
    r.pair_err = ERR_TOO_LARGE;
    assert_int_equal(rig_open(&r), ERR_TOO_LARGE);
    assert_true(r.errmsg.text[0] != 0);
    rig_free_restored(&r);
    r.pair_err = ERR_OK;
    rig_must_open(&r);
    rig_close(&r);
    state_free(state);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(saved_state_is_recovered),
        cmocka_unit_test(retained_entries_before_snapshot_are_recovered),
        cmocka_unit_test(equal_states_produce_identical_files),
        cmocka_unit_test(states_of_any_shape_round_trip),
        cmocka_unit_test(previous_snapshot_is_deleted_unless_pinned),
        cmocka_unit_test(transferred_snapshot_is_loaded_and_installed),
        cmocka_unit_test(install_discards_longer_conflicting_log),
        cmocka_unit_test(invalid_transfers_are_rejected),
        cmocka_unit_test(snapshot_from_another_cluster_is_rejected),
        cmocka_unit_test(every_flipped_byte_is_detected),
        cmocka_unit_test(backup_with_wrong_hash_is_rejected),
        cmocka_unit_test(corrupt_snapshot_is_fatal_if_log_is_compacted),
        cmocka_unit_test(corrupt_snapshot_is_set_aside_if_log_is_complete),
        cmocka_unit_test(missing_snapshot_is_rejected),
        cmocka_unit_test(snapshot_without_identity_is_rejected),
        cmocka_unit_test(restore_callback_error_aborts_open),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
