/* Tests client-visible behavior when a disk is full or fails. The simulator continuously checks
 * that only durable entries are acknowledged. */
#include "rig.h"

#include "node/node_internal.h"
#include "node/requests/refusal.h"
#include "sim/fs/disk.h"

static const char set[] = "[\"kv\",\"set\",{\"key\":\"k\",\"value\":1},{\"timeout_ms\":2000}]";
static const char disk_full_message[] = "this node's disk is full; try another node";
static const char get[] = "[\"kv\",\"get\",{\"key\":\"k\"},{\"timeout_ms\":2000}]";
static const char get_local[] = "[\"kv\",\"get\",{\"key\":\"k\"},{\"read\":\"local\"}]";
static const char get_by_lease[] = "[\"kv\",\"get\",{\"key\":\"k\"},{\"read\":\"lease\"}]";

static struct cluster *start(uint32_t *leader)
{
    struct cluster_options o = cluster_defaults(7);
    o.segment_bytes = 4096;
    struct cluster *c = rig_start_with(&o);
    *leader = cluster_leader(c);
    assert_int_equal(rig_call(c, *leader, "propose", set).err, ERR_OK);
    return c;
}

static void inject_disk_fault(struct cluster *c, uint32_t host, enum sim_disk_kind kind)
{
    const struct sim_disk_fault fault = {.kind = kind};
    assert_int_equal(sim_disk_fault(cluster_host(c, host), &fault, NULL), ERR_OK);
}

static struct node *node_of(struct cluster *c, uint32_t host)
{
    return sim_process_node(cluster_host(c, host));
}

/* Segments are preallocated, so writes succeed until a new segment is needed. */
static void write_until_full(struct cluster *c, uint32_t host)
{
    for (int i = 0; i < 1000 && !refusal_is_disk_full(node_of(c, host)); i++) {
        rig_call(c, cluster_leader(c), "propose", set);
    }
    assert_true(refusal_is_disk_full(node_of(c, host)));
}

/* Writes until the leader's disk is full and the followers have reported full disks. */
static void write_until_all_are_full(struct cluster *c)
{
    for (uint32_t i = 0; i < 3; i++) {
        inject_disk_fault(c, i, SIM_DISK_FULL);
    }
    bool all_full = false;
    for (int i = 0; i < 1000 && !all_full; i++) {
        uint32_t leader = cluster_await_leader(c, 5 * SECOND);
        rig_call(c, leader, "propose", set);
        all_full = true;
        for (uint32_t host = 0; host < 3; host++) {
            all_full &= refusal_is_disk_full(node_of(c, host));
        }
        assert_true(cluster_run(c, 10 * MS));
    }
    assert_true(all_full);
    assert_true(cluster_run(c, SECOND));
}

static void full_cluster_rejects_only_commands(void **ctx)
{
    (void)ctx;
    uint32_t leader;
    struct cluster *c = start(&leader);
    raft_term first_term = cluster_term(c);
    write_until_all_are_full(c);
    leader = cluster_leader(c);
    raft_term term = cluster_term(c);
    assert_true(term < first_term + 5);
    for (uint32_t i = 0; i < 3; i++) {
        struct reply a = rig_call(c, i, "propose", set);
        assert_rejected(a, ERR_NO_SPACE);
        assert_string_equal(a.message, disk_full_message);
        assert_int_equal(rig_call(c, i, "query", get_local).err, ERR_OK);
    }
    assert_int_equal(rig_call(c, leader, "query", get).err, ERR_OK);
    assert_int_equal(rig_call(c, leader, "query", get_by_lease).err, ERR_OK);
    assert_true(cluster_run(c, 60 * SECOND));
    assert_int_equal(cluster_leader(c), leader); /* Heartbeats do not use the disk. */
    assert_int_equal(cluster_term(c), term);     /* No follower is a valid transfer target. */
    for (uint32_t i = 0; i < 3; i++) {
        inject_disk_fault(c, i, SIM_DISK_OK);
    }
    assert_true(cluster_run(c, 2 * SECOND)); /* Free space is checked once per second. */
    for (uint32_t i = 0; i < 3; i++) {
        assert_int_equal(rig_call(c, i, "propose", set).err, ERR_OK);
        assert_int_equal(rig_call(c, i, "query", get).err, ERR_OK);
    }
    assert_int_equal(cluster_term(c), term);
    rig_end(c);
}

