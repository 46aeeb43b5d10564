/* What is found on the disk: torn ends are cut, damage is refused, and the two are told apart. */
#include "rig.h"
#include "store/segment.h"

#define FIRST  "wal/0000000000000001.log"
#define SECOND "wal/0000000000000002.log"
#define THIRD  "wal/0000000000000003.log"

static uint64_t end_of_first;

/* The bytes of a segment, to be put into another disk. */
static struct buffer read_file(struct rig *r, const char *name)
{
    struct fs_file *file;
    struct buffer out = {0};
    uint64_t size;
    assert_int_equal(r->fs->v->open(r->fs->ctx, name, FS_READ, &file), ERR_OK);
    assert_int_equal(r->fs->v->size(file, &size), ERR_OK);
    buffer_reserve(&out, (size_t)size);
    assert_int_equal(r->fs->v->read(file, 0, out.data, (size_t)size, &out.size), ERR_OK);
    r->fs->v->close(file);
    return out;
}

static void write_file(struct rig *r, const char *name, struct bytes content)
{
    struct fs_file *file;
    assert_int_equal(r->fs->v->open(r->fs->ctx, name, FS_WRITE | FS_CREATE, &file), ERR_OK);
    assert_int_equal(r->fs->v->truncate(file, 0), ERR_OK);
    assert_int_equal(r->fs->v->write(file, 0, &content, 1), ERR_OK);
    assert_int_equal(r->fs->v->sync(file), ERR_OK);
    r->fs->v->close(file);
}

static void patch(struct rig *r, const char *name, uint64_t at, struct bytes content)
{
    struct fs_file *file;
    assert_int_equal(r->fs->v->open(r->fs->ctx, name, FS_WRITE, &file), ERR_OK);
    assert_int_equal(r->fs->v->write(file, at, &content, 1), ERR_OK);
    r->fs->v->close(file);
}

/* Where the records of a segment end: with zeroes from there on. */
static uint64_t used(struct rig *r, const char *name)
{
    struct buffer content = read_file(r, name);
    while (content.size > 0 && content.data[content.size - 1] == 0) {
        content.size--;
    }
    uint64_t end = (content.size + RECORD_ALIGNMENT - 1) / RECORD_ALIGNMENT * RECORD_ALIGNMENT;
    buffer_close(&content);
    return end;
}

/* Four batches: a vote, 3 entries, 1 entry, and a last one of 4. *last_batch: where that begins. */
static void small_log(struct rig *r, uint64_t *last_batch)
{
    rig_init(r, 9, false);
    rig_must_open(r);
    rig_run(r);
    rig_vote(r, 1, 2, 1);
    rig_run(r);
    rig_write(r, 2, 1, 3, 2, 100);
    rig_run(r);
    rig_write(r, 3, 4, 1, 2, 60);
    rig_run(r);
    *last_batch = used(r, FIRST);
    rig_write(r, 4, 5, 4, 2, 90);
    rig_run(r);
    end_of_first = used(r, FIRST);
    rig_drop(r);
}

static void every_prefix_of_the_last_batch_recovers(void **state)
{
    (void)state;
    struct rig r;
    uint64_t last_batch;
    small_log(&r, &last_batch);
    struct buffer whole = read_file(&r, FIRST);
    uint64_t before = 4;
    for (uint64_t end = last_batch; end <= end_of_first; end++) {
        struct buffer cut = {0};
        buffer_add_bytes(&cut, buffer_bytes(&whole));
        memset(cut.data + end, 0, cut.size - (size_t)end);
        write_file(&r, FIRST, buffer_bytes(&cut));
        buffer_close(&cut);
        rig_must_open(&r);
        assert_in_range(r.recovered.last.index, before, 8); /* never less than with a byte fewer */
        before = r.recovered.last.index;
        rig_check_bodies(&r);
        assert_int_equal(r.recovered.term, 2);
        rig_write(&r, 1, before + 1, 2, 3, 30);
        rig_run(&r);
        rig_drop(&r);
        rig_must_open(&r);
        assert_int_equal(r.recovered.last.index, before + 2);
        rig_check_bodies(&r);
        rig_drop(&r);
    }
    assert_int_equal(before, 8);
    buffer_close(&whole);
    rig_close(&r);
}

/* Any part of the last batch may be what reached the disk. Then the log goes on, shorter than
 * before, and what is left of the torn batch behind it must not come back. */
