/* Tests that sessions expire by cluster time, at the same entry on every node, regardless of leader
 * changes and local clocks. */
#include "rig.h"

enum { TTL_MS = 20 * 1000, OUTCOMES = 64 };

/* Outcomes of the commands that one host applied. */
struct seen {
    struct {
        raft_index index;
        enum err outcome;
        bool duplicate;
    } at[OUTCOMES];
    uint32_t count;
};

static void on_applied(void *ctx, uint32_t host, struct raft_pos pos, const struct entry *entry,
                       enum err outcome, bool duplicate)
{
    struct seen *s = (struct seen *)ctx + host;
    if (entry->kind == ENTRY_COMMAND && s->count < OUTCOMES) {
        s->at[s->count].index = pos.index;
        s->at[s->count].outcome = outcome;
        s->at[s->count++].duplicate = duplicate;
    }
}

static uint32_t count_expired(const struct seen *s)
{
    uint32_t count = 0;
    for (uint32_t i = 0; i < s->count; i++) {
        count += s->at[i].outcome == ERR_EXPIRED;
    }
    return count;
}

static const char load_counter[] =
    "[\"return { name='counter', version=3, init=function(st) st.n=0 end, apply={"
    " add=function(st,a) st.n=st.n+a; return st.n end },"
    " query={ get=function(st) return st.n end } }\"]";
static const char add[] = "[\"counter\",\"add\",1,{\"timeout_ms\":60000}]";

/* Transfers leadership and runs until the existing sessions have expired. */
static void expire_sessions(struct cluster *c, uint32_t leader, uint32_t next)
{
    cluster_transfer(c, leader, next);
    assert_true(cluster_run(c, (TTL_MS + 1000) * MS));
    assert_int_equal(cluster_leader(c), next);
}

/* A follower is partitioned with an undelivered command. Its session expires while leadership
 * changes twice. All nodes must reject the resent command. The follower then opens a new session,
 * and the command is applied exactly once. */
static void expired_session_is_rejected_consistently_across_leader_changes(void **ctx)
{
    (void)ctx;
    static struct seen seen[3];
    memset(seen, 0, sizeof seen);
    struct cluster_options o = cluster_defaults(9);
    o.session_ttl_ms = TTL_MS;
    o.applied = on_applied;
    o.observer_ctx = seen;
    struct cluster *c = rig_start_with(&o);
    uint32_t leader = cluster_leader(c), origin = (leader + 1) % 3, third = (leader + 2) % 3;
    assert_int_equal(rig_call(c, leader, "load", load_counter).err, ERR_OK);
    assert_reply(rig_call(c, origin, "propose", add), "1");
    assert_true(cluster_run(c, SECOND));

    cluster_isolate(c, origin);
    struct reply a;
    rig_send(c, origin, "propose", add, &a);
    assert_true(cluster_run(c, SECOND));
    expire_sessions(c, leader, third);
    assert_reply(rig_call(c, third, "propose", add), "2");
    assert_int_equal(count_expired(&seen[third]), 0);

    cluster_heal(c);
    sim_process_terminate(cluster_host(c, third), SIM_END_GUARDIAN);
    rig_await(c, &a, 10 * SECOND);
    assert_reply(a, "3");
    cluster_boot_all(c);
    assert_true(cluster_run(c, 3 * SECOND));
    assert_true(cluster_await_convergence(c, 5 * SECOND)); /* Also compares state hashes. */
    assert_int_equal(count_expired(&seen[origin]), 1);
    assert_int_equal(count_expired(&seen[leader]), 1);
    assert_int_equal(seen[origin].count, seen[leader].count);
    for (uint32_t i = 0; i < seen[origin].count; i++) { /* Outcomes must match entry by entry. */
        assert_int_equal(seen[origin].at[i].index, seen[leader].at[i].index);
        assert_int_equal(seen[origin].at[i].outcome, seen[leader].at[i].outcome);
        assert_int_equal(seen[origin].at[i].duplicate, seen[leader].at[i].duplicate);
    }
    assert_reply(rig_call(c, third, "query", "[\"counter\",\"get\"]"), "3");
    rig_end(c);
}

/* The command is applied before the session expires, but the follower does not learn the outcome.
 * The command must not be applied again under a new session. */
