/* Tests creating a single-node cluster from a surviving member or a backup. The result must keep
 * all data, advance the term and index far enough, and tolerate a crash at any step. */
#include <fenv.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include <cmocka.h>

#include "auth/permissions.h"
#include "backup/restore.h"
#include "base/alloc.h"
#include "base/rng.h"
#include "lua/embed.h"
#include "node/node_internal.h"
#include "sim/fs/fs.h"
#include "store/inline_disk.h"
#include "store/inspect.h"
#include "wire/writer.h"

enum { MEMBERS = 3, SURVIVOR = 3, COMMANDS = 20, TERM = 4, SEGMENT_BYTES = 256 << 10 };
#define CLUSTER    UINT64_C(77)
#define WRITTEN_MS INT64_C(1600000000000) /* Time of the old cluster's last entry. */
#define USER       "ann"

struct fixture {
    struct sim_fs *disk;
    struct rng rng;
    struct entropy_port entropy;
    struct clock_port clock;
    int64_t wall_ms;
    struct restore_env r;
};

static void fill_entropy(void *ctx, void *out, size_t size)
{
    struct rng *rng = ctx;
    for (size_t i = 0; i < size; i++) {
        ((uint8_t *)out)[i] = (uint8_t)rng_next(rng);
    }
}

static uint64_t now_us(void *ctx)
{
    (void)ctx;
    return 1000000;
}

static int64_t wall_ms(void *ctx)
{
    return ((const struct fixture *)ctx)->wall_ms;
}

static void fixture_init(struct fixture *b, uint64_t seed)
{
    *b = (struct fixture){.disk = sim_fs_new(seed, "data")};
    rng_seed(&b->rng, seed);
    b->entropy = (struct entropy_port){.ctx = &b->rng, .fill = fill_entropy};
    b->clock = (struct clock_port){.ctx = b, .now_us = now_us, .wall_ms = wall_ms};
    b->wall_ms = WRITTEN_MS;
    b->r = (struct restore_env){
        .fs = sim_fs_port(b->disk), .entropy = &b->entropy, .clock = &b->clock};
}

static void fixture_close(struct fixture *b)
{
    sim_fs_free(b->disk);
}

/* ---- Data directory setup -------------------------------------------------------------------- */

static void on_durable(void *ctx, uint64_t write_seq, struct store_pos last)
{
    (void)write_seq;
    *(struct store_pos *)ctx = last;
}

static void on_failed(void *ctx, enum err err, const struct errmsg *errmsg)
{
    (void)ctx;
    (void)err;
    fail_msg("%s", errmsg->text);
}

static void make_machine_entry(struct entry *e, const char *file)
{
    e->kind = ENTRY_MACHINE;
    e->payload = embed_find(file);
    assert_non_null(e->payload.data);
}

static struct slice make_entry_body(uint32_t i)
{
    struct buffer body = {0}, payload = {0};
    struct entry e = {
        .kind = ENTRY_NOOP, .cluster_time_ms = i, .wall_ms = WRITTEN_MS - COMMANDS + i};
    char text[40] = "";
    if (i == 1) {
        e.kind = ENTRY_VERSION;
        write_u64(&payload, MACHINES_CLUSTER_VERSION);
        e.payload = buffer_bytes(&payload);
    } else if (i == 2) {
        make_machine_entry(&e, "moonkeeper/machines/kv.sm.lua");
    } else if (i == 3) {
        make_machine_entry(&e, "moonkeeper/machines/users.sm.lua");
    } else if (i == 4) {
        e.kind = ENTRY_COMMAND;
        e.machine = bytes_of_string(AUTH_USERS_MACHINE);
        write_array(&payload, 2);
        write_text(&payload, "add");
        write_map(&payload, 3);
        write_text_field(&payload, "name", USER);
        write_text_field(&payload, "hash", "0123456789abcdef0123456789abcdef");
        write_text(&payload, "permissions");
        write_array(&payload, 0);
    } else if (i > 4) {
        e.kind = ENTRY_COMMAND;
        e.machine = bytes_of_string("kv");
        snprintf(text, sizeof text, "key-%u", i);
        write_array(&payload, 2);
        write_text(&payload, "set");
        write_map(&payload, 2);
        write_text_field(&payload, "key", text);
        write_u64_field(&payload, "value", i);
    }
    e.payload = e.kind == ENTRY_COMMAND ? buffer_bytes(&payload) : e.payload;
    entry_encode(&e, &body);
    struct slice slice = slice_copy(buffer_bytes(&body));
    buffer_close(&body);
    buffer_close(&payload);
    return slice;
}