static void the_rest_of_a_torn_batch_never_comes_back(void **state)
{
    (void)state;
    struct rig r;
    uint64_t last_batch;
    small_log(&r, &last_batch);
    struct buffer whole = read_file(&r, FIRST);
    for (uint64_t hole = last_batch; hole < end_of_first; hole += 8) {
        const uint8_t zeroes[8] = {0};
        write_file(&r, FIRST, buffer_bytes(&whole));
        patch(&r, FIRST, hole, bytes_of(zeroes, sizeof zeroes));
        rig_must_open(&r);
        uint64_t last = r.recovered.last.index;
        assert_in_range(last, 4, 8);
        for (uint64_t i = 1; i <= 5; i++) {
            rig_vote(&r, i, 2 + i, 1);
            rig_run(&r);
            rig_drop(&r);
            rig_must_open(&r);
            assert_int_equal(r.recovered.last.index, last);
            assert_int_equal(r.recovered.term, 2 + i);
        }
        rig_drop(&r);
    }
    buffer_close(&whole);
    rig_close(&r);
}

static void a_flipped_bit_is_noticed_or_in_the_last_batch(void **state)
{
    (void)state;
    struct rig r;
    uint64_t last_batch, rejected = 0;
    small_log(&r, &last_batch);
    struct buffer whole = read_file(&r, FIRST);
    for (uint64_t at = 0; at < end_of_first; at++) {
        write_file(&r, FIRST, buffer_bytes(&whole));
        assert_true(sim_fs_flip(r.sim, FIRST, at, (uint8_t)(1 << at % 8)));
        enum err err = rig_open(&r);
        if (err == ERR_OK) {
            assert_true(r.recovered.last.index == 8 || at >= last_batch);
            assert_in_range(r.recovered.last.index, 4, 8);
            assert_int_equal(r.recovered.term, 2);
            rig_check_bodies(&r);
        } else {
            assert_int_equal(err, ERR_CORRUPT);
            assert_true(at < last_batch);
            assert_non_null(strstr(r.errmsg.text, "sim/n1/" FIRST));
            rejected++;
        }
        rig_drop(&r);
    }
    /* The header's fields and all records but the last batch; padding matters to nobody. */
    assert_true(rejected > last_batch - SEGMENT_HEADER_BYTES + 100 - 40);
    buffer_close(&whole);
    rig_close(&r);
}

/* ---- files ---------------------------------------------------------------------------------- */

static void three_segments(struct rig *r)
{
    rig_init(r, 11, false);
    rig_must_open(r);
    for (uint64_t i = 1; i <= 32; i++) {
        rig_write(r, i, i, 1, 1, 1000);
        rig_run(r);
    }
    struct store_status status;
    store_status(r->store, &status);
    assert_int_equal(status.segments, 3);
    rig_drop(r);
}

static void rejected(struct rig *r, const char *named, const char *said)
{
    uint64_t operations = sim_fs_operations(r->sim);
    assert_int_equal(rig_open(r), ERR_CORRUPT);
    if (strstr(r->errmsg.text, named) == NULL || strstr(r->errmsg.text, said) == NULL) {
        fail_msg("\"%s\" does not name %s and say %s", r->errmsg.text, named, said);
    }
    assert_int_equal(sim_fs_operations(r->sim), operations); /* nothing was changed */
    rig_close(r);
}

static void damage_in_a_segment_before_the_last_is_rejected(void **state)
{
    (void)state;
    struct rig r;
    three_segments(&r);
    uint64_t end = used(&r, FIRST);
    sim_fs_flip(r.sim, FIRST, end - 9, 4);
    rejected(&r, FIRST, "damaged at byte");
}

static void a_missing_segment_is_rejected(void **state)
{
    (void)state;
    struct rig r;
    three_segments(&r);
    r.fs->v->remove(r.fs->ctx, SECOND);
    rejected(&r, SECOND, "missing");
    three_segments(&r);
    r.fs->v->remove(r.fs->ctx, FIRST);
    rejected(&r, "sim/n1/wal", "begins with entry");
}

static void a_copied_segment_is_rejected(void **state)
{
    (void)state;
    struct rig r;
    three_segments(&r);
    struct buffer content = read_file(&r, THIRD);
    write_file(&r, "wal/0000000000000004.log", buffer_bytes(&content));
    buffer_close(&content);
    rejected(&r, "wal/0000000000000004.log", "not the segment that its name says");
}

