/* A new cluster of one, from a survivor and from a backup: with all that was there, far enough ahead,
 * and whatever the step at which the machine fails. */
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
#define WRITTEN_MS INT64_C(1600000000000) /* the last entry of the old cluster */
#define USER       "ann"

struct bench {
    struct sim_fs *disk;
    struct rng rng;
    struct entropy_port entropy;
    struct clock_port clock;
    int64_t wall_ms;
    struct restore_env r;
};

static void fill(void *ctx, void *out, size_t size)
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
    return ((const struct bench *)ctx)->wall_ms;
}

static void begin(struct bench *b, uint64_t seed)
{
    *b = (struct bench){.disk = sim_fs_new(seed, "data")};
    rng_seed(&b->rng, seed);
    b->entropy = (struct entropy_port){.ctx = &b->rng, .fill = fill};
    b->clock = (struct clock_port){.ctx = b, .now_us = now_us, .wall_ms = wall_ms};
    b->wall_ms = WRITTEN_MS;
    b->r = (struct restore_env){
        .fs = sim_fs_port(b->disk), .entropy = &b->entropy, .clock = &b->clock};
}

static void end(struct bench *b)
{
    sim_fs_free(b->disk);
}

/* ---- what a node has left ------------------------------------------------------------------- */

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

static void take_machine(struct entry *e, const char *file)
{
    e->kind = ENTRY_MACHINE;
    e->payload = embed_find(file);
    assert_non_null(e->payload.data);
}

