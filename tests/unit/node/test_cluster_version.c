/* Tests that the cluster version is raised only when all members support it, and that a node stops
 * applying entries at an unsupported version. */
#include "rig.h"

#include "node/node_internal.h"
#include "sim/process/internal.h"
#include "wire/problem.h"

static struct node *node_of(struct cluster *c, uint32_t host)
{
    return sim_process_node(cluster_host(c, host));
}

/* Restarts the host with a binary that supports cluster versions up to the given one. */
static void restart_with_version(struct cluster *c, uint32_t host, uint32_t rules)
{
    sim_process_terminate(cluster_host(c, host), SIM_END_GUARDIAN);
    cluster_host(c, host)->options.node.max_cluster_version = rules;
    cluster_boot_all(c);
    assert_true(cluster_run(c, 15 * SECOND));
}

static void assert_cluster_version(struct cluster *c, uint32_t hosts, uint32_t rules)
{
    for (uint32_t i = 0; i < hosts; i++) {
        assert_int_equal(node_of(c, i)->cluster_version.current, rules);
    }
}

static void version_is_raised_when_all_members_support_it(void **ctx)
{
    (void)ctx;
    struct cluster_options o = cluster_defaults(7);
    o.spares = 1;
    o.max_cluster_version = 1;
    struct cluster *c = rig_start_with(&o);
    assert_int_equal(cluster_change(c, 0,
                                    (struct cluster_change){
                                        .kind = CLUSTER_ADD, .host = 3, .timeout_us = 5 * SECOND}),
                     ERR_OK);
    for (uint32_t i = 0; i < 3; i++) {
        restart_with_version(c, i, 2);
        assert_cluster_version(c, 4, 1); /* The learner has not been upgraded. */
    }
    restart_with_version(c, 3, 2);
    assert_cluster_version(c, 4, 2);

    /* Log replay and snapshot loading yield the same version. */
    assert_int_equal(rig_call(c, 0, "snapshot", "[]").err, ERR_OK);
    for (uint32_t i = 0; i < 4; i++) {
        restart_with_version(c, i, 3);
    }
    assert_cluster_version(c, 4, 3);
    assert_true(cluster_await_convergence(c, 10 * SECOND));

    /* An older binary stops, whether it finds the new version in its snapshot or in the log. */
    for (uint32_t i = 0; i < 2; i++) {
        restart_with_version(c, i, 1);
        const struct node *n = node_of(c, i);
        assert_int_equal(n->stuck.reason, STUCK_VERSION);
        assert_int_not_equal(n->stuck.at, 0);
        assert_non_null(strstr(n->stuck.text, "upgrade moonkeeper"));
        restart_with_version(c, i, 3);
        assert_int_equal(node_of(c, i)->stuck.at, 0);
    }
    assert_true(cluster_await_convergence(c, 10 * SECOND));
    rig_end(c);
}

/* Otherwise the first commands of a new cluster would follow the rules of an earlier release. */
static void new_cluster_starts_with_the_newest_version(void **ctx)
{
    (void)ctx;
    struct cluster_options o = cluster_defaults(8);
    o.max_cluster_version = MACHINES_CLUSTER_VERSION;
    struct cluster *c = rig_start_with(&o);
    assert_int_equal(rig_call(c, 0, "barrier", "[]").err, ERR_OK);
    assert_int_equal(node_of(c, 0)->cluster_version.current, MACHINES_CLUSTER_VERSION);
    rig_end(c);
}

/* An older member would read the entry as an unknown command, and its state would diverge. */
static void fence_key_requires_a_cluster_that_understands_it(void **ctx)
{
    (void)ctx;
    static const char set[] =
        "[\"kv\",\"set\",{\"key\":\"k\",\"value\":1},{\"fence\":1,\"fence_key\":\"lock/a\"}]";
    struct cluster_options o = cluster_defaults(9);
    o.max_cluster_version = MACHINES_VERSION_FENCE_KEY - 1;
    struct cluster *c = rig_start_with(&o);
    assert_int_equal(rig_call(c, 0, "propose", set).err, ERR_VERSION);
    for (uint32_t i = 0; i < 3; i++) {
        restart_with_version(c, i, MACHINES_VERSION_FENCE_KEY);
    }
    assert_int_equal(rig_call(c, 0, "propose", set).err, ERR_FENCED);
    rig_end(c);
}