static void a_segment_of_another_directory_is_rejected(void **state)
{
    (void)state;
    struct rig r, other;
    three_segments(&r);
    three_segments(&other);
    rig_close(&other);
    rig_init(&other, 12, false);
    rig_must_open(&other);
    struct buffer content = read_file(&other, FIRST);
    write_file(&r, FIRST, buffer_bytes(&content));
    buffer_close(&content);
    rig_close(&other);
    rejected(&r, FIRST, "another data directory");
}

static void an_older_version_of_a_segment_is_rejected(void **state)
{
    (void)state;
    struct rig r;
    rig_init(&r, 13, false);
    rig_must_open(&r);
    rig_write(&r, 1, 1, 5, 1, 1000);
    rig_run(&r);
    struct buffer content = read_file(&r, FIRST);
    for (uint64_t i = 2; i <= 30; i++) {
        rig_write(&r, i, i + 4, 1, 1, 1000);
        rig_run(&r);
    }
    rig_drop(&r);
    write_file(&r, FIRST, buffer_bytes(&content));
    buffer_close(&content);
    rejected(&r, FIRST, "damaged at byte");
}

static void files_that_are_not_segments_are_rejected(void **state)
{
    (void)state;
    struct rig r;
    three_segments(&r);
    write_file(&r, "wal/0000000000000004.log", (struct bytes){0});
    rejected(&r, "wal/0000000000000004.log", "cut short");

    uint8_t garbage[20000];
    for (size_t i = 0; i < sizeof garbage; i++) {
        garbage[i] = (uint8_t)(i * 31 + i / 256);
    }
    three_segments(&r);
    write_file(&r, "wal/0000000000000004.log", bytes_of(garbage, sizeof garbage));
    rejected(&r, "wal/0000000000000004.log", "damaged at its beginning");

    three_segments(&r);
    r.fs->v->rename(r.fs->ctx, THIRD, "wal/0000000000000003.log.bak");
    rejected(&r, "0000000000000003.log.bak", "does not belong there");

    three_segments(&r);
    r.fs->v->remove(r.fs->ctx, FIRST);
    r.fs->v->remove(r.fs->ctx, SECOND);
    r.fs->v->remove(r.fs->ctx, THIRD);
    rejected(&r, "sim/n1/wal", "no log");
}

/* A flipped bit in the version alone is damage; another version has a header of its own. */
static void a_log_of_another_version_is_told_from_a_corrupt_one(void **state)
{
    (void)state;
    struct rig r;
    three_segments(&r);
    sim_fs_flip(r.sim, FIRST, 7, 2);
    assert_int_equal(rig_open(&r), ERR_CORRUPT);
    sim_fs_flip(r.sim, FIRST, 30, 1);
    assert_int_equal(rig_open(&r), ERR_VERSION);
    assert_non_null(strstr(r.errmsg.text, "another version of moonkeeper"));
    rig_close(&r);
}

static void a_directory_that_lost_its_identity_is_rejected(void **state)
{
    (void)state;
    struct rig r;
    three_segments(&r);
    r.fs->v->remove(r.fs->ctx, "identity");
    enum err err = rig_open(&r);
    assert_int_equal(err, ERR_CORRUPT);
    assert_non_null(strstr(r.errmsg.text, "sim/n1/identity"));
    rig_close(&r);
}

static void an_edited_identity_is_rejected(void **state)
{
    (void)state;
    struct rig r;
    three_segments(&r);
    struct buffer whole = read_file(&r, "identity");
    for (uint64_t at = 0; at < whole.size; at++) {
        write_file(&r, "identity", buffer_bytes(&whole));
        sim_fs_flip(r.sim, "identity", at, (uint8_t)(1 << at % 8));
        assert_int_equal(rig_open(&r), ERR_CORRUPT);
        assert_non_null(strstr(r.errmsg.text, "identity"));
        rig_drop(&r);
        write_file(&r, "identity", bytes_of(whole.data, (size_t)at));
        assert_int_equal(rig_open(&r), ERR_CORRUPT);
        rig_drop(&r);
    }
    buffer_close(&whole);
    rig_close(&r);
}

/* A client that could guess what a record looks like gains nothing by sending one: it lacks the
 * salt, and a search for later batches does not look at bodies again and again. */
