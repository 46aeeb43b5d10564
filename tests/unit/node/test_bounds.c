/* Tests that each limit on pending work is enforced and that capacity is released afterward. */
#include <stdlib.h>

#include <time.h>

#include "rig.h"

#include "base/alloc.h"

#include "node/node_internal.h"
#include "wire/rpc.h"
#include "wire/writer.h"

enum { MEGABYTE = 1000 * 1000, CALLS = 80 };

static struct node *node_of(struct cluster *c, uint32_t host)
{
    return sim_process_node(cluster_host(c, host));
}

/* Starts only one of three nodes, so that no request can complete. */
static struct cluster *start_one_of_three(void)
{
    struct cluster_options o = cluster_defaults(7);
    struct cluster *c = cluster_new(&o);
    sim_process_boot(cluster_host(c, 0));
    assert_true(cluster_run(c, 20 * MS));
    return c;
}

/* Sends a call with the parameters [machine, name, 1 MB string, {timeout_ms}]. */
static void send_large_request(struct cluster *c, const char *method, const char *name,
                               struct reply *a)
{
    static char text[MEGABYTE];
    memset(text, 'x', sizeof text);
    struct buffer params = {0};
    write_array(&params, 4);
    write_text(&params, "kv");
    write_text(&params, name);
    write_str(&params, bytes_of(text, sizeof text));
    write_map(&params, 1);
    write_text(&params, "timeout_ms");
    write_u64(&params, 500);
    *a = (struct reply){0};
    node_call(node_of(c, 0), bytes_of_string(method), buffer_bytes(&params), rig_on_reply, a);
    buffer_close(&params);
}

/* Fills the 64 MiB limit with commands or queries. */
static void check_pending_bytes_limit(const char *method, const char *name)
{
    struct cluster *c = start_one_of_three();
    static struct reply a[CALLS];
    /* The second pass shows that capacity was released. */
    for (int times = 0; times < 2; times++) {
        for (int i = 0; i < CALLS; i++) {
            send_large_request(c, method, name, &a[i]);
        }
        sim_process_after_event(cluster_host(c, 0));
        assert_true(cluster_run(c, 100 * MS));
        int fit = (64 << 20) / MEGABYTE;
        for (int i = 0; i < CALLS; i++) {
            assert_int_equal(a[i].count, i >= fit);
            assert_int_equal(a[i].err, i < fit ? ERR_OK : ERR_BUSY);
        }
        assert_true(cluster_run(c, SECOND));
        for (int i = 0; i < fit; i++) {
            assert_int_equal(a[i].count, 1);
            assert_int_equal(a[i].err, ERR_NOT_LEADER); /* The cluster has no leader. */
        }
    }
    rig_end(c);
}

static void pending_commands_are_limited_to_64_mib(void **ctx)
{
    (void)ctx;
    check_pending_bytes_limit("propose", "set");
}

static void pending_queries_are_limited_to_64_mib(void **ctx)
{
    (void)ctx;
    check_pending_bytes_limit("query", "get");
}

/* Delivers a peer frame with `count` forwarded commands of `size` bytes each. */
static void forward(struct node *n, uint32_t count, size_t size)
{
    static const uint8_t incarnation[32] = {1};
    static char text[MEGABYTE];
    struct buffer entry = {0}, params = {0}, frame = {0};
    write_array(&params, count);
    for (uint32_t i = 0; i < count; i++) {
        buffer_clear(&entry);
        node_test_entry_encode(bytes_of(text, size), &entry);
        write_bin(&params, buffer_bytes(&entry));
    }
    rpc_write_notify(&frame, bytes_of_string("append"), buffer_bytes(&params));
    struct slice received = slice_copy(buffer_bytes(&frame));
    node_receive(n, node_id(n) == 1 ? 2 : 1, incarnation, received);
    slice_close(&received);
    buffer_close(&entry);
    buffer_close(&params);
    buffer_close(&frame);
}

/* Checks that the leader accepts `fit` commands, and as many again after appending them to the
 * log. */
static void flood_leader(uint32_t frames, uint32_t count, size_t size, uint32_t fit)
{
    struct cluster *c = rig_start(3);
    uint32_t leader = cluster_leader(c);
    struct node *n = node_of(c, leader);
    for (int times = 0; times < 2; times++) {
        raft_index before = raft_last_index(node_raft(n));
        for (uint32_t i = 0; i < frames; i++) { /* All frames arrive in one round. */
            forward(n, count, size);
        }
        assert_int_equal(n->proposals.forwarded_count, fit);
        assert_true(n->proposals.forwarded_bytes <= 32 << 20);
        sim_process_after_event(cluster_host(c, leader));
        assert_true(cluster_run(c, 10 * SECOND));
        assert_int_equal(n->proposals.forwarded_count, 0);
        assert_int_equal(n->proposals.forwarded_bytes, 0);
        assert_int_equal(raft_commit_index(node_raft(n)), before + fit);
    }
    assert_int_equal(cluster_leader(c), leader);
    rig_end(c);
}