/* Creates the store of n3 in a cluster whose initial members are numbered from `first`. */
static struct store *bootstrap_store(struct fixture *b, uint32_t first, struct inline_disk *disk,
                                     struct store_pos *last)
{
    struct store *store;
    struct store_recovered recovered;
    struct errmsg errmsg = {""};
    struct buffer bootstrap = {0};
    struct membership members = {.count = 0};
    for (uint32_t id = first; id <= MEMBERS; id++) {
        struct membership_member *m = &members.at[members.count++];
        *m = (struct membership_member){.id = id, .voter = true, .key = {1, 2, 3}};
        snprintf(m->name, sizeof m->name, "n%u", id);
        snprintf(m->address, sizeof m->address, "10.0.0.%u:7118", id);
    }
    membership_encode(&members, &bootstrap);
    inline_disk_init(disk);
    const struct store_options options = {.fs = b->r.fs,
                                          .disk = &disk->port,
                                          .entropy = &b->entropy,
                                          .segment_bytes = SEGMENT_BYTES,
                                          .node_id = SURVIVOR,
                                          .cluster_id = CLUSTER,
                                          .bootstrap = buffer_bytes(&bootstrap),
                                          .cluster_name = "demo",
                                          .node_name = "n3",
                                          .ctx = last,
                                          .durable = on_durable,
                                          .failed = on_failed};
    assert_int_equal(store_open(&options, &store, &recovered, &errmsg), ERR_OK);
    buffer_close(&bootstrap);
    return store;
}

/* Creates the data directory of the third of three members. Its current term is later than its last
 * log entry. */
static void create_survivor(struct fixture *b)
{
    struct inline_disk disk;
    struct store_pos last = {0};
    struct store *store = bootstrap_store(b, 1, &disk, &last);
    struct store_entry entries[COMMANDS];
    for (uint32_t i = 0; i < COMMANDS; i++) {
        entries[i] = (struct store_entry){.term = TERM, .body = make_entry_body(i + 1)};
    }
    store_write(store, &(struct store_write){.write_seq = 1,
                                             .hard_state = true,
                                             .term = TERM + 1,
                                             .vote = 2,
                                             .lo = 1,
                                             .count = COMMANDS,
                                             .entries = entries});
    inline_disk_run(&disk);
    assert_int_equal(last.index, COMMANDS);
    for (uint32_t i = 0; i < COMMANDS; i++) {
        slice_close(&entries[i].body);
    }
    store_close(store);
}

/* ---- Node startup ---------------------------------------------------------------------------- */

struct started {
    enum err err;
    struct errmsg errmsg;
    uint64_t cluster_id;
    uint64_t id;
    struct raft_pos last;
    raft_term term;
    struct state_hash hash;
    uint64_t keys;
    struct membership members;
};