static void account_needs_a_token_until_all_members_know_accounts(void **ctx)
{
    (void)ctx;
    struct cluster_options o = cluster_defaults(9);
    o.max_cluster_version = PERMISSIONS_VERSION_ACCOUNTS - 1;
    struct cluster *c = rig_start_with(&o);
    const struct bytes name = bytes_of_string("uid:1000");
    struct user user;
    struct errmsg errmsg = {""};
    for (uint32_t i = 0; i < 3; i++) {
        assert_int_equal(node_find_account(node_of(c, 0), name, &user, &errmsg), ERR_DENIED);
        assert_non_null(strstr(errmsg.text, "until all members"));
        restart_with_version(c, i, PERMISSIONS_VERSION_ACCOUNTS);
    }
    assert_int_equal(node_find_account(node_of(c, 0), name, &user, &errmsg), ERR_OK);
    rig_end(c);
}

static uint64_t kv_version(struct cluster *c)
{
    struct machine_info kv;
    assert_true(machines_list(node_of(c, 0)->machines, 0, &kv));
    return kv.version;
}

static void kv_is_upgraded_only_with_the_cluster_version(void **ctx)
{
    (void)ctx;
    char source[] = "return { name = 'kv', version = 1, apply = {}, query = {} }";
    struct cluster_options o = cluster_defaults(11);
    o.max_cluster_version = MACHINES_CLUSTER_VERSION - 1;
    o.kv_source = source;
    o.kv_source_size = strlen(source);
    struct cluster *c = rig_start_with(&o);
    *strchr(source, '1') = '2';
    restart_with_version(c, cluster_leader(c), MACHINES_CLUSTER_VERSION - 1);
    assert_int_equal(kv_version(c), 1);

    /* The next leader is elected before it has replayed its log. */
    for (uint32_t i = 0; i < 3; i++) {
        sim_process_terminate(cluster_host(c, i), SIM_END_GUARDIAN);
    }
    cluster_boot_all(c);
    assert_true(cluster_run(c, 15 * SECOND));
    assert_int_equal(kv_version(c), 1);

    /* The upgrade completes without another election. */
    const uint32_t leader = cluster_leader(c);
    node_of(c, leader)->options.max_cluster_version = MACHINES_CLUSTER_VERSION;
    for (uint32_t i = 1; i < 3; i++) {
        restart_with_version(c, (leader + i) % 3, MACHINES_CLUSTER_VERSION);
    }
    assert_int_equal(kv_version(c), 2);
    rig_end(c);
}

static void load_machine(struct cluster *c, const char *name, const char *expression)
{
    char params[256];
    snprintf(params, sizeof params,
             "[\"local v = %s return { name = '%s', version = 1, apply = { "
             "f = function(st) st.v = v return v end } }\"]",
             expression, name);
    assert_int_equal(rig_call(c, 0, "load", params).err, ERR_OK);
}

static void assert_command_returns(struct cluster *c, const char *params, const char *expected)
{
    struct reply reply = rig_call(c, 0, "propose", params);
    assert_int_equal(reply.err, ERR_OK);
    assert_non_null(strstr(reply.result, expected));
}

/* The simulator compares the states after each entry, including the replayed ones. */
static void installed_machines_become_portable_at_the_same_index(void **ctx)
{
    (void)ctx;
    struct cluster_options o = cluster_defaults(10);
    o.max_cluster_version = MACHINES_VERSION_PORTABLE - 1;
    struct cluster *c = rig_start_with(&o);
    load_machine(c, "nan", "0/0 .. -(0/0)");
    load_machine(c, "old", "'_ENV'"); /* The portable rules reject this source. */
    for (uint32_t i = 0; i < 3; i++) {
        assert_command_returns(c, "[\"nan\",\"f\",{}]", "-nan");
        restart_with_version(c, i, MACHINES_VERSION_PORTABLE);
    }
    assert_int_equal(rig_call(c, 1, "snapshot", "[]").err, ERR_OK);
    for (uint32_t i = 0; i < 3; i++) {
        assert_command_returns(c, "[\"nan\",\"f\",{}]", "\"nannan\"");
        assert_command_returns(c, "[\"old\",\"f\",{}]", "_ENV");
        restart_with_version(c, i, MACHINES_VERSION_PORTABLE);
    }
    load_machine(c, "old", "'_ENV'"); /* as its app does at each start */
    struct reply health = rig_call(c, cluster_leader(c), "health", "[]");
    assert_non_null(strstr(health.result, "state machine old loads only"));
    assert_null(strstr(health.result, "state machine nan"));
    rig_end(c);
}

