/* Tests that the fenced writes of a tenure cannot overlap with the next tenure.
 * scenarios/leases/fencing.lua covers the part of the script host. */
#include "rig.h"

#include <inttypes.h>

#include "node/node_internal.h"
#include "sim/process/internal.h"

static struct node *leader_of(struct cluster *c)
{
    return sim_process_node(cluster_host(c, cluster_leader(c)));
}

static void await_barrier(struct cluster *c, struct tenure_barrier barrier)
{
    for (int polls = 0; !tenure_barrier_poll(leader_of(c), &barrier); polls++) {
        assert_in_range(polls, 0, 100000);
        assert_true(cluster_run(c, 50));
    }
}

static void send_write(struct cluster *c, uint32_t host, const char *options, struct reply *a)
{
    char params[256];
    snprintf(params, sizeof params,
             "[\"kv\",\"set\",{\"key\":\"k\",\"value\":%" PRIu64 "},{\"fence\":%" PRIu64 "%s}]",
             world_now_us(cluster_world(c)), leader_of(c)->apply.fencing_token, options);
    rig_send(c, host, "propose", params, a);
}

static enum err write_with(struct cluster *c, const char *options)
{
    struct reply a;
    send_write(c, cluster_leader(c), options, &a);
    rig_await(c, &a, 5 * SECOND);
    return a.err;
}

static void assert_key_is_set(struct cluster *c)
{
    const struct reply read = rig_call(c, cluster_leader(c), "query",
                                       "[\"kv\",\"get\",{\"key\":\"k\"},{\"read\":\"local\"}]");
    assert_non_null(strstr(read.result, "\"value\""));
}

static void run_waits_for_a_write_that_is_not_in_the_log_yet(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    struct reply write;
    send_write(c, cluster_leader(c), ",\"batchable\":true", &write);
    await_barrier(c, tenure_barrier_begin(leader_of(c)));
    assert_key_is_set(c);
    rig_end(c);
}

static void run_waits_for_a_forwarded_write(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    struct reply write;
    leader_of(c)->proposals.blocked = true; /* As if too many entries were uncommitted. */
    send_write(c, (cluster_leader(c) + 1) % 3, "", &write);
    assert_true(cluster_run(c, 10 * MS));
    struct tenure_barrier barrier = tenure_barrier_begin(leader_of(c));
    assert_false(tenure_barrier_poll(leader_of(c), &barrier));
    leader_of(c)->proposals.blocked = false;
    await_barrier(c, barrier);
    assert_key_is_set(c);
    rig_end(c);
}

static void write_that_a_follower_has_delayed_is_fenced(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    const uint32_t leader = cluster_leader(c), follower = (leader + 1) % 3;
    struct reply write;
    sim_net_cut(cluster_net(c), follower, leader, true);
    send_write(c, follower, ",\"fence_key\":\"run/s1\"", &write);
    leader_of(c)->tenures.last_reported = 1; /* The run has ended. */
    buffer_clear(&leader_of(c)->tenures.open);
    sim_net_cut(cluster_net(c), follower, leader, false);
    rig_await(c, &write, 5 * SECOND);
    assert_rejected(write, ERR_FENCED);
    assert_int_equal(write_with(c, ",\"fence_key\":\"run/s2\""), ERR_OK);
    rig_end(c);
}

static void malformed_run_key_is_rejected(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(1);
    assert_int_equal(write_with(c, ",\"fence_key\":\"run/x1\""), ERR_INVALID);
    assert_int_equal(write_with(c, ",\"fence_key\":\"run/s\""), ERR_INVALID);
    assert_rejected(
        rig_call(c, 0, "propose", "[\"kv\",\"delete\",{\"key\":\"k\"},{\"fence_key\":\"run/s1\"}]"),
        ERR_INVALID);
    rig_end(c);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(run_waits_for_a_write_that_is_not_in_the_log_yet),
        cmocka_unit_test(run_waits_for_a_forwarded_write),
        cmocka_unit_test(write_that_a_follower_has_delayed_is_fenced),
        cmocka_unit_test(malformed_run_key_is_rejected),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