static void forwarded_commands_are_limited_to_32_mib(void **ctx)
{
    (void)ctx;
    flood_leader(40, 1, MEGABYTE, (32 << 20) / (MEGABYTE + 64));
}

static void forwarded_commands_are_limited_to_65536(void **ctx)
{
    (void)ctx;
    flood_leader(7, 10000, 1, 65536);
}

/* Pending calls must not slow down a round, and expiring all of them must be fast. Regression test:
 * expiry took quadratic time when many calls shared an idempotency key. */
static void pending_calls_are_cheap_to_hold_and_expire(void **ctx)
{
    (void)ctx;
    enum { WAITING = 65536, TICKS = 1000 };
    struct cluster *c = start_one_of_three();
    struct node *n = node_of(c, 0);
    static struct reply a[WAITING];
    for (int i = 0; i < WAITING; i++) {
        rig_send(c, 0, "propose",
                 i % 8 != 0
                     ? "[\"kv\",\"set\",{\"key\":\"a\"},{\"idempotency_key\":1,\"timeout_ms\":900}]"
                     : "[\"kv\",\"set\",{\"key\":\"a\"},{\"timeout_ms\":900}]",
                 &a[i]);
    }
    clock_t began = clock();
    for (int i = 0; i < TICKS; i++) {
        proposals_tick(n, node_now(n));
        reads_tick(n, node_now(n));
    }
    double ticks_s = (double)(clock() - began) / CLOCKS_PER_SEC;
    assert_true(ticks_s / (double)TICKS < 500e-6); /* 0.1 us on an idle host. */
    began = clock();
    assert_true(cluster_run(c, SECOND));
    double end_s = (double)(clock() - began) / CLOCKS_PER_SEC;
    for (int i = 0; i < WAITING; i++) {
        assert_int_equal(a[i].count, 1);
    }
    assert_true(end_s < 3); /* 0.03 s on an idle host; 20 s with the bug. */
    print_message("tick: %.2f us, expiry of all calls: %.0f ms\n", ticks_s / (double)TICKS * 1e6,
                  end_s * 1e3);
    rig_end(c);
}

/* Calls that wait for a peer or the disk are scanned in every round, so their number is limited. */
static void check_waiter_limit(const char *method, const char *params, struct cluster *c,
                               uint32_t host)
{
    enum { ASKED = 1500, FIT = 1024 };
    static struct reply a[ASKED];
    /* The second pass shows that capacity was released. */
    for (int times = 0; times < 2; times++) {
        rig_send(c, host, "propose", "[\"kv\",\"set\",{\"key\":\"k\",\"value\":1}]", &a[0]);
        assert_true(cluster_run(c, SECOND)); /* Advance the log past the last snapshot. */
        assert_int_equal(a[0].err, ERR_OK);
        for (int i = 0; i < ASKED; i++) {
            rig_send(c, host, method, params, &a[i]);
        }
        assert_true(cluster_run(c, 10 * SECOND));
        for (int i = 0; i < ASKED; i++) {
            assert_int_equal(a[i].count, 1);
            assert_int_equal(a[i].err == ERR_BUSY, i >= FIT);
        }
    }
}

static void peer_queries_are_limited_to_1024(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    uint32_t leader = cluster_leader(c), asked = (leader + 1) % 3;
    char params[32];
    snprintf(params, sizeof params, "[\"n%u\"]", leader + 1);
    check_waiter_limit("status", params, c, asked);
    rig_end(c);
}

static void snapshot_waiters_are_limited_to_1024(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(1);
    check_waiter_limit("snapshot", "[]", c, 0);
    rig_end(c);
}

static bool disconnected;

static bool is_disconnected(void *ctx)
{
    (void)ctx;
    return disconnected;
}

static void request_changes(struct cluster *c, struct reply *a)
{
    struct buffer params = {0};
    assert_int_equal(
        json_to_msgpack(bytes_of_string("[\"kv\",\"get\",{\"key\":\"a\"},"
                                        "{\"changed_from\":4,\"timeout_ms\":3600000}]"),
                        &params, NULL),
        ERR_OK);
    *a = (struct reply){0};
    const struct node_caller caller = {
        .reply = rig_on_reply, .ctx = a, .is_disconnected = is_disconnected};
    node_call_from(node_of(c, 0), bytes_of_string("query"), buffer_bytes(&params), &caller);
    buffer_close(&params);
}

