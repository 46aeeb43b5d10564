/* Tests the store's contract on both the simulated and the real file system. */
#include "rig.h"

static int set_up_sim(void **state)
{
    struct rig *r = NEW(struct rig);
    rig_init(r, 1, false);
    *state = r;
    return 0;
}

static int set_up_posix(void **state)
{
    struct rig *r = NEW(struct rig);
    rig_init(r, 1, true);
    *state = r;
    return 0;
}

static int tear_down(void **state)
{
    rig_close(*state);
    free(*state);
    return 0;
}

static void reopen(struct rig *r)
{
    rig_run(r);
    rig_drop(r);
    rig_must_open(r);
}

static void directory_is_fresh_only_on_first_open(void **state)
{
    struct rig *r = *state;
    rig_must_open(r);
    assert_true(r->recovered.fresh);
    assert_int_equal(r->recovered.last.index, 0);
    uint8_t uuid[STORE_UUID_BYTES];
    memcpy(uuid, store_identity(r->store)->uuid, sizeof uuid);
    reopen(r);
    assert_false(r->recovered.fresh);
    assert_memory_equal(uuid, store_identity(r->store)->uuid, sizeof uuid);
}

static void writes_survive_restart(void **state)
{
    struct rig *r = *state;
    rig_must_open(r);
    rig_vote(r, 1, 3, 2);
    rig_write(r, 2, 1, 10, 3, 100);
    rig_write(r, 3, 11, 5, 3, 9000); /* Exceeds the copy threshold and the page size. */
    rig_run(r);
    assert_int_equal(r->durable_seq, 3);
    assert_int_equal(r->durable_last.index, 15);
    assert_int_equal(r->durable_last.term, 3);
    reopen(r);
    assert_int_equal(r->recovered.term, 3);
    assert_int_equal(r->recovered.vote, 2);
    assert_int_equal(r->recovered.last.index, 15);
    assert_int_equal(r->recovered.last.term, 3);
    rig_check_bodies(r);
    rig_write(r, 1, 16, 1, 4, 0);
    reopen(r);
    assert_int_equal(r->recovered.last.index, 16);
    assert_int_equal(r->recovered.last.term, 4);
    rig_check_bodies(r);
}

static void writes_during_sync_are_batched(void **state)
{
    struct rig *r = *state;
    rig_must_open(r);
    store_poll(r->store); /* Maintenance must not come between the batches. */
    rig_run(r);
    rig_write(r, 1, 1, 1, 1, 50);
    for (uint64_t i = 2; i <= 20; i++) {
        rig_write(r, i, i, 1, 1, 50);
    }
    assert_int_equal(r->reports, 0); /* store_write() never calls back synchronously. */
    assert_true(rig_step(r));
    assert_int_equal(r->durable_seq, 1);
    assert_true(rig_step(r));
    assert_int_equal(r->durable_seq, 20);
    assert_int_equal(r->reports, 2);
    struct store_status status;
    store_status(r->store, &status);
    assert_int_equal(status.batches, 2);
    assert_int_equal(status.writes, 20);
    assert_int_equal(status.queued_writes, 0);
    assert_true(store_idle(r->store));
}

static void gathered_writes_are_flushed_when_gathering_ends(void **state)
{
    struct rig *r = *state;
    rig_must_open(r);
    rig_run(r);
    store_cork(r->store, true);
    rig_write(r, 1, 1, 1, 1, 50);
    rig_write(r, 2, 2, 1, 1, 50);
    assert_false(rig_step(r));
    store_cork(r->store, false);
    assert_true(rig_step(r));
    assert_int_equal(r->durable_seq, 2);
    assert_int_equal(r->reports, 1);
}

static void report_without_entries_has_no_position(void **state)
{
    struct rig *r = *state;
    rig_must_open(r);
    rig_write(r, 1, 1, 3, 1, 50);
    rig_vote(r, 2, 2, 1);
    rig_run(r);
    assert_int_equal(r->durable_seq, 2);
    assert_int_equal(r->durable_last.index, 0);
}

