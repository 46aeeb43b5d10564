/* Tests that recovery truncates a torn tail, rejects corruption and distinguishes the two. */
#include "damage.h"

static uint64_t end_of_first;

/* Reads a segment file, for copying to another disk. */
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

/* Replaces the first segment, as if nothing had been written since. */
static void rewind_log(struct rig *r, struct bytes content)
{
    write_file(r, FIRST, content);
    r->fs->v->remove(r->fs->ctx, "watermark");
}

static void patch(struct rig *r, const char *name, uint64_t at, struct bytes content)
{
    struct fs_file *file;
    assert_int_equal(r->fs->v->open(r->fs->ctx, name, FS_WRITE, &file), ERR_OK);
    assert_int_equal(r->fs->v->write(file, at, &content, 1), ERR_OK);
    r->fs->v->close(file);
}

/* Returns the offset at which a segment's records end and its zero fill begins. */
static uint64_t used_bytes(struct rig *r, const char *name)
{
    struct buffer content = read_file(r, name);
    while (content.size > 0 && content.data[content.size - 1] == 0) {
        content.size--;
    }
    uint64_t end = (content.size + RECORD_ALIGNMENT - 1) / RECORD_ALIGNMENT * RECORD_ALIGNMENT;
    buffer_close(&content);
    return end;
}

/* Writes four batches: a vote, then 3, 1 and 4 entries. Stores the last batch's offset in
 * *last_batch. */
static void write_small_log(struct rig *r, uint64_t *last_batch)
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
    *last_batch = used_bytes(r, FIRST);
    rig_write(r, 4, 5, 4, 2, 90);
    rig_run(r);
    end_of_first = used_bytes(r, FIRST);
    rig_drop(r);
}