static void leader_with_full_disk_transfers_leadership(void **ctx)
{
    (void)ctx;
    uint32_t leader;
    struct cluster *c = start(&leader);
    raft_term term = cluster_term(c);
    inject_disk_fault(c, leader, SIM_DISK_FULL);
    write_until_full(c, leader);
    assert_true(cluster_run(c, SECOND));
    uint32_t next = cluster_leader(c);
    assert_int_not_equal(next, leader);
    assert_int_equal(cluster_term(c), term + 1);
    for (uint32_t i = 0; i < 3; i++) {
        assert_rejected(rig_call(c, i, "propose", set), i == leader ? ERR_NO_SPACE : ERR_OK);
    }
    inject_disk_fault(c, next, SIM_DISK_FULL); /* The one healthy node is not a quorum. */
    write_until_full(c, next);
    assert_true(cluster_run(c, 60 * SECOND));
    assert_int_equal(cluster_leader(c), next);
    assert_int_equal(cluster_term(c), term + 1);
    for (uint32_t i = 0; i < 3; i++) {
        assert_rejected(rig_call(c, i, "propose", set), ERR_NO_SPACE);
    }
    inject_disk_fault(c, leader, SIM_DISK_OK);
    assert_true(cluster_run(c, 6 * SECOND));
    assert_int_not_equal(cluster_leader(c), next);
    assert_int_equal(cluster_term(c), term + 2);
    assert_int_equal(rig_call(c, leader, "propose", set).err, ERR_OK);
    inject_disk_fault(c, next, SIM_DISK_OK);
    assert_true(cluster_await_convergence(c, 5 * SECOND));
    for (uint32_t i = 0; i < 3; i++) {
        assert_int_equal(rig_call(c, i, "propose", set).err, ERR_OK);
    }
    rig_end(c);
}

/* Space can become available quickly, for example when a snapshot frees a segment. */
static void briefly_full_disk_causes_no_transfer(void **ctx)
{
    (void)ctx;
    uint32_t leader;
    struct cluster *c = start(&leader);
    raft_term term = cluster_term(c);
    for (int i = 0; i < 5; i++) {
        inject_disk_fault(c, leader, SIM_DISK_FULL);
        write_until_full(c, leader);
        inject_disk_fault(c, leader, SIM_DISK_OK);
        assert_true(cluster_run(c, 400 * MS));
        assert_false(refusal_is_disk_full(node_of(c, leader)));
        assert_int_equal(rig_call(c, leader, "propose", set).err, ERR_OK);
    }
    assert_int_equal(cluster_leader(c), leader);
    assert_int_equal(cluster_term(c), term);
    rig_end(c);
}

/* The transfer target neither reports a full disk nor takes over. */
static void failed_transfers_back_off(void **ctx)
{
    (void)ctx;
    uint32_t leader;
    struct cluster *c = start(&leader);
    raft_term term = cluster_term(c);
    for (uint32_t i = 0; i < 3; i++) {
        if (i != leader) {
            const struct sim_net_drop drop = {
                .types = 1U << (SIM_FRAME_RAFT + (unsigned)RAFT_MESSAGE_TIMEOUT_NOW),
                .probability = 1,
                .count = UINT64_MAX};
            sim_net_drop(cluster_net(c), leader, i, &drop);
        }
    }
    inject_disk_fault(c, leader, SIM_DISK_FULL);
    write_until_full(c, leader);
    assert_true(cluster_run(c, 120 * SECOND)); /* Attempts at 0.5, 10.5, 30.5 and 70.5 s. */
    assert_in_range(cluster_term(c), term + 2, term + 4);
    rig_end(c);
}

static uint64_t timed_call_us(struct cluster *c, uint32_t host, const char *method,
                              const char *params, struct reply *a)
{
    uint64_t began_us = world_now_us(cluster_world(c));
    *a = rig_call(c, host, method, params);
    return world_now_us(cluster_world(c)) - began_us;
}

