/* Tests that the fenced writes of a tenure cannot overlap with the next tenure.
 * scenarios/leases/fencing.lua covers the part of the script host. */
#include "rig.h"

#include <inttypes.h>
#include <stdlib.h>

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

static enum err await_error(struct cluster *c, const struct reply *a)
{
    rig_await(c, a, 5 * SECOND);
    return a->err;
}

static enum err write_with(struct cluster *c, const char *options)
{
    struct reply a;
    send_write(c, cluster_leader(c), options, &a);
    return await_error(c, &a);
}

static void assert_key_is_set(struct cluster *c)
{
    const struct reply read = rig_call(c, cluster_leader(c), "query",
                                       "[\"kv\",\"get\",{\"key\":\"k\"},{\"read\":\"local\"}]");
    assert_non_null(strstr(read.result, "\"value\""));
}

static void assert_key_is_unset(struct cluster *c)
{
    assert_no_value(rig_call(c, cluster_leader(c), "query", "[\"kv\",\"get\",{\"key\":\"k\"}]"));
}

/* Makes the leader treat the tenure run/s1 as ended. Later tenures are open. */
static void end_first_tenure(struct cluster *c)
{
    leader_of(c)->tenures.last_reported = 1;
    buffer_clear(&leader_of(c)->tenures.open);
}

/* Sends a write without a fence to the leader. */
static void send_unfenced(struct cluster *c, const char *options, struct reply *a)
{
    char params[256];
    snprintf(params, sizeof params, "[\"kv\",\"set\",{\"key\":\"other\",\"value\":1},{%s}]",
             options);
    rig_send(c, cluster_leader(c), "propose", params, a);
}

/* Sends a write that fills the host's send window, so that the next command has to wait. */
static void fill_window(struct cluster *c, uint32_t host, struct reply *a)
{
    enum { VALUE_BYTES = 600 << 10, PARAMS_BYTES = VALUE_BYTES + 100 };
    /* The simulator reports equal values as a command that was applied twice. */
    const unsigned number = sim_process_node(cluster_host(c, host))->proposals.count;
    char *params = malloc(PARAMS_BYTES);
    snprintf(params, PARAMS_BYTES, "[\"kv\",\"set\",{\"key\":\"large\",\"value\":\"%u%*s\"}]",
             number, VALUE_BYTES, "");
    rig_send(c, host, "propose", params, a);
    free(params);
}