static void disconnected_callers_release_capacity(void **ctx)
{
    (void)ctx;
    enum { SLOTS = 65536 };
    struct reply *a = alloc_zeroed(SLOTS + 2, sizeof *a);
    struct cluster *c = rig_start(1);
    struct reply set = rig_call(c, 0, "propose", "[\"kv\",\"set\",{\"key\":\"a\",\"value\":1}]");
    assert_non_null(strstr(set.result, "\"version\":4"));
    disconnected = false;
    for (int i = 0; i <= SLOTS; i++) {
        request_changes(c, &a[i]);
    }
    sim_process_after_event(cluster_host(c, 0));
    assert_true(cluster_run(c, 2 * SECOND));
    assert_int_equal(a[0].count, 0);
    assert_int_equal(a[SLOTS].err, ERR_BUSY);
    disconnected = true;
    node_review_reads(node_of(c, 0));
    sim_process_after_event(cluster_host(c, 0));
    assert_true(cluster_run(c, SECOND));
    disconnected = false;
    request_changes(c, &a[SLOTS + 1]);
    assert_int_equal(a[0].count, 1);
    assert_int_equal(a[SLOTS - 1].count, 1);
    sim_process_after_event(cluster_host(c, 0));
    assert_true(cluster_run(c, SECOND));
    assert_int_equal(a[SLOTS + 1].count, 0);
    rig_end(c);
    free(a);
}

/* Admitting all expensive commands together would delay other clients by their total run time. */
static void expensive_commands_are_throttled_on_admission(void **ctx)
{
    (void)ctx;
    enum { SPINS = 100 };
    static struct reply a[SPINS];
    struct cluster *c = rig_start(1);
    assert_int_equal(
        rig_call(c, 0, "load",
                 "[\"return {name='m', version=1, apply={spin=function() while true do "
                 "end end, inc=function() return 1 end}}\"]")
            .err,
        ERR_OK);
    for (int i = 0; i < 10; i++) {
        assert_rejected(rig_call(c, 0, "propose", "[\"m\",\"spin\"]"), ERR_MACHINE_ERROR);
    }
    unsigned taken = 0;
    for (int i = 0; i < SPINS; i++) {
        rig_send(c, 0, "propose", "[\"m\",\"spin\"]", &a[i]);
    }
    assert_int_equal(rig_call(c, 0, "propose", "[\"kv\",\"set\",{\"key\":\"a\",\"value\":1}]").err,
                     ERR_OK);
    for (int i = 0; i < SPINS; i++) {
        rig_await(c, &a[i], SECOND);
        assert_true(a[i].err == ERR_MACHINE_ERROR || a[i].err == ERR_BUSY);
        taken += a[i].err == ERR_MACHINE_ERROR;
    }
    assert_in_range(taken, 20, 30);
    for (int i = 0; i < 50; i++) {
        assert_int_equal(rig_call(c, 0, "propose", "[\"m\",\"inc\"]").err, ERR_OK);
    }
    /* An occasional expensive command does not throttle cheap commands. */
    assert_rejected(rig_call(c, 0, "propose", "[\"m\",\"spin\"]"), ERR_MACHINE_ERROR);
    for (int i = 0; i < SPINS; i++) {
        rig_send(c, 0, "propose", "[\"m\",\"inc\"]", &a[i]);
    }
    for (int i = 0; i < SPINS; i++) {
        rig_await(c, &a[i], SECOND);
        assert_int_equal(a[i].err, ERR_OK);
    }
    rig_end(c);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(pending_commands_are_limited_to_64_mib),
        cmocka_unit_test(pending_queries_are_limited_to_64_mib),
        cmocka_unit_test(forwarded_commands_are_limited_to_32_mib),
        cmocka_unit_test(forwarded_commands_are_limited_to_65536),
        cmocka_unit_test(peer_queries_are_limited_to_1024),
        cmocka_unit_test(snapshot_waiters_are_limited_to_1024),
        cmocka_unit_test(pending_calls_are_cheap_to_hold_and_expire),
        cmocka_unit_test(disconnected_callers_release_capacity),
        cmocka_unit_test(expensive_commands_are_throttled_on_admission),
    };
    return cmocka_run_group_tests_name("node/bounds", tests, NULL, NULL);
}