static void truncation_survives_restart(void **state)
{
    struct rig *r = *state;
    rig_must_open(r);
    rig_write(r, 1, 1, 20, 1, 1000); /* more than one segment */
    rig_write(r, 2, 21, 10, 1, 1000);
    rig_run(r);
    struct store_entry e = {.term = 2, .body = rig_body(8, 2, 100)};
    store_write(r->store, &(struct store_write){.write_seq = 3,
                                                .hard_state = true,
                                                .term = 2,
                                                .truncate_from = 8,
                                                .lo = 8,
                                                .count = 1,
                                                .entries = &e});
    slice_close(&e.body);
    reopen(r);
    assert_int_equal(r->recovered.last.index, 8);
    assert_int_equal(r->recovered.last.term, 2);
    assert_int_equal(r->entries[6].term, 1);
    assert_int_equal(r->entries[7].term, 2);
    rig_check_bodies(r);
    store_write(r->store, &(struct store_write){.write_seq = 1, .truncate_from = 5});
    reopen(r);
    assert_int_equal(r->recovered.last.index, 4);
    assert_int_equal(r->recovered.last.term, 1);
}

static void log_spans_many_segments(void **state)
{
    struct rig *r = *state;
    rig_must_open(r);
    for (uint64_t i = 0; i < 100; i++) {
        rig_write(r, i + 1, 1 + 5 * i, 5, 1 + i / 10, 300);
        rig_run(r);
    }
    struct store_status status;
    store_status(r->store, &status);
    assert_true(status.segments > 8);
    assert_int_equal(status.spares, 1);
    reopen(r);
    assert_int_equal(r->recovered.last.index, 500);
    rig_check_bodies(r);
}

/* Compares the log size with that of a reopened store, which appends a marker record if there is
 * space. */
static void check_log_bytes(struct rig *r)
{
    enum { MARK_BYTES = 48 };
    struct store_status reported, found;
    rig_run(r);
    store_status(r->store, &reported);
    reopen(r);
    store_status(r->store, &found);
    assert_in_range(found.log_bytes, reported.log_bytes, reported.log_bytes + MARK_BYTES);
}

static void log_size_is_consistent_across_restarts(void **state)
{
    struct rig *r = *state;
    rig_must_open(r);
    for (uint64_t i = 0; i < 40; i++) {
        rig_write(r, i + 1, 1 + 5 * i, 5, 1, 300);
        rig_run(r);
    }
    store_compact(r->store, (struct store_pos){.index = 20, .term = 1});
    check_log_bytes(r);
    rig_write(r, 1, 201, 60, 1, 300);
    rig_run(r);
    store_compact(r->store, (struct store_pos){.index = 60, .term = 1});
    check_log_bytes(r);
    rig_write(r, 1, 261, 1, 1, 300);
    rig_run(r);
    store_write(r->store, &(struct store_write){.write_seq = 2, .truncate_from = 100});
    check_log_bytes(r);
    rig_write(r, 1, 100, 1, 1, 300);
    check_log_bytes(r);
}

static void oversized_entry_gets_its_own_segment(void **state)
{
    struct rig *r = *state;
    rig_must_open(r);
    rig_write(r, 1, 1, 1, 1, 100000);
    rig_write(r, 2, 2, 30, 1, 2000);
    rig_run(r);
    assert_int_equal(r->durable_seq, 2);
    rig_write(r, 3, 32, 1, 1, 10);
    reopen(r);
    assert_int_equal(r->recovered.last.index, 32);
    rig_check_bodies(r);
}

/* ---- Reading --------------------------------------------------------------------------------- */

static void count_done(struct store_read *read)
{
    ++*(int *)read->ctx;
}

static struct store_read read_now(struct rig *r, uint64_t lo, uint64_t hi, size_t bytes_max)
{
    int done = 0;
    struct store_read read = {
        .lo = lo, .hi = hi, .bytes_max = bytes_max, .done = count_done, .ctx = &done};
    store_read(r->store, &read);
    assert_int_equal(done, 0);
    rig_run(r);
    assert_int_equal(done, 1);
    for (uint32_t i = 0; i < read.count; i++) {
        assert_true(rig_body_is(read.entries[i].body, lo + i, read.entries[i].term));
    }
    return read;
}