static void older_founder_does_not_apply_a_newer_kv(void **ctx)
{
    (void)ctx;
    struct cluster_options o = cluster_defaults(12);
    o.max_cluster_version = MACHINES_CLUSTER_VERSION;
    o.kv_source = "return { name = 'kv', version = 2, apply = {}, query = {} }";
    o.kv_source_size = strlen(o.kv_source);
    struct cluster *c = cluster_new(&o);
    cluster_host(c, 2)->options.node.max_cluster_version = MACHINES_CLUSTER_VERSION - 1;
    cluster_boot_all(c);
    assert_true(cluster_run(c, 5 * SECOND));
    assert_int_equal(kv_version(c), 2);
    assert_int_equal(node_of(c, 2)->stuck.reason, STUCK_VERSION);
    assert_false(machines_list(node_of(c, 2)->machines, 0, &(struct machine_info){0}));
    restart_with_version(c, 2, MACHINES_CLUSTER_VERSION);
    assert_true(cluster_await_convergence(c, 10 * SECOND));
    rig_end(c);
}

static void restarted_leader_accepts_a_test_entry_before_it_has_replayed_kv(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    for (uint32_t i = 0; i < 3; i++) {
        sim_process_terminate(cluster_host(c, i), SIM_END_GUARDIAN);
    }
    cluster_boot_all(c);
    struct node *n = NULL;
    for (uint32_t i = 0; n == NULL || !n->proposals.kv_is_undecided; i++) {
        assert_in_range(i, 0, 1000000);
        assert_true(cluster_run(c, 10));
        n = node_of(c, i % 3);
    }
    assert_int_equal(test_entry_append(n, bytes_of_string("x"), &(struct raft_pos){0}), ERR_OK);
    rig_end(c);
}

/* Returns the number of problems with this severity that concern the wait of the queues. */
static uint32_t count_upgrade_problems(struct cluster *c, enum severity severity)
{
    struct problems problems = {0};
    uint32_t count = 0;
    node_check_health(node_of(c, 0), &problems);
    for (uint32_t i = 0; i < problems.count; i++) {
        count += problems.at[i].severity == severity &&
                 strstr(problems.at[i].cause, "starts no runs") != NULL;
    }
    problems_close(&problems);
    return count;
}

static void long_wait_of_a_queue_for_an_upgrade_is_an_error(void **ctx)
{
    (void)ctx;
    static const struct script_app app = {
        .name = "shop",
        .path = "shop.lua",
        .source = "require('moonkeeper').job.queue('shop'):define { mail = { run = print } }",
    };
    struct cluster_options o = cluster_defaults(7);
    o.nodes = 1;
    o.max_cluster_version = 2;
    o.scripts = &app;
    o.scripts_count = 1;
    struct cluster *c = rig_start_with(&o);
    assert_true(cluster_run(c, UINT64_C(280) * SECOND));
    assert_int_equal(count_upgrade_problems(c, SEVERITY_WARNING), 1);
    assert_true(cluster_run(c, UINT64_C(60) * SECOND));
    assert_int_equal(count_upgrade_problems(c, SEVERITY_ERROR), 1);
    node_of(c, 0)->options.max_cluster_version = MACHINES_CLUSTER_VERSION;
    assert_true(cluster_run(c, UINT64_C(5) * SECOND));
    assert_int_equal(count_upgrade_problems(c, SEVERITY_ERROR), 0);
    rig_end(c);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(version_is_raised_when_all_members_support_it),
        cmocka_unit_test(new_cluster_starts_with_the_newest_version),
        cmocka_unit_test(account_needs_a_token_until_all_members_know_accounts),
        cmocka_unit_test(fence_key_requires_a_cluster_that_understands_it),
        cmocka_unit_test(kv_is_upgraded_only_with_the_cluster_version),
        cmocka_unit_test(installed_machines_become_portable_at_the_same_index),
        cmocka_unit_test(older_founder_does_not_apply_a_newer_kv),
        cmocka_unit_test(restarted_leader_accepts_a_test_entry_before_it_has_replayed_kv),
        cmocka_unit_test(long_wait_of_a_queue_for_an_upgrade_is_an_error),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
