/* Tests requests that are blocked by client backpressure or by a leader that cannot commit. */
#include "rig.h"

#include "auth/budget.h"
#include "wire/writer.h"

struct caller {
    struct reply reply;
    bool takes;
};

static void on_reply(void *ctx, const struct node_reply *reply)
{
    struct caller *c = ctx;
    rig_on_reply(&c->reply, reply);
}

static bool takes(void *ctx)
{
    return ((const struct caller *)ctx)->takes;
}

static struct node *node_of(struct cluster *c, uint32_t host)
{
    return sim_process_node(cluster_host(c, host));
}

static void call_with_backpressure(struct node *n, const char *method, const char *params,
                                   struct caller *caller)
{
    struct buffer encoded = {0};
    assert_int_equal(json_to_msgpack(bytes_of_string(params), &encoded, NULL), ERR_OK);
    node_call_from(n, bytes_of_string(method), buffer_bytes(&encoded),
                   &(struct node_caller){.reply = on_reply, .ctx = caller, .can_receive = takes});
    buffer_close(&encoded);
}

static void get(struct cluster *c, uint32_t host, const char *level, struct caller *caller)
{
    char params[128];
    snprintf(params, sizeof params,
             "[\"kv\",\"get\",{\"key\":\"k\"},{\"read\":\"%s\",\"timeout_ms\":500}]", level);
    *caller = (struct caller){.takes = false};
    call_with_backpressure(node_of(c, host), "query", params, caller);
}

static void backpressure_blocks_only_that_callers_reads(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    uint32_t leader = cluster_leader(c);
    struct caller callers[4];
    const char *levels[] = {"linearizable", "lease", "local", "local"};
    for (int i = 0; i < 4; i++) {
        get(c, (leader + (i & 1)) % 3, levels[i], &callers[i]);
    }
    assert_true(cluster_run(c, 3 * SECOND)); /* beyond their timeout */
    for (int i = 0; i < 4; i++) {
        assert_int_equal(callers[i].reply.count, 0);
    }
    assert_no_value(rig_call(c, leader, "query", "[\"kv\",\"get\",{\"key\":\"k\"}]"));
    for (int i = 0; i < 4; i++) {
        callers[i].takes = i != 2;
    }
    node_drained(node_of(c, leader));
    node_drained(node_of(c, (leader + 1) % 3));
    assert_true(cluster_run(c, 100 * MS));
    for (int i = 0; i < 4; i++) {
        assert_int_equal(callers[i].reply.count, i != 2);
        assert_int_equal(callers[i].reply.err, ERR_OK);
    }
    /* The blocked read does not delay a graceful shutdown. */
    sim_process_stop(cluster_host(c, leader));
    assert_true(cluster_run(c, 400 * MS));
    assert_true(sim_process_down(cluster_host(c, leader)));
    assert_int_equal(callers[2].reply.count, 1);
    assert_int_equal(callers[2].reply.err, ERR_SHUTDOWN);
    rig_end(c);
}

/* The caller becomes writable at the same moment that the read's deadline is checked. */
static void deferred_read_does_not_time_out_on_resume(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(1);
    struct caller caller;
    get(c, 0, "local", &caller);
    assert_true(cluster_run(c, 100 * MS));
    sim_process_pause(cluster_host(c, 0));
    assert_true(cluster_run(c, 3 * SECOND));
    caller.takes = true;
    node_drained(node_of(c, 0));
    sim_process_resume(cluster_host(c, 0));
    assert_true(cluster_run(c, 100 * MS));
    assert_int_equal(caller.reply.count, 1);
    assert_int_equal(caller.reply.err, ERR_OK);
    rig_end(c);
}

static void deferred_read_times_out_once_it_waits_for_a_write(void **ctx)
{
    (void)ctx;
    static const struct {
        const char *method, *params;
        enum err err;
    } reads[] = {
        {"query", "[\"kv\",\"get\",{\"key\":\"k\"},{\"changed_from\":0,\"timeout_ms\":500}]",
         ERR_TIMEOUT},
        {"changes", "[\"k\",1,500]", ERR_OK},
    };
    struct cluster *c = rig_start(1);
    for (size_t i = 0; i < sizeof reads / sizeof reads[0]; i++) {
        struct caller caller = {.takes = false};
        call_with_backpressure(node_of(c, 0), reads[i].method, reads[i].params, &caller);
        assert_true(cluster_run(c, 100 * MS));
        caller.takes = true;
        node_drained(node_of(c, 0));
        assert_true(cluster_run(c, 300 * MS));
        assert_int_equal(caller.reply.count, 0);
        assert_true(cluster_run(c, 200 * MS));
        assert_int_equal(caller.reply.count, 1);
        assert_int_equal(caller.reply.err, reads[i].err);
    }
    rig_end(c);
}