static void bodies_that_look_like_records_are_only_bodies(void **state)
{
    (void)state;
    struct rig r;
    rig_init(&r, 14, false);
    rig_must_open(&r);
    uint8_t fake[8 * RECORD_HEADER_BYTES];
    for (size_t i = 0; i < 8; i++) {
        struct record record = {.kind = RECORD_ENTRY, .batch = 1000 + i, .index = 2, .term = 1};
        record_encode(0, &record, (struct bytes){0}, fake + i * RECORD_HEADER_BYTES);
    }
    struct store_entry e = {.term = 1, .body = slice_copy(bytes_of(fake, sizeof fake))};
    store_write(r.store, &(struct store_write){.write_seq = 1, .lo = 1, .count = 1, .entries = &e});
    slice_close(&e.body);
    rig_run(&r);
    rig_drop(&r);
    uint64_t end = used(&r, FIRST);
    sim_fs_flip(r.sim, FIRST, end - sizeof fake - 1, 1); /* tears the only batch */
    rig_must_open(&r);
    assert_int_equal(r.recovered.last.index, 0);
    rig_close(&r);
}

static void each_segment_has_a_salt_and_no_record_reads_under_another(void **state)
{
    (void)state;
    struct rig r;
    struct segment_header first, second;
    struct record record;
    three_segments(&r);
    struct buffer a = read_file(&r, FIRST), b = read_file(&r, SECOND);
    assert_int_equal(segment_header_decode(a.data, &first), ERR_OK);
    assert_int_equal(segment_header_decode(b.data, &second), ERR_OK);
    assert_int_not_equal(first.salt, second.salt);
    assert_int_equal(first.salt, second.previous_salt);
    assert_true(record_decode(first.salt, a.data + SEGMENT_HEADER_BYTES, &record));
    assert_false(record_decode(second.salt, a.data + SEGMENT_HEADER_BYTES, &record));
    buffer_close(&a);
    buffer_close(&b);
    rig_close(&r);
}

/* Swarm seed 305432, then of another small file. After a failed sync of the file that is to replace
 * the old one, the system may show its bytes and call them clean. The next process must not build on
 * them: written over in place, the size of one and the bytes of the other were left. */
static void an_identity_survives_a_sync_that_failed_before(void **state)
{
    (void)state;
    const struct bytes long_one = bytes_of_string("n1, n2, n3, n4 and n5"),
                       short_one = bytes_of_string("n1");
    struct store_identity first = {.cluster_id = 2}, second = {.cluster_id = 3};
    buffer_add_bytes(&first.bootstrap, long_one);
    buffer_add_bytes(&second.bootstrap, short_one);
    for (uint64_t seed = 1; seed <= 40; seed++) {
        struct rig r;
        rig_init(&r, seed, false);
        r.options.cluster_id = 0;
        rig_must_open(&r);
        rig_run(&r);
        sim_fs_fail(r.sim, SIM_FS_SYNC, 1, ERR_IO);
        assert_int_equal(store_join(r.store, &first, &r.errmsg), ERR_IO);
        rig_crash(&r, false);
        rig_must_open(&r);
        assert_int_equal(store_identity(r.store)->cluster_id, 0);
        assert_int_equal(store_join(r.store, &second, &r.errmsg), ERR_OK);
        rig_crash(&r, true);
        rig_must_open(&r);
        assert_int_equal(store_identity(r.store)->cluster_id, 3);
        assert_true(bytes_equal(buffer_bytes(&store_identity(r.store)->bootstrap), short_one));
        rig_close(&r);
    }
    buffer_close(&first.bootstrap);
    buffer_close(&second.bootstrap);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(every_prefix_of_the_last_batch_recovers),
        cmocka_unit_test(the_rest_of_a_torn_batch_never_comes_back),
        cmocka_unit_test(a_flipped_bit_is_noticed_or_in_the_last_batch),
        cmocka_unit_test(damage_in_a_segment_before_the_last_is_rejected),
        cmocka_unit_test(a_missing_segment_is_rejected),
        cmocka_unit_test(a_copied_segment_is_rejected),
        cmocka_unit_test(a_segment_of_another_directory_is_rejected),
        cmocka_unit_test(an_older_version_of_a_segment_is_rejected),
        cmocka_unit_test(files_that_are_not_segments_are_rejected),
        cmocka_unit_test(a_log_of_another_version_is_told_from_a_corrupt_one),
        cmocka_unit_test(a_directory_that_lost_its_identity_is_rejected),
        cmocka_unit_test(an_edited_identity_is_rejected),
        cmocka_unit_test(an_identity_survives_a_sync_that_failed_before),
        cmocka_unit_test(each_segment_has_a_salt_and_no_record_reads_under_another),
        cmocka_unit_test(bodies_that_look_like_records_are_only_bodies),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