static struct started start_node(struct fixture *b)
{
    struct started s = {0};
    struct inline_disk disk;
    struct guardian_page *page = NEW(struct guardian_page);
    struct node *n;
    const struct node_ports ports = {.clock = &b->clock,
                                     .entropy = &b->entropy,
                                     .fs = b->r.fs,
                                     .disk = &disk.port,
                                     .page = page};
    const struct node_options options = {.name = "n3",
                                         .cluster = "demo",
                                         .segment_bytes = SEGMENT_BYTES,
                                         .raft = {.election_min_us = 1,
                                                  .election_max_us = 1,
                                                  .heartbeat_us = 1,
                                                  .window_entries = 1,
                                                  .window_bytes = 1,
                                                  .append_entries_max = 1,
                                                  .uncommitted_bytes_max = 1}};
    inline_disk_init(&disk);
    s.err = node_open(&options, &ports, &n, &s.errmsg);
    if (s.err == ERR_OK) {
        s.cluster_id = n->cluster_id;
        s.id = n->id;
        s.last = node_last_pos(n);
        s.term = raft_current_term(n->raft);
        /* The record of the jump (commit_feed.h) depends on the number of recoveries. */
        state_delete(n->state, bytes_of("\0j", 2));
        s.hash = state_hash(n->state);
        s.keys = state_count(n->state);
        s.members = *node_members(n);
        inline_disk_run(&disk);
        node_free(n);
    }
    free(page);
    return s;
}

static void assert_restored(const struct started *s, uint64_t times)
{
    assert_string_equal(s->errmsg.text, "");
    assert_int_equal(s->err, ERR_OK);
    assert_true(s->cluster_id != 0 && s->cluster_id != CLUSTER);
    assert_int_equal(s->last.index, COMMANDS + times * RESTORE_INDEX_GAP);
    assert_true(s->last.term > TERM + 1);
    assert_true(s->term >= s->last.term);
    assert_int_equal(s->members.count, 1);
    assert_int_equal(s->members.at[0].id, s->id);
    assert_true(s->members.at[0].voter);
    assert_string_equal(s->members.at[0].name, "n3");
    assert_true(s->keys >= COMMANDS - 2);
}

static enum err recover(struct fixture *b, struct errmsg *errmsg)
{
    struct survivor found;
    enum err err = restore_inspect(&b->r, &found, errmsg);
    struct restore_review review = {0};
    err = err == ERR_OK ? restore_from_survivor(&b->r, &found, &review, errmsg) : err;
    restore_review_close(&review);
    return err;
}

static void must_recover(struct fixture *b)
{
    struct errmsg errmsg = {""};
    enum err err = recover(b, &errmsg);
    assert_string_equal(errmsg.text, "");
    assert_int_equal(err, ERR_OK);
}

static void crash(struct fixture *b, bool host)
{
    if (host) {
        sim_fs_crash_host(b->disk);
    } else {
        sim_fs_crash_process(b->disk);
    }
}

/* ---- Recovery from a surviving member -------------------------------------------------------- */

static void survivor_reports_its_contents(void **unused)
{
    (void)unused;
    struct fixture b;
    struct survivor found;
    struct errmsg errmsg = {""};
    fixture_init(&b, 1);
    assert_int_equal(restore_inspect(&b.r, &found, &errmsg), ERR_NOT_FOUND);
    create_survivor(&b);
    assert_int_equal(restore_inspect(&b.r, &found, &errmsg), ERR_OK);
    assert_string_equal(found.cluster, "demo");
    assert_string_equal(found.name, "n3");
    assert_int_equal(found.last.index, COMMANDS);
    assert_int_equal(found.last.term, TERM);
    assert_int_equal(found.wall_ms, WRITTEN_MS);
    assert_int_equal(found.members.count, MEMBERS);
    fixture_close(&b);
}

/* Damages the last entry, after a restart has established that it was durable. */
static void create_damaged_survivor(struct fixture *b)
{
    static const char segment[] = "wal/0000000000000001.log";
    create_survivor(b);
    const uint64_t end = sim_fs_written_bytes(b->disk, segment);
    assert_int_equal(start_node(b).err, ERR_OK);
    assert_true(sim_fs_flip(b->disk, segment, end - 1, 1));
    assert_int_equal(start_node(b).err, ERR_CORRUPT);
}