static void query_at_index(struct cluster *c, uint32_t host, const char *level, raft_index index,
                           unsigned timeout_ms, struct reply *a)
{
    char params[160];
    snprintf(params, sizeof params,
             "[\"kv\",\"get\",{\"key\":\"k\"},"
             "{\"read\":\"%s\",\"index\":%llu,\"timeout_ms\":%u}]",
             level, (unsigned long long)index, timeout_ms);
    rig_send(c, host, "query", params, a);
}

static void query_waits_for_minimum_index(void **ctx)
{
    (void)ctx;
    const char *set = "[\"kv\",\"set\",{\"key\":\"k\",\"value\":1}]";
    static const char *const levels[] = {"local", "linearizable", "lease"};
    struct cluster *c = rig_start(3);
    struct reply long_poll[9], late, there;
    raft_index next = raft_last_index(node_raft(node_of(c, cluster_leader(c)))) + 1;
    for (uint32_t i = 0; i < 9; i++) {
        query_at_index(c, i % 3, levels[i / 3], next, 60000, &long_poll[i]);
    }
    query_at_index(c, 0, "local", next + 100, 5000, &late);
    query_at_index(c, 1, "local", next - 1, 60000, &there);
    assert_true(cluster_run(c, 2 * SECOND));
    assert_no_value(there);
    for (uint32_t i = 0; i < 9; i++) {
        assert_int_equal(long_poll[i].count, 0);
    }
    assert_int_equal(rig_call(c, 0, "propose", set).err, ERR_OK);
    assert_true(cluster_run(c, 200 * MS));
    for (uint32_t i = 0; i < 9; i++) {
        assert_int_equal(long_poll[i].count, 1);
        assert_non_null(strstr(long_poll[i].result, "\"value\":1"));
    }
    assert_int_equal(late.count, 0);
    assert_true(cluster_run(c, 5 * SECOND));
    assert_rejected(late, ERR_TIMEOUT);
    rig_end(c);
}

static void long_poll_does_not_delay_shutdown(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    uint32_t host = (cluster_leader(c) + 1) % 3;
    struct reply a;
    query_at_index(c, host, "local", INT64_MAX, 60000, &a);
    assert_true(cluster_run(c, 100 * MS));
    sim_process_stop(cluster_host(c, host));
    assert_true(cluster_run(c, 400 * MS));
    assert_true(sim_process_down(cluster_host(c, host)));
    assert_rejected(a, ERR_SHUTDOWN);
    rig_end(c);
}

/* Nothing can commit, because one follower is down and the forwarding follower's disk is stalled.
 * The forwarding follower cannot tell whether the leader received its command. */
static void forwarding_retries_back_off(void **ctx)
{
    (void)ctx;
    const char *set = "[\"kv\",\"set\",{\"key\":\"k\",\"value\":1},{\"timeout_ms\":30000}]";
    struct cluster *c = rig_start(3);
    uint32_t leader = cluster_leader(c), asked = (leader + 1) % 3;
    assert_int_equal(rig_call(c, asked, "propose", set).err, ERR_OK);
    sim_process_terminate(cluster_host(c, (leader + 2) % 3), SIM_END_HOST);
    sim_executor_stall(sim_process_executor(cluster_host(c, asked)), 20 * SECOND);
    raft_index before = raft_last_index(node_raft(node_of(c, leader)));
    struct reply a;
    rig_send(c, asked, "propose", set, &a);
    assert_true(cluster_run(c, 20 * SECOND));
    raft_index grown = raft_last_index(node_raft(node_of(c, leader))) - before;
    assert_in_range(grown, 3, 8);
    rig_await(c, &a, 5 * SECOND);
    assert_int_equal(a.err, ERR_OK);
    cluster_boot_all(c);
    assert_true(cluster_await_convergence(c, 5 * SECOND));
    rig_end(c);
}

/* A long poll that counts how often the node is about to run it. */
struct poll {
    struct reply reply; /* must be first */
    int runs;
};

static bool count_run(void *ctx)
{
    ((struct poll *)ctx)->runs++;
    return true;
}