static void node_with_full_disk_rejects_requests_early(void **ctx)
{
    (void)ctx;
    uint32_t leader;
    struct cluster *c = start(&leader);
    uint32_t full = (leader + 1) % 3;
    struct reply waits, a;
    inject_disk_fault(c, full, SIM_DISK_FULL);
    write_until_full(c, full);
    assert_true(cluster_run(c, SECOND));

    assert_int_equal(rig_call(c, full, "query", get_local).err, ERR_OK);
    rig_send(c, full, "query",
             "[\"kv\",\"get\",{\"key\":\"k\"},{\"read\":\"local\",\"index\":99999}]", &waits);
    rig_await(c, &waits, 50 * MS);
    assert_rejected(waits, ERR_NO_SPACE);
    static const char other[] =
        "[\"kv\",\"set\",{\"key\":\"other\",\"value\":2},{\"timeout_ms\":2000}]";
    for (int i = 0; i < 3; i++) {
        assert_true(timed_call_us(c, full, "propose", other, &a) < 10 * MS);
        assert_rejected(a, ERR_NO_SPACE);
        assert_string_equal(a.message, disk_full_message);
        assert_int_equal(rig_call(c, leader, "propose", set).err, ERR_OK);
        assert_true(timed_call_us(c, full, "query", get, &a) < 50 * MS);
        assert_rejected(a, ERR_NO_SPACE);
        assert_string_equal(a.message, disk_full_message);
        assert_true(timed_call_us(c, full, "barrier", "[2000]", &a) < 50 * MS);
        assert_rejected(a, ERR_NO_SPACE);
        assert_int_equal(rig_call(c, full, "read_index", "[2000]").err, ERR_OK);
        assert_int_equal(rig_call(c, full, "query", get_local).err, ERR_OK);
    }
    a = rig_call(c, leader, "query", "[\"kv\",\"get\",{\"key\":\"other\"}]");
    assert_no_value(a); /* The command had no effect. */
    inject_disk_fault(c, full, SIM_DISK_OK);
    assert_true(cluster_run(c, 2 * SECOND));
    assert_int_equal(rig_call(c, full, "propose", other).err, ERR_OK);
    assert_int_equal(rig_call(c, full, "query", get).err, ERR_OK);
    rig_end(c);
}

static uint64_t requests_sent(struct cluster *c, uint32_t from, uint32_t to)
{
    return sim_net_sent(cluster_net(c), from, to, SIM_FRAME_RPC).frames;
}

static void rejection_is_sent_only_to_forwarding_node(void **ctx)
{
    (void)ctx;
    uint32_t leader;
    struct cluster *c = start(&leader);
    uint32_t asked = (leader + 1) % 3, other = (leader + 2) % 3;
    inject_disk_fault(c, leader, SIM_DISK_FULL);
    write_until_full(c, leader);
    uint64_t to_asked = requests_sent(c, leader, asked), to_other = requests_sent(c, leader, other);
    for (uint64_t i = 1; i <= 10; i++) {
        struct reply a = rig_call(c, asked, "propose", set); /* before leadership moves */
        assert_rejected(a, ERR_NO_SPACE);
        assert_non_null(strstr(a.message, "the disk is full on the leader"));
        assert_int_equal(requests_sent(c, leader, asked), to_asked + i);
    }
    assert_int_equal(requests_sent(c, leader, other), to_other);
    rig_end(c);
}

static void full_follower_disk_does_not_block_commits(void **ctx)
{
    (void)ctx;
    uint32_t leader;
    struct cluster *c = start(&leader);
    uint32_t full = (leader + 1) % 3;
    inject_disk_fault(c, full, SIM_DISK_FULL);
    for (int i = 0; i < 200; i++) {
        assert_int_equal(rig_call(c, leader, "propose", set).err, ERR_OK);
    }
    const struct raft *behind = node_raft(sim_process_node(cluster_host(c, full)));
    assert_true(raft_last_index(behind) + 50 <
                raft_commit_index(node_raft(sim_process_node(cluster_host(c, leader)))));
    assert_int_equal(raft_leader(behind), leader + 1); /* Heartbeats are still processed. */
    inject_disk_fault(c, full, SIM_DISK_OK);
    assert_true(cluster_await_convergence(c, 5 * SECOND));
    rig_end(c);
}