static void every_prefix_of_the_last_batch_recovers(void **state)
{
    (void)state;
    struct rig r;
    uint64_t last_batch;
    write_small_log(&r, &last_batch);
    struct buffer whole = read_file(&r, FIRST);
    uint64_t before = 4;
    for (uint64_t end = last_batch; end <= end_of_first; end++) {
        struct buffer cut = {0};
        buffer_add_bytes(&cut, buffer_bytes(&whole));
        memset(cut.data + end, 0, cut.size - (size_t)end);
        rewind_log(&r, buffer_bytes(&cut));
        buffer_close(&cut);
        rig_must_open(&r);
        /* A longer prefix never recovers less. */
        assert_in_range(r.recovered.last.index, before, 8);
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

/* Any part of the last batch may have reached the disk. After a shorter batch overwrites it, the
 * remainder must not reappear as valid records. */
static void torn_batch_remainder_never_reappears(void **state)
{
    (void)state;
    struct rig r;
    uint64_t last_batch;
    write_small_log(&r, &last_batch);
    struct buffer whole = read_file(&r, FIRST);
    for (uint64_t hole = last_batch; hole < end_of_first; hole += 8) {
        const uint8_t zeroes[8] = {0};
        rewind_log(&r, buffer_bytes(&whole));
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

static void bit_flip_is_detected_outside_last_batch(void **state)
{
    (void)state;
    struct rig r;
    uint64_t last_batch, rejected = 0;
    write_small_log(&r, &last_batch);
    struct buffer whole = read_file(&r, FIRST);
    for (uint64_t at = 0; at < end_of_first; at++) {
        rewind_log(&r, buffer_bytes(&whole));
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
    /* Detection covers the header fields and all records before the last batch, but not padding. */
    assert_true(rejected > last_batch - SEGMENT_HEADER_BYTES + 100 - 40);
    buffer_close(&whole);
    rig_close(&r);
}

/* ---- Segment files --------------------------------------------------------------------------- */

static void write_three_segments(struct rig *r)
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

static void assert_open_fails(struct rig *r, const char *file_name, const char *reason)
{
    uint64_t operations = sim_fs_operations(r->sim);
    assert_int_equal(rig_open(r), ERR_CORRUPT);
    if (strstr(r->errmsg.text, file_name) == NULL || strstr(r->errmsg.text, reason) == NULL) {
        fail_msg("\"%s\" does not contain both %s and %s", r->errmsg.text, file_name, reason);
    }
    assert_non_null(strstr(r->errmsg.text, "Keep this directory"));
    assert_int_equal(sim_fs_operations(r->sim), operations); /* The disk was not modified. */
    rig_close(r);
}

static void corruption_in_earlier_segment_is_rejected(void **state)
{
    (void)state;
    struct rig r;
    write_three_segments(&r);
    uint64_t end = used_bytes(&r, FIRST);
    sim_fs_flip(r.sim, FIRST, end - 9, 4);
    assert_open_fails(&r, FIRST, "corrupt at byte");
}

static void missing_segment_is_rejected(void **state)
{
    (void)state;
    struct rig r;
    write_three_segments(&r);
    r.fs->v->remove(r.fs->ctx, SECOND);
    assert_open_fails(&r, SECOND, "missing");
    write_three_segments(&r);
    r.fs->v->remove(r.fs->ctx, FIRST);
    assert_open_fails(&r, "sim/n1/wal", "begins with entry");
}

static void copied_segment_is_rejected(void **state)
{
    (void)state;
    struct rig r;
    write_three_segments(&r);
    struct buffer content = read_file(&r, THIRD);
    write_file(&r, "wal/0000000000000004.log", buffer_bytes(&content));
    buffer_close(&content);
    assert_open_fails(&r, "wal/0000000000000004.log", "do not match its name");
}

static void segment_from_another_directory_is_rejected(void **state)
{
    (void)state;
    struct rig r, other;
    write_three_segments(&r);
    write_three_segments(&other);
    rig_close(&other);
    rig_init(&other, 12, false);
    rig_must_open(&other);
    struct buffer content = read_file(&other, FIRST);
    write_file(&r, FIRST, buffer_bytes(&content));
    buffer_close(&content);
    rig_close(&other);
    assert_open_fails(&r, FIRST, "another data directory");
}

static void outdated_segment_is_rejected(void **state)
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
    assert_open_fails(&r, FIRST, "corrupt at byte");
}

static void files_that_are_not_segments_are_rejected(void **state)
{
    (void)state;
    struct rig r;
    write_three_segments(&r);
    write_file(&r, "wal/0000000000000004.log", (struct bytes){0});
    assert_open_fails(&r, "wal/0000000000000004.log", "is truncated");

    uint8_t garbage[20000];
    for (size_t i = 0; i < sizeof garbage; i++) {
        garbage[i] = (uint8_t)(i * 31 + i / 256);
    }
    write_three_segments(&r);
    write_file(&r, "wal/0000000000000004.log", bytes_of(garbage, sizeof garbage));
    assert_open_fails(&r, "wal/0000000000000004.log", "corrupt header");

    write_three_segments(&r);
    r.fs->v->rename(r.fs->ctx, THIRD, "wal/0000000000000003.log.bak");
    assert_int_equal(rig_open(&r), ERR_INVALID);
    assert_non_null(strstr(r.errmsg.text, "unexpected file sim/n1/" THIRD ".bak"));
    rig_close(&r);

    write_three_segments(&r);
    r.fs->v->remove(r.fs->ctx, FIRST);
    r.fs->v->remove(r.fs->ctx, SECOND);
    r.fs->v->remove(r.fs->ctx, THIRD);
    assert_open_fails(&r, "sim/n1/wal", "contains no segments");
}

/* A flipped bit in the version field is corruption. A different format version has a valid
 * header. */
static void version_mismatch_is_distinguished_from_corruption(void **state)
{
    (void)state;
    struct rig r;
    write_three_segments(&r);
    sim_fs_flip(r.sim, FIRST, 7, 2);
    assert_int_equal(rig_open(&r), ERR_CORRUPT);
    sim_fs_flip(r.sim, FIRST, 30, 1);
    assert_int_equal(rig_open(&r), ERR_VERSION);
    assert_non_null(strstr(r.errmsg.text, "another version of moonkeeper"));
    sim_fs_flip(r.sim, FIRST, 7, 2);
    sim_fs_flip(r.sim, FIRST, 7, 1); /* The version is now 0, as in a zeroed header. */
    assert_int_equal(rig_open(&r), ERR_CORRUPT);
    rig_close(&r);
}

static void missing_identity_is_rejected(void **state)
{
    (void)state;
    struct rig r;
    write_three_segments(&r);
    delete_file(&r, "identity");
    delete_file(&r, "identity.copy");
    enum err err = rig_open(&r);
    assert_int_equal(err, ERR_CORRUPT);
    assert_non_null(strstr(r.errmsg.text, "sim/n1/identity"));
    rig_close(&r);
}

static void edited_identity_is_rejected(void **state)
{
    (void)state;
    struct rig r;
    write_three_segments(&r);
    delete_file(&r, "identity.copy");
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

/* A client cannot forge a record inside an entry body, because it does not know the salt. Such
 * bodies also must not make the search for later batches quadratic. */
static void forged_records_in_bodies_are_ignored(void **state)
{
    (void)state;
    struct rig r;
    rig_init(&r, 14, false);
    rig_must_open(&r);
    uint8_t fake[8 * RECORD_HEADER_BYTES];
    for (size_t i = 0; i < 8; i++) {
        struct segment_record record = {
            .kind = RECORD_ENTRY, .batch = 1000 + i, .index = 2, .term = 1};
        record_encode(0, &record, (struct bytes){0}, fake + i * RECORD_HEADER_BYTES);
    }
    struct store_entry e = {.term = 1, .body = slice_copy(bytes_of(fake, sizeof fake))};
    store_write(r.store, &(struct store_write){.write_seq = 1, .lo = 1, .count = 1, .entries = &e});
    slice_close(&e.body);
    rig_run(&r);
    rig_drop(&r);
    uint64_t end = used_bytes(&r, FIRST);
    sim_fs_flip(r.sim, FIRST, end - sizeof fake - 1, 1); /* tears the only batch */
    rig_must_open(&r);
    assert_int_equal(r.recovered.last.index, 0);
    rig_close(&r);
}

/* The search skips empty blocks of 4 KiB, but no header next to one. */
static void later_batch_is_found_after_empty_blocks(void **state)
{
    (void)state;
    enum { BOUNDARY = 2 * 4096 };
    struct rig r;
    struct segment_header header;
    uint64_t last_batch;
    write_small_log(&r, &last_batch);
    struct buffer whole = read_file(&r, FIRST);
    assert_int_equal(segment_header_decode(whole.data, &header), ERR_OK);
    uint8_t later[RECORD_HEADER_BYTES];
    record_encode(header.salt, &(struct segment_record){.kind = RECORD_START, .batch = 100},
                  (struct bytes){0}, later);
    for (uint64_t at = BOUNDARY - sizeof later; at <= BOUNDARY + sizeof later;
         at += RECORD_ALIGNMENT) {
        rewind_log(&r, buffer_bytes(&whole));
        patch(&r, FIRST, at, bytes_of(later, sizeof later));
        assert_int_equal(rig_open(&r), ERR_CORRUPT);
        rig_drop(&r);
    }
    buffer_close(&whole);
    rig_close(&r);
}

static void records_are_bound_to_segment_salt(void **state)
{
    (void)state;
    struct rig r;
    struct segment_header first, second;
    struct segment_record record;
    write_three_segments(&r);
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

/* Regression test for swarm seed 305432. After a failed sync, the kernel may treat a temporary
 * file's unwritten pages as clean. Overwriting that file in place left the size of one version with
 * the contents of the other. */
static void identity_survives_earlier_failed_sync(void **state)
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
        cmocka_unit_test(torn_batch_remainder_never_reappears),
        cmocka_unit_test(bit_flip_is_detected_outside_last_batch),
        cmocka_unit_test(corruption_in_earlier_segment_is_rejected),
        cmocka_unit_test(missing_segment_is_rejected),
        cmocka_unit_test(copied_segment_is_rejected),
        cmocka_unit_test(segment_from_another_directory_is_rejected),
        cmocka_unit_test(outdated_segment_is_rejected),
        cmocka_unit_test(files_that_are_not_segments_are_rejected),
        cmocka_unit_test(version_mismatch_is_distinguished_from_corruption),
        cmocka_unit_test(missing_identity_is_rejected),
        cmocka_unit_test(edited_identity_is_rejected),
        cmocka_unit_test(identity_survives_earlier_failed_sync),
        cmocka_unit_test(later_batch_is_found_after_empty_blocks),
        cmocka_unit_test(records_are_bound_to_segment_salt),
        cmocka_unit_test(forged_records_in_bodies_are_ignored),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
