/* Tests that the fenced writes of a delegated lease cannot overlap with the next holder's work. The
 * runs of scripts are covered by scenarios/fencing.lua. */
#include "rig.h"

#include <inttypes.h>

#include "node/node_internal.h"
#include "sim/process/internal.h"

struct holder {
    int id;
    char key[64]; /* The option fence_key in JSON, with a leading comma. */
};

static struct node *leader_of(struct cluster *c)
{
    return sim_process_node(cluster_host(c, cluster_leader(c)));
}

/* Acquires or renews the lease. Returns true if the work may start. */
static bool renew(struct cluster *c, struct holder *h)
{
    char params[16];
    snprintf(params, sizeof params, "[%d]", h->id);
    const struct reply a = rig_call(c, cluster_leader(c), "lead", params);
    assert_non_null(strstr(a.result, "\"is_leader\":true"));
    const char *key = strstr(a.result, "\"fence_key\"");
    if (key != NULL) {
        snprintf(h->key, sizeof h->key, ",%.*s", (int)strcspn(key, ",}"), key);
    }
    return strstr(a.result, "\"must_wait\":false") != NULL;
}

static void acquire(struct cluster *c, struct holder *h)
{
    for (int polls = 0; !renew(c, h); polls++) {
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

static void holder_waits_for_a_write_that_is_not_in_the_log_yet(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    struct reply write;
    send_write(c, cluster_leader(c), ",\"batchable\":true", &write);
    acquire(c, &(struct holder){.id = 1});
    assert_int_equal(write.count, 1);
    rig_end(c);
}

static void holder_waits_for_a_forwarded_write(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    struct holder h = {.id = 1};
    struct reply write;
    leader_of(c)->proposals.blocked = true; /* As if too many entries were uncommitted. */
    send_write(c, (cluster_leader(c) + 1) % 3, "", &write);
    assert_true(cluster_run(c, 10 * MS));
    assert_false(renew(c, &h));
    leader_of(c)->proposals.blocked = false;
    acquire(c, &h);
    const struct reply read = rig_call(c, cluster_leader(c), "query",
                                       "[\"kv\",\"get\",{\"key\":\"k\"},{\"read\":\"local\"}]");
    assert_non_null(strstr(read.result, "\"value\""));
    rig_end(c);
}

static void write_that_a_follower_has_delayed_is_fenced(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    const uint32_t leader = cluster_leader(c), follower = (leader + 1) % 3;
    struct holder h = {.id = 1};
    struct reply write;
    acquire(c, &h);
    sim_net_cut(cluster_net(c), follower, leader, true);
    send_write(c, follower, h.key, &write);
    assert_int_equal(rig_call(c, leader, "lead", "[1,\"done\"]").err, ERR_OK);
    acquire(c, &h);
    sim_net_cut(cluster_net(c), follower, leader, false);
    rig_await(c, &write, 5 * SECOND);
    assert_rejected(write, ERR_FENCED);
    assert_int_equal(write_with(c, h.key), ERR_OK);
    rig_end(c);
}

static void holder_waits_until_older_leases_are_renewed_or_have_expired(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    struct holder killed = {.id = 1}, successor = {.id = 2}, other = {.id = 3};
    acquire(c, &killed);
    acquire(c, &successor);
    assert_int_equal(write_with(c, killed.key), ERR_FENCED);
    assert_false(renew(c, &other));
    assert_true(renew(c, &successor));
    assert_true(renew(c, &other));
    assert_int_equal(write_with(c, successor.key), ERR_OK);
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
        cmocka_unit_test(holder_waits_for_a_write_that_is_not_in_the_log_yet),
        cmocka_unit_test(holder_waits_for_a_forwarded_write),
        cmocka_unit_test(write_that_a_follower_has_delayed_is_fenced),
        cmocka_unit_test(holder_waits_until_older_leases_are_renewed_or_have_expired),
        cmocka_unit_test(malformed_run_key_is_rejected),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