static void start_poll(struct cluster *c, const char *prefix, int timeout_ms, struct poll *poll)
{
    struct buffer params = {0};
    write_array(&params, 3);
    write_text(&params, prefix);
    write_u64(&params, node_last_applied(node_of(c, 0)) + 1);
    write_i64(&params, timeout_ms);
    *poll = (struct poll){0};
    node_call_from(
        node_of(c, 0), bytes_of_string("changes"), buffer_bytes(&params),
        &(struct node_caller){.reply = rig_on_reply, .ctx = poll, .can_receive = count_run});
    buffer_close(&params);
}

static void set_key(struct cluster *c, const char *key, int value_bytes)
{
    struct buffer params = {0};
    buffer_add_format(&params, "[\"kv\",\"set\",{\"key\":\"%s\",\"value\":\"%*s\"}]", key,
                      value_bytes, "");
    assert_int_equal(rig_call(c, 0, "propose", buffer_text(&params)).err, ERR_OK);
    buffer_close(&params);
}

/* See script/tasks/heap_claims.h: the account stays at its soft limit until this read completes. */
static void a_read_that_ignores_the_soft_limit_resumes_above_it(void **ctx)
{
    (void)ctx;
    enum { SOFT_BYTES = 300000, HARD_BYTES = 400000 };
    struct cluster *c = rig_start(1);
    struct budget *budget = budget_new(SOFT_BYTES);
    struct budget_account *account = budget_account(budget, SHARE_EXEMPT);
    struct reply ordinary = {0}, finisher = {0};
    struct buffer params = {0};
    set_key(c, "k", 2 * BUDGET_SMALL_BYTES);
    assert_int_equal(
        json_to_msgpack(bytes_of_string("[\"kv\",\"get\",{\"key\":\"k\"}]"), &params, NULL),
        ERR_OK);

    budget_add(account, HARD_BYTES);
    struct node_caller caller = {.reply = rig_on_reply, .ctx = &ordinary, .account = account};
    node_call_from(node_of(c, 0), bytes_of_string("query"), buffer_bytes(&params), &caller);
    caller.ctx = &finisher;
    caller.ignores_soft_limit = true;
    node_call_from(node_of(c, 0), bytes_of_string("query"), buffer_bytes(&params), &caller);
    sim_process_after_event(cluster_host(c, 0));
    assert_true(cluster_run(c, SECOND));
    assert_int_equal(finisher.count, 0);

    budget_subtract(account, HARD_BYTES - SOFT_BYTES);
    rig_await(c, &finisher, SECOND);
    assert_int_equal(finisher.err, ERR_OK);
    assert_int_equal(ordinary.count, 0);

    budget_subtract(account, SOFT_BYTES);
    rig_await(c, &ordinary, SECOND);
    assert_int_equal(ordinary.err, ERR_OK);
    buffer_close(&params);
    rig_end(c);
    budget_free(budget);
}

static void unrelated_writes_neither_run_a_long_poll_nor_cause_a_gap(void **ctx)
{
    (void)ctx;
    struct cluster_options o = cluster_defaults(7);
    o.nodes = 1;
    o.history_bytes_max = 128 << 10;
    struct cluster *c = rig_start_with(&o);
    struct poll woken, idle;
    start_poll(c, "a/", 60000, &woken);
    start_poll(c, "b/", 10000, &idle);
    for (int i = 0; i < 50; i++) {      /* The history retains only the last few writes. */
        set_key(c, "other", 10000 + i); /* The simulator requires distinct commands. */
    }
    assert_int_equal(woken.runs, 1);
    set_key(c, "a/k", 1);
    rig_await(c, &woken.reply, SECOND);
    assert_non_null(strstr(woken.reply.result, "\"key\":\"a/k\""));

    const unsigned long long last = node_last_applied(node_of(c, 0));
    char progress[64];
    snprintf(progress, sizeof progress, "{\"next\":%llu,\"changes\":[]}", last + 1);
    rig_await(c, &idle.reply, 20 * SECOND);
    assert_reply(idle.reply, progress);
    assert_int_equal(idle.runs, 1);
    rig_end(c);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(backpressure_blocks_only_that_callers_reads),
        cmocka_unit_test(deferred_read_does_not_time_out_on_resume),
        cmocka_unit_test(deferred_read_times_out_once_it_waits_for_a_write),
        cmocka_unit_test(query_waits_for_minimum_index),
        cmocka_unit_test(long_poll_does_not_delay_shutdown),
        cmocka_unit_test(a_read_that_ignores_the_soft_limit_resumes_above_it),
        cmocka_unit_test(unrelated_writes_neither_run_a_long_poll_nor_cause_a_gap),
        cmocka_unit_test(forwarding_retries_back_off),
    };
    return cmocka_run_group_tests_name("node/blocked_requests", tests, NULL, NULL);
}
