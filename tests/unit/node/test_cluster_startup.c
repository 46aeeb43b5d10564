/* Tests requests that reach a new cluster before it has a leader or a state machine. */
#include "rig.h"

enum { SEEDS = 20 };

static const char get[] = "[\"kv\",\"get\",{\"key\":\"k\"}]";
static const char get_by_lease[] = "[\"kv\",\"get\",{\"key\":\"k\"},{\"read\":\"lease\"}]";
static const char set[] = "[\"kv\",\"set\",{\"key\":\"k\",\"value\":1}]";

static struct cluster *boot(uint64_t seed)
{
    struct cluster_options o = cluster_defaults(seed);
    struct cluster *c = cluster_new(&o);
    for (uint32_t host = 0; host < 3; host++) {
        cluster_isolate(c, host);
    }
    cluster_boot_all(c);
    assert_true(cluster_run(c, 20 * MS)); /* All nodes are running, but none is the leader yet. */
    assert_int_equal(cluster_leader(c), CLUSTER_NO_HOST);
    cluster_heal(c);
    return c;
}

/* A new cluster has no previous leader, so it need not wait for an election timeout. */
static void new_cluster_elects_leader_immediately(void **ctx)
{
    (void)ctx;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster_options o = cluster_defaults(seed);
        o.raft.election_min_us = 10 * SECOND;
        o.raft.election_max_us = 11 * SECOND;
        struct cluster *c = cluster_new(&o);
        cluster_boot_all(c);
        assert_int_not_equal(cluster_await_leader(c, SECOND), CLUSTER_NO_HOST);
        rig_end(c);
    }
}

/* Sends requests to every node before the first election. */
static void requests_before_election_wait_for_machine(void **ctx)
{
    (void)ctx;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster *c = boot(seed);
        struct reply reads[3], by_lease[3], writes[3];
        for (uint32_t i = 0; i < 3; i++) {
            rig_send(c, i, "query", get, &reads[i]);
            rig_send(c, i, "query", get_by_lease, &by_lease[i]);
            rig_send(c, i, "propose", set, &writes[i]);
        }
        for (uint32_t i = 0; i < 3; i++) {
            rig_await(c, &reads[i], 5 * SECOND);
            rig_await(c, &by_lease[i], 5 * SECOND);
            rig_await(c, &writes[i], 5 * SECOND);
            assert_string_equal(reads[i].message, "");
            assert_string_equal(by_lease[i].message, "");
            assert_string_equal(writes[i].message, "");
        }
        rig_end(c);
    }
}

/* The leader's no-op entry commits before the state machine is installed. Reads must not run in
 * between. */
static void reads_after_election_wait_for_machine(void **ctx)
{
    (void)ctx;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster *c = boot(seed);
        while (cluster_leader(c) == CLUSTER_NO_HOST) {
            assert_true(cluster_run(c, 100));
        }
        static struct reply a[3 * 40];
        for (int i = 0; i < 40; i++) {
            for (uint32_t host = 0; host < 3; host++) {
                rig_send(c, host, "query", i % 2 == 0 ? get : get_by_lease, &a[3 * i + (int)host]);
            }
            assert_true(cluster_run(c, 250));
        }
        for (int i = 0; i < 3 * 40; i++) {
            rig_await(c, &a[i], SECOND);
            assert_no_value(a[i]);
        }
        rig_end(c);
    }
}

/* Requests wait for the built-in state machine only until its installation fails. */
static void failed_install_does_not_block_requests(void **ctx)
{
    (void)ctx;
    static const char source[] = "return { name='kv', version=1, init=function(st) error('no') end,"
                                 " apply={}, query={} }";
    struct cluster_options o = cluster_defaults(5);
    o.kv_source = source;
    o.kv_source_size = sizeof source - 1;
    struct cluster *c = rig_start_with(&o);
    struct reply a = rig_call(c, cluster_leader(c), "query", get);
    assert_rejected(a, ERR_NOT_FOUND);
    assert_non_null(strstr(a.message, "unknown state machine"));
    struct reply barrier = rig_call(c, cluster_leader(c), "barrier", "[]");
    assert_int_equal(barrier.err, ERR_OK);
    rig_end(c);
}

/* A test can submit a command between the election and the end of that round. */
static void submitted_command_is_ordered_after_install(void **ctx)
{
    (void)ctx;
    struct cluster *c = boot(3);
    while (cluster_leader(c) == CLUSTER_NO_HOST) {
        assert_true(world_step(cluster_world(c), UINT64_MAX));
    }
    struct node *n = sim_process_node(cluster_host(c, cluster_leader(c)));
    struct raft_pos at;
    assert_int_equal(node_submit(n, bytes_of_string("first"), &at), ERR_OK);
    assert_int_equal(at.index, 3); /* After the no-op and the installation entry. */
    sim_process_after_event(cluster_host(c, cluster_leader(c)));
    assert_true(cluster_run(c, SECOND));
    rig_end(c);
}

/* The start fails at each of its disk operations in turn, also after the store has been opened. */
static void first_start_can_be_interrupted_anywhere(void **ctx)
{
    (void)ctx;
    bool has_started = false;
    for (uint64_t operations = 1; !has_started; operations++) {
        struct cluster_options o = cluster_defaults(operations);
        struct cluster *c = cluster_new(&o);
        sim_process_crash_in_recovery(cluster_host(c, 0), operations);
        cluster_boot_all(c);
        assert_true(cluster_run(c, 20 * MS));
        has_started = sim_process_node(cluster_host(c, 0)) != NULL;
        if (!has_started) {
            sim_process_boot(cluster_host(c, 0));
            assert_true(cluster_run(c, 20 * MS));
        }
        assert_int_not_equal(cluster_await_leader(c, 5 * SECOND), CLUSTER_NO_HOST);
        assert_int_equal(rig_call(c, 0, "propose", set).err, ERR_OK);
        rig_end(c);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(new_cluster_elects_leader_immediately),
        cmocka_unit_test(requests_before_election_wait_for_machine),
        cmocka_unit_test(reads_after_election_wait_for_machine),
        cmocka_unit_test(submitted_command_is_ordered_after_install),
        cmocka_unit_test(failed_install_does_not_block_requests),
        cmocka_unit_test(first_start_can_be_interrupted_anywhere),
    };
    return cmocka_run_group_tests_name("node/cluster_startup", tests, NULL, NULL);
}