static void interrupted_salvage_never_rejoins_the_old_cluster(void **unused)
{
    (void)unused;
    enum err err = ERR_IO;
    for (uint64_t operations = 0; err != ERR_OK; operations++) {
        struct fixture b;
        struct errmsg errmsg;
        fixture_init(&b, operations);
        b.r.segment_bytes = SEGMENT_BYTES;
        create_damaged_survivor(&b);
        sim_fs_stop_after(b.disk, operations);
        err = recover(&b, &errmsg);
        crash(&b, true);
        if (start_node(&b).err != ERR_OK) {
            must_recover(&b);
        }
        const struct started s = start_node(&b);
        assert_int_equal(s.err, ERR_OK);
        assert_true(s.cluster_id != CLUSTER);
        assert_int_equal(s.last.index % RESTORE_ENTRIES_PER_MS, COMMANDS - 1);
        assert_true(sim_fs_written_bytes(b.disk, "wal/0000000000000001.corrupt") > 0);
        fixture_close(&b);
    }
}

static void recovery_keeps_entire_log(void **unused)
{
    (void)unused;
    struct fixture b;
    fixture_init(&b, 1);
    create_survivor(&b);
    struct started before = start_node(&b);
    assert_int_equal(before.cluster_id, CLUSTER);
    must_recover(&b);
    struct started once = start_node(&b);
    assert_restored(&once, 1);
    assert_string_equal(once.members.at[0].address, "10.0.0.3:7118");
    assert_int_equal(once.members.at[0].key[2], 3);
    must_recover(&b); /* from a snapshot this time */
    struct started twice = start_node(&b);
    assert_restored(&twice, 2);
    assert_true(twice.cluster_id != once.cluster_id);
    assert_true(state_hash_equal(twice.hash, once.hash));
    fixture_close(&b);
}

/* The old cluster's log still exists when recovery is repeated before the first start. */
static void repeated_recovery_loses_nothing(void **unused)
{
    (void)unused;
    struct fixture b;
    struct survivor found;
    struct errmsg errmsg = {""};
    fixture_init(&b, 1);
    create_survivor(&b);
    must_recover(&b);
    assert_int_equal(restore_inspect(&b.r, &found, &errmsg), ERR_OK);
    assert_int_equal(found.last.index, COMMANDS + RESTORE_INDEX_GAP);
    assert_int_equal(found.members.count, 1);
    must_recover(&b);
    struct started s = start_node(&b);
    assert_restored(&s, 2);
    assert_string_equal(s.members.at[0].address, "10.0.0.3:7118");
    assert_int_equal(s.members.at[0].key[2], 3);
    fixture_close(&b);
}

static uint64_t count_recovery_operations(struct state_hash *hash)
{
    struct fixture b;
    fixture_init(&b, 1);
    create_survivor(&b);
    uint64_t before = sim_fs_operations(b.disk);
    must_recover(&b);
    uint64_t operations = sim_fs_operations(b.disk) - before;
    *hash = start_node(&b).hash;
    fixture_close(&b);
    return operations;
}

static void interrupted_recovery_can_be_retried(void **unused)
{
    (void)unused;
    struct state_hash hash;
    uint64_t operations = count_recovery_operations(&hash);
    unsigned rejected = 0;
    assert_true(operations > 20);
    for (uint64_t n = 0; n < operations; n++) {
        struct fixture b;
        struct errmsg errmsg = {""};
        fixture_init(&b, n + 1);
        create_survivor(&b);
        sim_fs_stop_after(b.disk, n);
        assert_int_equal(recover(&b, &errmsg), ERR_IO);
        assert_true(errmsg.text[0] != 0);
        crash(&b, n % 2 != 0);

        /* The node must start with the complete old state, the complete new state, or not at
         * all. */
        struct started between = start_node(&b);
        uint64_t times = 1;
        if (between.err != ERR_OK) {
            assert_int_equal(between.err, ERR_WRONG_CLUSTER);
            assert_non_null(strstr(between.errmsg.text, "moonkeeper recover"));
            rejected++;
        } else if (between.cluster_id == CLUSTER) {
            assert_int_equal(between.last.index, COMMANDS);
        } else {
            assert_restored(&between, 1);
            times = 2;
        }
        must_recover(&b);
        struct started after = start_node(&b);
        assert_restored(&after, times);
        assert_true(state_hash_equal(after.hash, hash));
        fixture_close(&b);
    }
    assert_true(rejected > 0);
}