/* Runs until the leader has appended a command, which it cannot have committed yet. */
static void await_append(struct cluster *c)
{
    const uint64_t end_us = world_now_us(cluster_world(c)) + SECOND;
    while (TAILQ_EMPTY(&leader_of(c)->proposals.sent)) {
        assert_true(world_step(cluster_world(c), end_us));
    }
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

static void run_waits_for_a_write_in_the_log(void **ctx)
{
    (void)ctx;
    const char *const options[] = {"", ",\"fence_key\":\"run/s1\""};
    for (size_t i = 0; i < sizeof options / sizeof options[0]; i++) {
        struct cluster *c = rig_start(3);
        struct reply write;
        send_write(c, cluster_leader(c), options[i], &write);
        await_append(c);
        end_first_tenure(c);
        await_barrier(c, tenure_barrier_begin(leader_of(c)));
        assert_key_is_set(c);
        assert_int_equal(await_error(c, &write), ERR_OK);
        rig_end(c);
    }
}

static void bare_token_that_waits_for_its_window_fails(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    struct reply large, first, second, unfenced;
    fill_window(c, cluster_leader(c), &large);
    send_write(c, cluster_leader(c), "", &first);
    send_write(c, cluster_leader(c), ",\"idempotency_key\":\"a\"", &second);
    send_unfenced(c, "", &unfenced);
    await_barrier(c, tenure_barrier_begin(leader_of(c)));
    assert_int_equal(unfenced.count, 0);
    assert_int_equal(await_error(c, &first), ERR_BUSY);
    assert_int_equal(await_error(c, &second), ERR_BUSY);
    assert_int_equal(await_error(c, &unfenced), ERR_OK);
    assert_key_is_unset(c);
    rig_end(c);
}

/* The call is not attached to the original, because that was also waiting when the call arrived. */
static void waiting_bare_token_has_unknown_outcome_if_its_original_was_sent(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    struct reply large[3], original, retry;
    fill_window(c, cluster_leader(c), &large[0]);
    send_write(c, cluster_leader(c), ",\"idempotency_key\":\"a\"", &original);
    fill_window(c, cluster_leader(c), &large[1]);
    fill_window(c, cluster_leader(c), &large[2]);
    send_write(c, cluster_leader(c), ",\"idempotency_key\":\"a\"", &retry);
    assert_int_equal(await_error(c, &large[0]), ERR_OK);
    await_append(c);
    assert_true(leader_of(c)->proposals.windows.waiting_count > 0);
    await_barrier(c, tenure_barrier_begin(leader_of(c)));
    assert_key_is_set(c);
    assert_int_equal(await_error(c, &retry), ERR_OUTCOME_UNKNOWN);
    rig_end(c);
}

static void bare_token_behind_an_unsent_call_fails(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    struct reply original, duplicate;
    send_write(c, cluster_leader(c), ",\"idempotency_key\":\"a\",\"fence_key\":\"run/s1\"",
               &original);
    send_write(c, cluster_leader(c), ",\"idempotency_key\":\"a\"", &duplicate);
    end_first_tenure(c);
    await_barrier(c, tenure_barrier_begin(leader_of(c)));
    assert_int_equal(await_error(c, &duplicate), ERR_BUSY);
    assert_int_equal(await_error(c, &original), ERR_FENCED);
    assert_key_is_unset(c);
    rig_end(c);
}

static void bare_token_behind_a_sent_call_has_unknown_outcome(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    struct reply original, duplicate;
    send_write(c, cluster_leader(c), ",\"idempotency_key\":\"a\"", &original);
    await_append(c);
    send_write(c, cluster_leader(c), ",\"idempotency_key\":\"a\"", &duplicate);
    await_barrier(c, tenure_barrier_begin(leader_of(c)));
    assert_key_is_set(c);
    assert_int_equal(await_error(c, &duplicate), ERR_OUTCOME_UNKNOWN);
    assert_int_equal(await_error(c, &original), ERR_OK);
    rig_end(c);
}

static void barrier_on_a_follower_fails_no_call(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    const uint32_t follower = (cluster_leader(c) + 1) % 3;
    struct reply large, write;
    fill_window(c, follower, &large);
    send_write(c, follower, "", &write);
    tenure_barrier_begin(sim_process_node(cluster_host(c, follower)));
    assert_int_equal(await_error(c, &write), ERR_OK);
    rig_end(c);
}

static void waiting_fences_with_a_key_are_checked_after_the_barrier(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    struct reply large, ended, lock, open;
    fill_window(c, cluster_leader(c), &large);
    send_write(c, cluster_leader(c), ",\"fence_key\":\"run/s1\"", &ended);
    send_write(c, cluster_leader(c), ",\"fence_key\":\"lock/absent\"", &lock);
    send_write(c, cluster_leader(c), ",\"fence_key\":\"run/s2\"", &open);
    end_first_tenure(c);
    await_barrier(c, tenure_barrier_begin(leader_of(c)));
    assert_int_equal(ended.count + lock.count + open.count, 0);
    assert_int_equal(await_error(c, &ended), ERR_FENCED);
    assert_int_equal(await_error(c, &lock), ERR_FENCED);
    assert_int_equal(await_error(c, &open), ERR_OK);
    rig_end(c);
}

static void unsent_write_and_duplicate_of_an_ended_run_are_fenced(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    const char *options = ",\"idempotency_key\":\"a\",\"batchable\":true,\"fence_key\":\"run/s1\"";
    struct reply original, duplicate;
    send_write(c, cluster_leader(c), options, &original);
    send_write(c, cluster_leader(c), options, &duplicate);
    end_first_tenure(c);
    await_barrier(c, tenure_barrier_begin(leader_of(c)));
    assert_int_equal(original.count + duplicate.count, 0);
    assert_int_equal(await_error(c, &original), ERR_FENCED);
    assert_int_equal(await_error(c, &duplicate), ERR_FENCED);
    assert_key_is_unset(c);
    rig_end(c);
}

static void duplicate_does_not_inherit_the_fence_of_a_call_that_timed_out(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    struct reply original, duplicate;
    send_write(c, cluster_leader(c),
               ",\"idempotency_key\":\"a\",\"batchable\":true,\"timeout_ms\":100,"
               "\"fence_key\":\"run/s1\"",
               &original);
    send_unfenced(c, "\"idempotency_key\":\"a\",\"batchable\":true", &duplicate);
    end_first_tenure(c);
    assert_int_equal(await_error(c, &original), ERR_TIMEOUT);
    assert_int_equal(await_error(c, &duplicate), ERR_OK);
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
    end_first_tenure(c);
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
        cmocka_unit_test(run_waits_for_a_write_in_the_log),
        cmocka_unit_test(bare_token_that_waits_for_its_window_fails),
        cmocka_unit_test(waiting_bare_token_has_unknown_outcome_if_its_original_was_sent),
        cmocka_unit_test(bare_token_behind_an_unsent_call_fails),
        cmocka_unit_test(bare_token_behind_a_sent_call_has_unknown_outcome),
        cmocka_unit_test(barrier_on_a_follower_fails_no_call),
        cmocka_unit_test(waiting_fences_with_a_key_are_checked_after_the_barrier),
        cmocka_unit_test(unsent_write_and_duplicate_of_an_ended_run_are_fenced),
        cmocka_unit_test(duplicate_does_not_inherit_the_fence_of_a_call_that_timed_out),
        cmocka_unit_test(write_that_a_follower_has_delayed_is_fenced),
        cmocka_unit_test(malformed_run_key_is_rejected),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