static void entries_are_read_in_chunks(void **state)
{
    struct rig *r = *state;
    rig_must_open(r);
    for (uint64_t i = 0; i < 20; i++) {
        rig_write(r, i + 1, 1 + 10 * i, 10, 1 + i, 200);
    }
    rig_run(r);
    uint64_t next = 1;
    while (next <= 200) {
        struct store_read read = read_now(r, next, 201, 3000);
        assert_int_equal(read.err, ERR_OK);
        assert_in_range(read.count, 1, 14);
        assert_int_equal(read.entries[0].term, 1 + (next - 1) / 10);
        next += read.count;
        store_read_close(&read);
    }
    struct store_read read = read_now(r, 7, 9, 1 << 20);
    assert_int_equal(read.count, 2);
    store_read_close(&read);
    read = read_now(r, 7, 20, 1); /* A read returns at least one entry. */
    assert_int_equal(read.count, 1);
    store_read_close(&read);
    read = read_now(r, 201, 300, 1000);
    assert_int_equal(read.err, ERR_OK);
    assert_int_equal(read.count, 0);
    store_read_close(&read);
}

static void read_sees_log_at_execution_time(void **state)
{
    struct rig *r = *state;
    int done = 0;
    struct store_read before = {
        .lo = 1, .hi = 9, .bytes_max = 9999, .done = count_done, .ctx = &done};
    struct store_read after = before;
    rig_must_open(r);
    rig_write(r, 1, 1, 8, 1, 100);
    rig_run(r);
    store_read(r->store, &before);
    store_write(r->store, &(struct store_write){
                              .write_seq = 2, .hard_state = true, .term = 2, .truncate_from = 4});
    store_read(r->store, &after);
    rig_run(r);
    assert_int_equal(done, 2);
    assert_int_equal(before.count, 8);
    assert_int_equal(after.count, 3);
    store_read_close(&before);
    store_read_close(&after);
}

/* ---- Compaction ------------------------------------------------------------------------------ */

static void recycled_segments_expose_no_stale_records(void **state)
{
    struct rig *r = *state;
    rig_must_open(r);
    uint64_t index = 1;
    for (uint64_t round = 1; round <= 30; round++) {
        for (int i = 0; i < 10; i++, index += 4) {
            rig_write(r, index, index, 4, round, 200);
        }
        rig_run(r);
        store_compact(r->store, (struct store_pos){.index = index - 5, .term = round});
        rig_run(r);
        struct store_status status;
        store_status(r->store, &status);
        assert_in_range(status.segments, 1, 3);
        assert_in_range(status.spares, 1, 2);
        if (round % 7 == 0) {
            reopen(r);
            assert_int_equal(r->recovered.base.index, index - 5);
            assert_int_equal(r->recovered.base.term, round);
            assert_int_equal(r->recovered.last.index, index - 1);
            assert_int_equal(r->entries_count, 4);
            rig_check_bodies(r);
        }
    }
    struct store_read read = read_now(r, 1, 5, 1000);
    assert_int_equal(read.err, ERR_NOT_FOUND);
    store_read_close(&read);
}

static void full_compaction_and_truncation_to_base_are_recoverable(void **state)
{
    struct rig *r = *state;
    rig_must_open(r);
    rig_write(r, 1, 1, 40, 1, 500);
    rig_run(r);
    store_write(r->store, &(struct store_write){
                              .write_seq = 2, .hard_state = true, .term = 2, .truncate_from = 5});
    rig_run(r);
    store_compact(r->store, (struct store_pos){.index = 4, .term = 1});
    rig_run(r);
    reopen(r);
    assert_int_equal(r->recovered.base.index, 4);
    assert_int_equal(r->recovered.last.index, 4);
    assert_int_equal(r->recovered.last.term, 1);
    for (uint64_t i = 0; i < 40; i++) {
        rig_write(r, i + 1, 5 + i, 1, 2, 600);
    }
    rig_run(r);
    reopen(r);
    assert_int_equal(r->recovered.last.index, 44);
    rig_check_bodies(r);
}