static void command_applied_before_expiry_is_not_repeated(void **ctx)
{
    (void)ctx;
    struct cluster_options o = cluster_defaults(9);
    o.session_ttl_ms = TTL_MS;
    struct cluster *c = rig_start_with(&o);
    uint32_t leader = cluster_leader(c), origin = (leader + 1) % 3, third = (leader + 2) % 3;
    assert_int_equal(rig_call(c, leader, "load", load_counter).err, ERR_OK);
    assert_reply(rig_call(c, origin, "propose", add), "1");
    assert_true(cluster_run(c, SECOND));

    sim_net_cut(cluster_net(c), leader, origin, true); /* One-way partition. */
    sim_net_cut(cluster_net(c), third, origin, true);
    struct reply a;
    rig_send(c, origin, "propose", add, &a);
    assert_true(cluster_run(c, 20 * MS));
    assert_reply(rig_call(c, leader, "query", "[\"counter\",\"get\"]"), "2");
    expire_sessions(c, leader, third);
    assert_reply(rig_call(c, third, "propose", add), "3");
    sim_process_terminate(cluster_host(c, third), SIM_END_GUARDIAN);
    cluster_heal(c);
    rig_await(c, &a, 10 * SECOND);
    assert_reply(a, "2"); /* The follower applies the entry before the expiry. */
    cluster_boot_all(c);
    assert_true(cluster_run(c, 3 * SECOND));
    assert_true(cluster_await_convergence(c, 5 * SECOND));
    assert_reply(rig_call(c, origin, "query", "[\"counter\",\"get\"]"), "3");
    rig_end(c);
}

/* Forwards a command through a follower and partitions it before the outcome is known. When the
 * follower reconnects, forget_ms have passed and a snapshot has replaced the entry. */
static struct reply propose_and_catch_up_by_snapshot(const char *command, uint64_t forget_ms,
                                                     struct reply *count)
{
    struct cluster_options o = cluster_defaults(1);
    o.session_ttl_ms = TTL_MS;
    o.snapshot =
        (struct node_snapshot_options){.entries = 10, .keep_entries = 1, .keep_bytes = 1 << 20};
    struct cluster *c = rig_start_with(&o);
    uint32_t leader = cluster_leader(c), origin = (leader + 1) % 3;
    assert_int_equal(rig_call(c, leader, "load", load_counter).err, ERR_OK);
    assert_reply(rig_call(c, origin, "propose", add), "1");
    assert_true(cluster_run(c, SECOND));

    sim_net_cut(cluster_net(c), leader, origin, true); /* One-way partition. */
    struct reply a;
    rig_send(c, origin, "propose", command, &a);
    assert_true(cluster_run(c, 20 * MS));
    assert_reply(rig_call(c, leader, "query", "[\"counter\",\"get\"]"), "2");
    cluster_isolate(c, origin);
    assert_true(cluster_run(c, forget_ms * MS));
    for (int i = 0; i < 30; i++) {
        assert_int_equal(rig_call(c, cluster_leader(c), "propose", add).err, ERR_OK);
    }
    cluster_heal(c);
    rig_await(c, &a, 20 * SECOND);
    assert_true(cluster_run(c, 3 * SECOND));
    *count = rig_call(c, origin, "query", "[\"counter\",\"get\"]");
    rig_end(c);
    return a;
}

static const char add_with_key[] =
    "[\"counter\",\"add\",1,{\"timeout_ms\":60000,\"idempotency_key\":\"7\"}]";

static void command_with_unknown_outcome_is_not_resubmitted(void **ctx)
{
    (void)ctx;
    static const char *const commands[] = {add, add_with_key};
    for (int i = 0; i < 2; i++) {
        struct reply count;
        struct reply a = propose_and_catch_up_by_snapshot(commands[i], 2 * TTL_MS, &count);
        assert_rejected(a, ERR_OUTCOME_UNKNOWN);
        assert_reply(count, "32");
    }
}

static void outcome_is_recovered_from_snapshot(void **ctx)
{
    (void)ctx;
    /* The session survives, but the leader stops retaining entries for the follower. */
    const uint64_t partition_ms = TTL_MS / 2;
    struct reply count;
    struct reply a = propose_and_catch_up_by_snapshot(add_with_key, partition_ms, &count);
    assert_reply(a, "2");
    assert_reply(count, "32");
    a = propose_and_catch_up_by_snapshot(add, partition_ms, &count);
    assert_rejected(a, ERR_OUTCOME_UNKNOWN); /* Applied, but results are kept only for keys. */
    assert_reply(count, "32");
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(expired_session_is_rejected_consistently_across_leader_changes),
        cmocka_unit_test(command_with_unknown_outcome_is_not_resubmitted),
        cmocka_unit_test(outcome_is_recovered_from_snapshot),
        cmocka_unit_test(command_applied_before_expiry_is_not_repeated),
    };
    return cmocka_run_group_tests_name("node/session_expiry", tests, NULL, NULL);
}
