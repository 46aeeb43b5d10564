/* Tests replies that arrive after a process restart or after a snapshot has replaced the log. */
#include "rig.h"

static const char get_x[] = "[\"kv\",\"get\",{\"key\":\"x\"},{\"timeout_ms\":9000}]";

/* Waits until the node on `host` has applied `index`. */
static void await_applied(struct cluster *c, uint32_t host, raft_index index)
{
    for (int i = 0; i < 200; i++) {
        const struct node *n = sim_process_node(cluster_host(c, host));
        if (n != NULL && node_last_applied(n) >= index) {
            return;
        }
        assert_true(cluster_run(c, MS / 2));
    }
    fail_msg("n%u has not applied %u", host + 1, (unsigned)index);
}

/* A ReadIndex reply is delayed by 140 ms. Meanwhile the follower restarts, x changes, and the
 * follower sends a new ReadIndex request. Regression test from the swarm: the old reply was matched
 * to the new request, which caused a stale read. */
static void reply_to_previous_incarnation_is_ignored(void **ctx)
{
    (void)ctx;
    struct cluster_options o = cluster_defaults(3);
    o.datagrams = true; /* Frames can be delivered to a restarted process. */
    struct cluster *c = rig_start_with(&o);
    uint32_t leader = cluster_leader(c);
    uint32_t follower = (leader + 1) % 3;
    struct sim_net_rule *path = sim_net_rule(cluster_net(c), leader, follower);
    const struct sim_net_rule healthy = *path;
    assert_int_equal(
        rig_call(c, leader, "propose", "[\"kv\",\"set\",{\"key\":\"x\",\"value\":1}]").err, ERR_OK);
    assert_true(cluster_run(c, 200 * MS));
    raft_index first = node_last_applied(sim_process_node(cluster_host(c, leader)));

    path->latency = (struct sim_span){.min_us = 140 * MS, .max_us = 140 * MS + 1};
    struct reply to_predecessor;
    rig_send(c, follower, "query", get_x, &to_predecessor);
    assert_true(cluster_run(c, 8 * MS)); /* The reply is now in flight. */
    *path = healthy;
    sim_process_terminate(cluster_host(c, follower), SIM_END_CRASH);
    await_applied(c, follower, first);

    path->loss = 1;
    assert_int_equal(
        rig_call(c, leader, "propose", "[\"kv\",\"set\",{\"key\":\"x\",\"value\":2}]").err, ERR_OK);
    struct reply to_successor;
    rig_send(c, follower, "query", get_x, &to_successor);
    assert_true(cluster_run(c, 100 * MS));
    assert_int_equal(to_successor.count, 0);
    *path = healthy;
    rig_await(c, &to_successor, 5 * SECOND);
    assert_non_null(strstr(to_successor.result, "\"value\":2"));
    rig_end(c);
}

static void drop_acknowledgments(struct cluster *c, uint32_t from, uint32_t to)
{
    const struct sim_net_drop all = {
        .types = 1u << RAFT_MESSAGE_APPEND_REPLY, .probability = 1, .count = UINT64_MAX};
    sim_net_drop(cluster_net(c), from, to, &all);
}

/* The leader proposes a membership change and is partitioned. The other nodes commit the change,
 * and the old leader receives a snapshot instead of the entry. */
static void change_covered_by_snapshot_is_not_reported_as_failed(void **ctx)
{
    (void)ctx;
    struct cluster_options o = cluster_defaults(7);
    o.snapshot.keep_entries = 0;
    struct cluster *c = rig_start_with(&o);
    uint32_t leader = cluster_leader(c);
    drop_acknowledgments(c, (leader + 1) % 3, leader);
    drop_acknowledgments(c, (leader + 2) % 3, leader);
    struct reply a;
    rig_send(c, leader, "members_add", "[\"n9\",\"n9:1\",60000]", &a);
    assert_true(cluster_run(c, 20 * MS));
    cluster_isolate(c, leader);
    assert_true(cluster_run(c, 5 * SECOND));
    uint32_t next = cluster_leader(c);
    assert_int_not_equal(next, leader);
    assert_non_null(strstr(rig_call(c, next, "members", "[]").result, "n9"));
    assert_int_equal(rig_call(c, next, "snapshot", "[]").err, ERR_OK);
    cluster_heal(c);
    rig_await(c, &a, 10 * SECOND);
    assert_string_equal(err_name(a.err), "outcome_unknown");
    rig_end(c);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(reply_to_previous_incarnation_is_ignored),
        cmocka_unit_test(change_covered_by_snapshot_is_not_reported_as_failed),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