static struct slice body_of(uint32_t i)
{
    struct buffer body = {0}, payload = {0};
    struct entry e = {
        .kind = ENTRY_NOOP, .cluster_time_ms = i, .wall_ms = WRITTEN_MS - COMMANDS + i};
    char text[40] = "";
    if (i == 2) {
        take_machine(&e, "moonkeeper/machines/kv.sm.lua");
    } else if (i == 3) {
        take_machine(&e, "moonkeeper/machines/users.sm.lua");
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

/* The store of n3, whose cluster begins with it and those from `first` on. */
static struct store *found(struct bench *b, uint32_t first, struct inline_disk *disk,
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

/* Of three members, the third, which has voted in a later term than its log is of. */
static void leave_survivor(struct bench *b)
{
    struct inline_disk disk;
    struct store_pos last = {0};
    struct store *store = found(b, 1, &disk, &last);
    struct store_entry entries[COMMANDS];
    for (uint32_t i = 0; i < COMMANDS; i++) {
        entries[i] = (struct store_entry){.term = TERM, .body = body_of(i + 1)};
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

/* ---- what starts there ---------------------------------------------------------------------- */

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

static struct started start_node(struct bench *b)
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
        s.hash = state_hash(n->state);
        s.keys = state_count(n->state);
        s.members = *node_members(n);
        inline_disk_run(&disk);
        node_free(n);
    }
    free(page);
    return s;
}

static void assert_revived(const struct started *s, uint64_t times)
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

static enum err recover(struct bench *b, struct errmsg *errmsg)
{
    struct survivor found;
    enum err err = restore_inspect(&b->r, &found, errmsg);
    return err == ERR_OK ? restore_from_survivor(&b->r, &found, errmsg) : err;
}

static void must_recover(struct bench *b)
{
    struct errmsg errmsg = {""};
    enum err err = recover(b, &errmsg);
    assert_string_equal(errmsg.text, "");
    assert_int_equal(err, ERR_OK);
}

static void crash(struct bench *b, bool host)
{
    if (host) {
        sim_fs_crash_host(b->disk);
    } else {
        sim_fs_crash_process(b->disk);
    }
}

/* ---- a survivor ----------------------------------------------------------------------------- */

static void a_survivor_says_what_it_has(void **unused)
{
    (void)unused;
    struct bench b;
    struct survivor found;
    struct errmsg errmsg = {""};
    begin(&b, 1);
    assert_int_equal(restore_inspect(&b.r, &found, &errmsg), ERR_NOT_FOUND);
    leave_survivor(&b);
    assert_int_equal(restore_inspect(&b.r, &found, &errmsg), ERR_OK);
    assert_string_equal(found.cluster, "demo");
    assert_string_equal(found.name, "n3");
    assert_int_equal(found.last.index, COMMANDS);
    assert_int_equal(found.last.term, TERM);
    assert_int_equal(found.wall_ms, WRITTEN_MS);
    assert_int_equal(found.members.count, MEMBERS);
    end(&b);
}

static void a_survivor_goes_on_alone_with_all_that_its_log_holds(void **unused)
{
    (void)unused;
    struct bench b;
    begin(&b, 1);
    leave_survivor(&b);
    struct started before = start_node(&b);
    assert_int_equal(before.cluster_id, CLUSTER);
    must_recover(&b);
    struct started once = start_node(&b);
    assert_revived(&once, 1);
    assert_string_equal(once.members.at[0].address, "10.0.0.3:7118");
    assert_int_equal(once.members.at[0].key[2], 3);
    must_recover(&b); /* from a snapshot this time */
    struct started twice = start_node(&b);
    assert_revived(&twice, 2);
    assert_true(twice.cluster_id != once.cluster_id);
    assert_true(state_hash_equal(twice.hash, once.hash));
    end(&b);
}

/* As after a second thought: the log of the old cluster is still there then. */
static void a_second_recovery_before_the_first_start_loses_nothing(void **unused)
{
    (void)unused;
    struct bench b;
    struct survivor found;
    struct errmsg errmsg = {""};
    begin(&b, 1);
    leave_survivor(&b);
    must_recover(&b);
    assert_int_equal(restore_inspect(&b.r, &found, &errmsg), ERR_OK);
    assert_int_equal(found.last.index, COMMANDS + RESTORE_INDEX_GAP);
    assert_int_equal(found.members.count, 1);
    must_recover(&b);
    struct started s = start_node(&b);
    assert_revived(&s, 2);
    assert_string_equal(s.members.at[0].address, "10.0.0.3:7118");
    assert_int_equal(s.members.at[0].key[2], 3);
    end(&b);
}

static uint64_t operations_of_recovery(struct state_hash *hash)
{
    struct bench b;
    begin(&b, 1);
    leave_survivor(&b);
    uint64_t before = sim_fs_operations(b.disk);
    must_recover(&b);
    uint64_t operations = sim_fs_operations(b.disk) - before;
    *hash = start_node(&b).hash;
    end(&b);
    return operations;
}

static void recovery_that_fails_at_any_step_is_finished_by_the_next(void **unused)
{
    (void)unused;
    struct state_hash hash;
    uint64_t operations = operations_of_recovery(&hash);
    unsigned rejected = 0;
    assert_true(operations > 20);
    for (uint64_t n = 0; n < operations; n++) {
        struct bench b;
        struct errmsg errmsg = {""};
        begin(&b, n + 1);
        leave_survivor(&b);
        sim_fs_stop_after(b.disk, n);
        assert_int_equal(recover(&b, &errmsg), ERR_IO);
        assert_true(errmsg.text[0] != 0);
        crash(&b, n % 2 != 0);

        /* All of the old, all of the new, or no node. */
        struct started between = start_node(&b);
        uint64_t times = 1;
        if (between.err != ERR_OK) {
            assert_int_equal(between.err, ERR_WRONG_CLUSTER);
            assert_non_null(strstr(between.errmsg.text, "moonkeeper recover"));
            rejected++;
        } else if (between.cluster_id == CLUSTER) {
            assert_int_equal(between.last.index, COMMANDS);
        } else {
            assert_revived(&between, 1);
            times = 2;
        }
        must_recover(&b);
        struct started after = start_node(&b);
        assert_revived(&after, times);
        assert_true(state_hash_equal(after.hash, hash));
        end(&b);
    }
    assert_true(rejected > 0);
}

/* ---- a backup ------------------------------------------------------------------------------- */

static void take_name(void *arg, const char *name)
{
    snprintf(arg, 128, "snapshot/%s", name);
}

/* What a recovery leaves is as good a file as any. *name: its name there. */
static void make_backup(struct bench *b, char name[128])
{
    begin(b, 1);
    leave_survivor(b);
    must_recover(b);
    assert_int_equal(b->r.fs->v->list(b->r.fs->ctx, "snapshot", take_name, name), ERR_OK);
}

static enum err restore(struct bench *b, const struct bench *from, const char *name,
                        struct errmsg *errmsg)
{
    const struct restore_member self = {.cluster = "demo", .name = "n3", .address = "10.0.0.9:1"};
    struct snapshot_reader backup;
    struct buffer users = {0};
    assert_int_equal(snapshot_reader_open(&backup, from->r.fs, name, SNAPSHOT_ANY_CLUSTER, errmsg),
                     ERR_OK);
    enum err err = restore_from_backup(&b->r, &self, &backup, &users, errmsg);
    snapshot_reader_close(&backup);
    assert_true(err != ERR_OK || strcmp(buffer_text(&users), USER) == 0);
    buffer_close(&users);
    return err;
}

static void a_backup_becomes_a_cluster_in_a_new_directory_only(void **unused)
{
    (void)unused;
    struct bench from, b;
    char name[128];
    struct errmsg errmsg = {""};
    make_backup(&from, name);
    struct state_hash hash = start_node(&from).hash;
    begin(&b, 2);
    assert_int_equal(restore(&b, &from, name, &errmsg), ERR_OK);
    struct started s = start_node(&b);
    assert_revived(&s, 2);
    assert_string_equal(s.members.at[0].address, "10.0.0.9:1");
    assert_true(state_hash_equal(s.hash, hash));

    /* Once more is nothing new; another backup is refused. */
    assert_int_equal(restore(&b, &from, name, &errmsg), ERR_OK);
    assert_int_equal(start_node(&b).cluster_id, s.cluster_id);
    must_recover(&from);
    assert_int_equal(from.r.fs->v->list(from.r.fs->ctx, "snapshot", take_name, name), ERR_OK);
    assert_int_equal(restore(&b, &from, name, &errmsg), ERR_EXISTS);
    assert_int_equal(start_node(&b).cluster_id, s.cluster_id);
    end(&b);
    end(&from);
}

/* They may be there one after the other, and the resources that tokens protect outlive them. */
static void clusters_of_the_same_state_give_out_nothing_twice(void **unused)
{
    (void)unused;
    enum { LIVED_MS = 1000, ENTRIES = 1000000 };
    struct bench from, b;
    char name[128];
    struct errmsg errmsg = {""};
    raft_index first[2];
    make_backup(&from, name);
    for (int i = 0; i < 2; i++) {
        begin(&b, 2);
        b.wall_ms += (i + 1) * LIVED_MS;
        assert_int_equal(restore(&b, &from, name, &errmsg), ERR_OK);
        first[i] = start_node(&b).last.index;
        end(&b);
    }
    assert_true(first[1] > first[0] + ENTRIES);
    end(&from);
    for (int i = 0; i < 2; i++) {
        begin(&b, 1);
        leave_survivor(&b);
        b.wall_ms += (i + 1) * LIVED_MS;
        must_recover(&b);
        first[i] = start_node(&b).last.index;
        end(&b);
    }
    assert_true(first[1] > first[0] + ENTRIES);
}

static void a_restoration_that_fails_at_any_step_is_finished_by_the_next(void **unused)
{
    (void)unused;
    struct bench from, b;
    char name[128];
    struct errmsg errmsg = {""};
    make_backup(&from, name);
    begin(&b, 1);
    assert_int_equal(restore(&b, &from, name, &errmsg), ERR_OK);
    uint64_t operations = sim_fs_operations(b.disk);
    end(&b);
    assert_true(operations > 20);
    for (uint64_t n = 0; n < operations; n++) {
        begin(&b, n + 1);
        sim_fs_stop_after(b.disk, n);
        assert_int_equal(restore(&b, &from, name, &errmsg), ERR_IO);
        crash(&b, n % 2 != 0);
        if (n % 3 == 0) { /* somebody starts it */
            struct started between = start_node(&b);
            assert_true(between.err == ERR_OK || between.err == ERR_WRONG_CLUSTER);
            if (between.err == ERR_OK && between.cluster_id != 0) {
                assert_revived(&between, 2);
            }
        }
        errmsg = (struct errmsg){""};
        assert_int_equal(restore(&b, &from, name, &errmsg), ERR_OK);
        assert_string_equal(errmsg.text, "");
        struct started after = start_node(&b);
        assert_revived(&after, 2);
        end(&b);
    }
    end(&from);
}

/* `init` has made a cluster of this node alone there: an empty one must not begin instead. */
static void no_node_starts_where_a_restoration_was_cut_short(void **unused)
{
    (void)unused;
    struct bench from, b;
    char name[128];
    struct errmsg errmsg = {""};
    bool whole = false;
    unsigned rejected = 0;
    struct inline_disk disk;
    make_backup(&from, name);
    for (uint64_t n = 0; !whole; n += 3) {
        begin(&b, n + 1);
        store_close(found(&b, SURVIVOR, &disk, NULL));
        sim_fs_stop_after(b.disk, n);
        whole = restore(&b, &from, name, &errmsg) == ERR_OK;
        crash(&b, n % 2 != 0);
        struct started between = start_node(&b);
        if (between.err != ERR_OK) {
            assert_int_equal(between.err, ERR_WRONG_CLUSTER);
            assert_non_null(strstr(between.errmsg.text, "moonkeeper restore"));
            rejected++;
        } else if (between.cluster_id == CLUSTER) {
            assert_int_equal(between.term, 0); /* nothing was done yet */
        } else {
            assert_revived(&between, 2);
        }
        errmsg = (struct errmsg){""};
        assert_int_equal(restore(&b, &from, name, &errmsg), ERR_OK);
        struct started after = start_node(&b);
        assert_revived(&after, 2);
        end(&b);
    }
    assert_true(rejected > 10);
    end(&from);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_survivor_says_what_it_has),
        cmocka_unit_test(a_survivor_goes_on_alone_with_all_that_its_log_holds),
        cmocka_unit_test(a_second_recovery_before_the_first_start_loses_nothing),
        cmocka_unit_test(recovery_that_fails_at_any_step_is_finished_by_the_next),
        cmocka_unit_test(a_backup_becomes_a_cluster_in_a_new_directory_only),
        cmocka_unit_test(clusters_of_the_same_state_give_out_nothing_twice),
        cmocka_unit_test(a_restoration_that_fails_at_any_step_is_finished_by_the_next),
        cmocka_unit_test(no_node_starts_where_a_restoration_was_cut_short),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
