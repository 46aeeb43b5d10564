/* Tests reading a node's snapshot over RPC, as backups and other nodes do. */
#include <inttypes.h>

#include "node/node_internal.h"
#include "rig.h"
#include "wire/view.h"

struct saved {
    uint64_t index, term, bytes;
};

static struct saved save(struct cluster *c)
{
    struct saved s;
    struct reply a = rig_call(c, 0, "snapshot", "[]");
    assert_int_equal(a.err, ERR_OK);
    assert_int_equal(sscanf(a.result,
                            "{\"index\":%" SCNu64 ",\"term\":%" SCNu64 ",\"bytes\":%" SCNu64 "}",
                            &s.index, &s.term, &s.bytes),
                     3);
    return s;
}

/* Reads at the end of the file. The reply has no binary data, so it can be converted to JSON. */
static struct reply read_end(struct cluster *c, uint64_t min, const struct saved *s)
{
    char params[96];
    snprintf(params, sizeof params, "[%" PRIu64 ",%" PRIu64 ",%" PRIu64 ",%" PRIu64 "]", min,
             s->index, s->term, s->bytes);
    return rig_call(c, 0, "snapshot_read", params);
}

static void write_more(struct cluster *c)
{
    assert_int_equal(rig_call(c, 0, "propose", "[\"kv\",\"set\",{\"key\":\"a\",\"value\":1}]").err,
                     ERR_OK);
}

static void snapshot_is_retained_while_being_read(void **unused)
{
    (void)unused;
    struct cluster *c = rig_start(1);
    struct saved old[6];
    char expected[64];
    for (int i = 0; i < 4; i++) { /* The maximum number of pinned snapshots. */
        write_more(c);
        old[i] = save(c);
        assert_int_equal(read_end(c, 0, &old[i]).err, ERR_OK);
    }
    write_more(c);
    old[4] = save(c);
    assert_rejected(read_end(c, 0, &old[4]), ERR_NOT_FOUND); /* All pins are in use. */
    for (int i = 0; i < 4; i++) {
        snprintf(expected, sizeof expected, "[%" PRIu64 ",%" PRIu64 ",true,\"\"]", old[i].index,
                 old[i].term);
        assert_reply(read_end(c, 0, &old[i]), expected);
    }
    assert_true(cluster_run(c, 11 * SECOND));
    assert_rejected(read_end(c, 0, &old[0]), ERR_NOT_FOUND); /* The idle pin has expired. */
    assert_int_equal(read_end(c, 0, &old[4]).err, ERR_OK);
    rig_end(c);
}

static uint64_t current_snapshot_index(struct cluster *c)
{
    struct buffer status = {0};
    node_status(sim_process_node(cluster_host(c, 0)), &status);
    uint64_t index = view_u64(view_get(buffer_bytes(&status), "snapshot"), "index");
    buffer_close(&status);
    return index;
}

static void outdated_snapshot_triggers_new_save(void **unused)
{
    (void)unused;
    struct cluster *c = rig_start(1);
    const struct saved newest = {0};
    struct saved s = save(c);
    write_more(c);
    assert_rejected(read_end(c, s.index + 1, &newest), ERR_NOT_FOUND);
    assert_true(cluster_run(c, SECOND));
    assert_true(current_snapshot_index(c) > s.index);
    assert_rejected(rig_call(c, 0, "snapshot_read", "[0,0,0,\"x\"]"), ERR_INVALID);
    rig_end(c);
}

static struct reply read_state(struct cluster *c, uint64_t min, const struct saved *s)
{
    char params[96];
    snprintf(params, sizeof params, "[%" PRIu64 ",%" PRIu64 ",%" PRIu64 ",%" PRIu64 "]", min,
             s->index, s->term, s->bytes);
    return rig_call(c, 0, "state_read", params);
}

static void state_exports_are_limited_and_expire(void **unused)
{
    (void)unused;
    struct cluster *c = rig_start(1);
    struct saved first = save(c);
    assert_rejected(read_state(c, first.index + 1, &first), ERR_BUSY);
    assert_int_equal(read_state(c, 0, &first).err, ERR_OK);
    write_more(c);
    assert_int_equal(read_state(c, 0, &first).err, ERR_OK); /* The old state is still pinned. */
    struct saved second = save(c), third = second;
    third.bytes++;
    assert_int_equal(read_state(c, 0, &second).err, ERR_OK);
    assert_rejected(read_state(c, 0, &third), ERR_BUSY);
    assert_true(cluster_run(c, 11 * SECOND));
    assert_rejected(read_state(c, 0, &first), ERR_EXPIRED);
    third = save(c);
    assert_int_equal(read_state(c, 0, &third).err, ERR_OK);
    rig_end(c);
}

/* Some of the failures affect only the key history, without which the save succeeds. */
static void requested_snapshot_is_retried_after_a_delay(void **unused)
{
    (void)unused;
    uint32_t failures = 0;
    for (uint64_t nth = 1; nth <= 6; nth++) {
        struct cluster *c = rig_start(1);
        const struct node *n = sim_process_node(cluster_host(c, 0));
        write_more(c);
        const raft_index min = node_last_applied(n);
        sim_fs_fail(sim_process_disk(cluster_host(c, 0)), SIM_FS_NAMES, nth, ERR_NO_SPACE);
        assert_rejected(read_end(c, min, &(struct saved){0}), ERR_NOT_FOUND);
        assert_true(cluster_run(c, 500 * MS));
        failures += n->snapshot_take.failures;
        assert_true(cluster_run(c, SECOND));
        assert_true(store_snapshot(n->store)->last.index >= min);
        rig_end(c);
    }
    assert_true(failures > 0);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(snapshot_is_retained_while_being_read),
        cmocka_unit_test(requested_snapshot_is_retried_after_a_delay),
        cmocka_unit_test(outdated_snapshot_triggers_new_save),
        cmocka_unit_test(state_exports_are_limited_and_expire),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
