/* Answers that come late: to a question of a process that is no more, and from a log that has gone. */
#include "rig.h"

static const char get_x[] = "[\"kv\",\"get\",{\"key\":\"x\"},{\"timeout_ms\":9000}]";

/* Waits until the host runs a process that has applied that much. */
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

/* A follower asks its leader which index a read must see. The answer is on its way for 140 ms; by
 * then the follower is another process, which waits for the answer to a question of its own, and x
 * has changed. Found by the swarm: the late answer was taken for the new one, and the read was
 * stale. */
static void an_reply_to_a_predecessor_replies_nothing(void **ctx)
{
    (void)ctx;
    struct cluster_options o = cluster_defaults(3);
    o.datagrams = true; /* frames may outlive the process that they were meant for */
    struct cluster *c = rig_start_with(&o);
    uint32_t leader = cluster_leader(c);
    uint32_t follower = (leader + 1) % 3;
    struct sim_net_rule *path = sim_net_rule(cluster_net(c), leader, follower);
    const struct sim_net_rule sound = *path;
    assert_int_equal(
        rig_call(c, leader, "propose", "[\"kv\",\"set\",{\"key\":\"x\",\"value\":1}]").err, ERR_OK);
    assert_true(cluster_run(c, 200 * MS));
    raft_index first = node_last_applied(sim_process_node(cluster_host(c, leader)));

    path->latency = (struct sim_span){.min_us = 140 * MS, .max_us = 140 * MS + 1};
    struct reply to_predecessor;
    rig_ask(c, follower, "query", get_x, &to_predecessor);
    assert_true(cluster_run(c, 8 * MS)); /* asked, and answered */
    *path = sound;
    sim_process_terminate(cluster_host(c, follower), SIM_END_CRASH);
    await_applied(c, follower, first);

    path->loss = 1;
    assert_int_equal(
        rig_call(c, leader, "propose", "[\"kv\",\"set\",{\"key\":\"x\",\"value\":2}]").err, ERR_OK);
    struct reply to_successor;
    rig_ask(c, follower, "query", get_x, &to_successor);
    assert_true(cluster_run(c, 100 * MS));
    assert_int_equal(to_successor.count, 0);
    *path = sound;
    rig_await(c, &to_successor, 5 * SECOND);
    assert_non_null(strstr(to_successor.result, "\"value\":2"));
    rig_end(c);
}

static void lose_acknowledgements(struct cluster *c, uint32_t from, uint32_t to)
{
    const struct sim_net_drop all = {
        .types = 1u << RAFT_MESSAGE_APPEND_REPLY, .probability = 1, .count = UINT64_MAX};
    sim_net_drop(cluster_net(c), from, to, &all);
}

/* The leader proposes a change and is cut off. The others commit it, and give the old leader a
 * snapshot, in which that entry cannot be seen. */
static void a_change_behind_a_snapshot_is_not_called_undone(void **ctx)
{
    (void)ctx;
    struct cluster_options o = cluster_defaults(7);
    o.snapshot.keep_entries = 0;
    struct cluster *c = rig_start_with(&o);
    uint32_t leader = cluster_leader(c);
    lose_acknowledgements(c, (leader + 1) % 3, leader);
    lose_acknowledgements(c, (leader + 2) % 3, leader);
    struct reply a;
    rig_ask(c, leader, "members_add", "[\"n9\",\"n9:1\",60000]", &a);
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
        cmocka_unit_test(an_reply_to_a_predecessor_replies_nothing),
        cmocka_unit_test(a_change_behind_a_snapshot_is_not_called_undone),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