static void check_disk_failure(uint32_t nth)
{
    uint32_t leader;
    struct cluster *c = start(&leader);
    uint32_t host = (leader + nth) % 3;
    inject_disk_fault(c, host, SIM_DISK_FSYNC_FAIL);
    enum { CALLS = 8 };
    struct reply writes[CALLS], reads[CALLS];
    for (int i = 0; i < CALLS; i++) {
        rig_send(c, host, "propose", set, &writes[i]);
        rig_send(c, host, "query", get, &reads[i]);
    }
    for (int i = 0; i < 1000 && sim_process_running(cluster_host(c, host)); i++) {
        assert_true(cluster_run(c, MS));
    }
    struct buffer timeline = {0};
    cluster_timeline(c, 10000, &timeline);
    assert_non_null(strstr(buffer_text(&timeline), "fatal node error"));
    buffer_close(&timeline);
    assert_true(cluster_run(c, 5 * SECOND));
    for (int i = 0; i < CALLS; i++) {
        assert_int_equal(writes[i].count, 1); /* Each write gets exactly one reply. */
        assert_true(writes[i].err == ERR_OK || writes[i].err == ERR_OUTCOME_UNKNOWN);
        assert_int_equal(reads[i].count, 1);
        assert_true(reads[i].err == ERR_OK || reads[i].err == ERR_SHUTDOWN);
    }
    assert_true(sim_process_down(cluster_host(c, host))); /* There is no automatic restart. */
    uint32_t next = cluster_leader(c);
    assert_true(next != CLUSTER_NO_HOST && next != host);
    assert_int_equal(rig_call(c, next, "propose", set).err, ERR_OK);
    cluster_boot_all(c); /* Restart with a working disk. */
    assert_true(cluster_await_convergence(c, 5 * SECOND));
    rig_end(c);
}

static void disk_failure_completes_pending_calls_and_exits(void **ctx)
{
    (void)ctx;
    check_disk_failure(0);
    check_disk_failure(1);
}

/* Between a disk failure and process exit, the node must make no promises and reject all
 * requests. */
static void failed_node_accepts_no_new_work(void **ctx)
{
    (void)ctx;
    uint32_t leader;
    struct cluster *c = start(&leader);
    struct node *n = sim_process_node(cluster_host(c, leader));
    const struct errmsg errmsg = {"fdatasync failed"};
    node_on_disk_failed(n, ERR_IO, &errmsg);
    assert_int_equal(raft_role(node_raft(n)) == RAFT_LEADER, false);
    struct reply write, read;
    rig_send(c, leader, "propose", set, &write);
    rig_send(c, leader, "query", get, &read);
    node_round_end(n);
    assert_rejected(write, ERR_SHUTDOWN);
    assert_rejected(read, ERR_SHUTDOWN);
    assert_true(cluster_run(c, SECOND));
    assert_true(sim_process_down(cluster_host(c, leader)));
    rig_end(c);
}

static void missing_file_is_not_mistaken_for_removal(void **ctx)
{
    (void)ctx;
    uint32_t leader;
    struct cluster *c = start(&leader);
    const struct errmsg errmsg = {"cannot open the segment"};
    node_on_disk_failed(sim_process_node(cluster_host(c, leader)), ERR_NOT_FOUND, &errmsg);
    assert_true(cluster_run(c, SECOND));
    assert_true(sim_process_down(cluster_host(c, leader)));
    assert_false(sim_process_removed(cluster_host(c, leader)));
    rig_end(c);
}

static void deferred_write_is_retried_on_an_idle_node(void **state)
{
    (void)state;
    struct cluster *c = rig_start(1);
    sim_fs_fail(sim_process_disk(cluster_host(c, 0)), SIM_FS_WRITE, 1, ERR_BUSY);
    assert_int_equal(rig_call(c, 0, "propose", set).err, ERR_OK);
    rig_end(c);
}

/* Overwrites one key with 500-byte values, and returns the number of rejected writes. */
static unsigned overwrite(struct cluster *c, unsigned count)
{
    char params[600];
    unsigned rejected = 0;
    for (unsigned i = 0; i < count; i++) {
        snprintf(params, sizeof params, "[\"kv\",\"set\",{\"key\":\"k\",\"value\":[\"%0500u\"]}]",
                 i);
        rejected +=
            rig_call(c, cluster_await_leader(c, 5 * SECOND), "propose", params).err != ERR_OK;
    }
    return rejected;
}