/* ---- Identity -------------------------------------------------------------------------------- */

static void directory_of_another_cluster_or_node_is_rejected(void **state)
{
    struct rig *r = *state;
    rig_must_open(r);
    rig_drop(r);
    const char *cluster = r->options.cluster_name;
    r->options.cluster_name = "test";
    assert_int_equal(rig_open(r), ERR_WRONG_CLUSTER);
    assert_non_null(strstr(r->errmsg.text, "\"prod\""));
    assert_non_null(strstr(r->errmsg.text, "\"test\""));
    r->options.cluster_name = cluster;
    r->options.node_name = "n2";
    assert_int_equal(rig_open(r), ERR_WRONG_NODE);
    assert_non_null(strstr(r->errmsg.text, "\"n1\""));
    assert_non_null(strstr(r->errmsg.text, "\"n2\""));
    r->options.node_name = NULL; /* Accept any node name. */
    rig_must_open(r);
}

static void directory_keeps_original_ids(void **state)
{
    struct rig *r = *state;
    r->options.node_id = 7;
    r->options.cluster_id = 0;
    rig_must_open(r);
    r->options.node_id = 8;
    r->options.cluster_id = 9;
    reopen(r);
    assert_int_equal(store_identity(r->store)->node_id, 7);
    assert_int_equal(store_identity(r->store)->cluster_id, 0);
    struct store_identity joined = {.cluster_id = 0xc1, .cluster_name = "prod"};
    struct bytes bootstrap = bytes_of_string("n1 and others");
    buffer_add_bytes(&joined.bootstrap, bootstrap);
    assert_int_equal(store_join(r->store, &joined, &r->errmsg), ERR_OK);
    buffer_close(&joined.bootstrap);
    reopen(r);
    assert_int_equal(store_identity(r->store)->node_id, 7);
    assert_int_equal(store_identity(r->store)->cluster_id, 0xc1);
    assert_true(bytes_equal(buffer_bytes(&store_identity(r->store)->bootstrap), bootstrap));
}

static void directory_in_use_is_rejected(void **state)
{
    struct rig *r = *state;
    rig_must_open(r);
    struct store *second = NULL;
    struct store_recovered recovered;
    struct errmsg errmsg;
    assert_int_equal(store_open(&r->options, &second, &recovered, &errmsg), ERR_LOCKED);
    assert_non_null(strstr(errmsg.text, r->fs->v->path(r->fs->ctx)));
    assert_null(second);
    rig_drop(r);
    rig_must_open(r);
}

#define BOTH(test)                                           \
    {"sim: " #test, test, set_up_sim, tear_down, NULL},      \
    {                                                        \
        "posix: " #test, test, set_up_posix, tear_down, NULL \
    }

int main(void)
{
    const struct CMUnitTest tests[] = {
        BOTH(directory_is_fresh_only_on_first_open),
        BOTH(writes_survive_restart),
        BOTH(writes_during_sync_are_batched),
        BOTH(gathered_writes_are_flushed_when_gathering_ends),
        BOTH(report_without_entries_has_no_position),
        BOTH(truncation_survives_restart),
        BOTH(log_spans_many_segments),
        BOTH(log_size_is_consistent_across_restarts),
        BOTH(oversized_entry_gets_its_own_segment),
        BOTH(entries_are_read_in_chunks),
        BOTH(read_sees_log_at_execution_time),
        BOTH(recycled_segments_expose_no_stale_records),
        BOTH(full_compaction_and_truncation_to_base_are_recoverable),
        BOTH(directory_of_another_cluster_or_node_is_rejected),
        BOTH(directory_in_use_is_rejected),
        BOTH(directory_keeps_original_ids),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