/* ---- Restore from a backup ------------------------------------------------------------------- */

static void store_snapshot_name(void *arg, const char *name)
{
    snprintf(arg, 128, "snapshot/%s", name);
}

/* Runs a recovery and uses its snapshot as a backup. Stores the file name in `name`. */
static void make_backup(struct fixture *b, char name[128])
{
    fixture_init(b, 1);
    create_survivor(b);
    must_recover(b);
    assert_int_equal(b->r.fs->v->list(b->r.fs->ctx, "snapshot", store_snapshot_name, name), ERR_OK);
}

static enum err restore(struct fixture *b, const struct fixture *from, const char *name,
                        struct errmsg *errmsg)
{
    const struct restore_member self = {.cluster = "demo", .name = "n3", .address = "10.0.0.9:1"};
    struct snapshot_reader backup;
    struct restore_review review = {0};
    assert_int_equal(snapshot_reader_open(&backup, from->r.fs, name, SNAPSHOT_ANY_CLUSTER, errmsg),
                     ERR_OK);
    enum err err = restore_from_backup(&b->r, &self, &backup, &review, errmsg);
    snapshot_reader_close(&backup);
    assert_true(err != ERR_OK || strcmp(buffer_text(&review.users), USER) == 0);
    restore_review_close(&review);
    return err;
}

static void restore_requires_new_directory(void **unused)
{
    (void)unused;
    struct fixture from, b;
    char name[128];
    struct errmsg errmsg = {""};
    make_backup(&from, name);
    struct state_hash hash = start_node(&from).hash;
    fixture_init(&b, 2);
    assert_int_equal(restore(&b, &from, name, &errmsg), ERR_OK);
    struct started s = start_node(&b);
    assert_restored(&s, 2);
    assert_string_equal(s.members.at[0].address, "10.0.0.9:1");
    assert_true(state_hash_equal(s.hash, hash));

    /* Restoring the same backup again is a no-op. A different backup is rejected. */
    assert_int_equal(restore(&b, &from, name, &errmsg), ERR_OK);
    assert_int_equal(start_node(&b).cluster_id, s.cluster_id);
    must_recover(&from);
    assert_int_equal(from.r.fs->v->list(from.r.fs->ctx, "snapshot", store_snapshot_name, name),
                     ERR_OK);
    assert_int_equal(restore(&b, &from, name, &errmsg), ERR_EXISTS);
    assert_int_equal(start_node(&b).cluster_id, s.cluster_id);
    fixture_close(&b);
    fixture_close(&from);
}

/* Resources protected by fencing tokens outlive the clusters that are restored from one backup. */
static void restored_clusters_never_reuse_tokens(void **unused)
{
    (void)unused;
    enum { LIVED_MS = 1000, ENTRIES = 1000000 };
    struct fixture from, b;
    char name[128];
    struct errmsg errmsg = {""};
    raft_index first[2];
    make_backup(&from, name);
    for (int i = 0; i < 2; i++) {
        fixture_init(&b, 2);
        b.wall_ms += (i + 1) * LIVED_MS;
        assert_int_equal(restore(&b, &from, name, &errmsg), ERR_OK);
        first[i] = start_node(&b).last.index;
        fixture_close(&b);
    }
    assert_true(first[1] > first[0] + ENTRIES);
    fixture_close(&from);
    for (int i = 0; i < 2; i++) {
        fixture_init(&b, 1);
        create_survivor(&b);
        b.wall_ms += (i + 1) * LIVED_MS;
        must_recover(&b);
        first[i] = start_node(&b).last.index;
        fixture_close(&b);
    }
    assert_true(first[1] > first[0] + ENTRIES);
}