static struct sim_fs *disk_of(struct cluster *c, uint32_t host)
{
    return sim_process_disk(cluster_host(c, host));
}

static struct cluster *start_with_retention(struct node_snapshot_options snapshot)
{
    struct cluster_options o = cluster_defaults(7);
    o.segment_bytes = 64 << 10;
    o.snapshot = snapshot;
    return rig_start_with(&o);
}

static void retained_log_is_bounded_in_bytes(void **ctx)
{
    (void)ctx;
    struct cluster *c = start_with_retention((struct node_snapshot_options){
        .bytes = 50000, .keep_entries = 10000, .keep_bytes = 100000});
    assert_int_equal(overwrite(c, 1000), 0);
    for (uint32_t i = 0; i < 3; i++) {
        struct store_status disk;
        store_status(node_of(c, i)->store, &disk);
        assert_in_range(disk.log_bytes, 100000, 200000);
    }
    rig_end(c);
}

static void log_is_compacted_before_the_disk_is_full(void **ctx)
{
    (void)ctx;
    struct cluster *c = start_with_retention(
        (struct node_snapshot_options){.keep_entries = 10000, .keep_bytes = 1 << 30});
    for (uint32_t i = 0; i < 3; i++) {
        sim_fs_set_capacity(disk_of(c, i), 1 << 20);
    }
    assert_int_equal(overwrite(c, 3000), 0);
    rig_end(c);
}

/* Release 0.2.0 could leave every node with a long log, no spare segment and no free byte. */
static void cluster_recovers_from_disks_filled_by_the_log(void **ctx)
{
    (void)ctx;
    struct cluster *c = start_with_retention((struct node_snapshot_options){
        .entries = 100, .keep_entries = 10000, .keep_bytes = 1 << 30});
    assert_int_equal(overwrite(c, 1000), 0);
    for (uint32_t i = 0; i < 3; i++) {
        assert_int_equal(node_of(c, i)->compacted_index, 0);
        inject_disk_fault(c, i, SIM_DISK_FULL);
    }
    overwrite(c, 500);
    assert_true(cluster_run(c, 5 * SECOND));
    assert_int_equal(overwrite(c, 1000), 0);
    rig_end(c);
}

static void new_leader_commits_its_no_op_on_full_disks(void **ctx)
{
    (void)ctx;
    uint32_t leader;
    struct cluster *c = start(&leader);
    write_until_all_are_full(c);
    leader = cluster_leader(c);
    raft_term term = cluster_term(c);
    cluster_isolate(c, leader);
    assert_true(cluster_run(c, 5 * SECOND));
    struct node *follower = node_of(c, (leader + 1) % 3);
    assert_true(raft_current_term(follower->raft) > term);
    assert_int_equal(raft_term_at(follower->raft, follower->apply.last_applied),
                     raft_current_term(follower->raft));
    rig_end(c);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(new_leader_commits_its_no_op_on_full_disks),
        cmocka_unit_test(retained_log_is_bounded_in_bytes),
        cmocka_unit_test(log_is_compacted_before_the_disk_is_full),
        cmocka_unit_test(cluster_recovers_from_disks_filled_by_the_log),
        cmocka_unit_test(full_cluster_rejects_only_commands),
        cmocka_unit_test(leader_with_full_disk_transfers_leadership),
        cmocka_unit_test(briefly_full_disk_causes_no_transfer),
        cmocka_unit_test(failed_transfers_back_off),
        cmocka_unit_test(node_with_full_disk_rejects_requests_early),
        cmocka_unit_test(rejection_is_sent_only_to_forwarding_node),
        cmocka_unit_test(full_follower_disk_does_not_block_commits),
        cmocka_unit_test(disk_failure_completes_pending_calls_and_exits),
        cmocka_unit_test(failed_node_accepts_no_new_work),
        cmocka_unit_test(missing_file_is_not_mistaken_for_removal),
        cmocka_unit_test(deferred_write_is_retried_on_an_idle_node),
    };
    return cmocka_run_group_tests_name("node/disk_faults", tests, NULL, NULL);
}