static void interrupted_restore_can_be_retried(void **unused)
{
    (void)unused;
    struct fixture from, b;
    char name[128];
    struct errmsg errmsg = {""};
    make_backup(&from, name);
    fixture_init(&b, 1);
    assert_int_equal(restore(&b, &from, name, &errmsg), ERR_OK);
    uint64_t operations = sim_fs_operations(b.disk);
    fixture_close(&b);
    assert_true(operations > 20);
    for (uint64_t n = 0; n < operations; n++) {
        fixture_init(&b, n + 1);
        sim_fs_stop_after(b.disk, n);
        assert_int_equal(restore(&b, &from, name, &errmsg), ERR_IO);
        crash(&b, n % 2 != 0);
        if (n % 3 == 0) { /* Try to start the node before the retry. */
            struct started between = start_node(&b);
            assert_true(between.err == ERR_OK || between.err == ERR_WRONG_CLUSTER);
            if (between.err == ERR_OK && between.cluster_id != 0) {
                assert_restored(&between, 2);
            }
        }
        errmsg = (struct errmsg){""};
        assert_int_equal(restore(&b, &from, name, &errmsg), ERR_OK);
        assert_string_equal(errmsg.text, "");
        struct started after = start_node(&b);
        assert_restored(&after, 2);
        fixture_close(&b);
    }
    fixture_close(&from);
}

/* The directory was initialized as a single-node cluster, which must not start with an empty
 * state. */
static void node_does_not_start_after_interrupted_restore(void **unused)
{
    (void)unused;
    struct fixture from, b;
    char name[128];
    struct errmsg errmsg = {""};
    bool whole = false;
    unsigned rejected = 0;
    struct inline_disk disk;
    make_backup(&from, name);
    for (uint64_t n = 0; !whole; n += 3) {
        fixture_init(&b, n + 1);
        store_close(bootstrap_store(&b, SURVIVOR, &disk, NULL));
        sim_fs_stop_after(b.disk, n);
        whole = restore(&b, &from, name, &errmsg) == ERR_OK;
        crash(&b, n % 2 != 0);
        struct started between = start_node(&b);
        if (between.err != ERR_OK) {
            assert_int_equal(between.err, ERR_WRONG_CLUSTER);
            assert_non_null(strstr(between.errmsg.text, "moonkeeper restore"));
            rejected++;
        } else if (between.cluster_id == CLUSTER) {
            assert_int_equal(between.term, 0); /* The restore had not written anything yet. */
        } else {
            assert_restored(&between, 2);
        }
        errmsg = (struct errmsg){""};
        assert_int_equal(restore(&b, &from, name, &errmsg), ERR_OK);
        struct started after = start_node(&b);
        assert_restored(&after, 2);
        fixture_close(&b);
    }
    assert_true(rejected > 10);
    fixture_close(&from);
}

static void libraries_are_tested_before_any_file_is_used(void **ctx)
{
    (void)ctx;
    const struct restore_env none = {0};
    fesetround(FE_UPWARD);
    const enum err restored = restore_from_backup(&none, NULL, &(struct snapshot_reader){0},
                                                  &(struct restore_review){0}, NULL);
    const enum err recovered =
        restore_from_survivor(&none, &(struct survivor){0}, &(struct restore_review){0}, NULL);
    fesetround(FE_TONEAREST);
    assert_int_equal(restored, ERR_VERSION);
    assert_int_equal(recovered, ERR_VERSION);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(survivor_reports_its_contents),
        cmocka_unit_test(interrupted_salvage_never_rejoins_the_old_cluster),
        cmocka_unit_test(recovery_keeps_entire_log),
        cmocka_unit_test(repeated_recovery_loses_nothing),
        cmocka_unit_test(interrupted_recovery_can_be_retried),
        cmocka_unit_test(restore_requires_new_directory),
        cmocka_unit_test(restored_clusters_never_reuse_tokens),
        cmocka_unit_test(interrupted_restore_can_be_retried),
        cmocka_unit_test(node_does_not_start_after_interrupted_restore),
        cmocka_unit_test(libraries_are_tested_before_any_file_is_used),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
