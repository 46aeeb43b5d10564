/* Tests that the cluster version is raised only when all members support it, and that a node stops
 * applying entries at an unsupported version. */
#include "rig.h"

#include "node/node_internal.h"
#include "sim/process/internal.h"
#include "wire/problem.h"
#include "wire/writer.h"

enum { CURRENT = MACHINES_CLUSTER_VERSION, NEXT, AFTER_NEXT };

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
    o.max_cluster_version = CURRENT;
    struct cluster *c = rig_start_with(&o);
    assert_int_equal(cluster_change(c, 0,
                                    (struct cluster_change){
                                        .kind = CLUSTER_ADD, .host = 3, .timeout_us = 5 * SECOND}),
                     ERR_OK);
    for (uint32_t i = 0; i < 3; i++) {
        restart_with_version(c, i, NEXT);
        assert_cluster_version(c, 4, CURRENT); /* The learner has not been upgraded. */
    }
    restart_with_version(c, 3, NEXT);
    assert_cluster_version(c, 4, NEXT);

    /* Log replay and snapshot loading yield the same version. */
    assert_int_equal(rig_call(c, 0, "snapshot", "[]").err, ERR_OK);
    for (uint32_t i = 0; i < 4; i++) {
        restart_with_version(c, i, AFTER_NEXT);
    }
    assert_cluster_version(c, 4, AFTER_NEXT);
    assert_true(cluster_await_convergence(c, 10 * SECOND));

    /* An older binary stops, whether it finds the new version in its snapshot or in the log. */
    for (uint32_t i = 0; i < 2; i++) {
        restart_with_version(c, i, CURRENT);
        const struct node *n = node_of(c, i);
        assert_int_equal(n->stuck.reason, STUCK_VERSION);
        assert_int_not_equal(n->stuck.at, 0);
        assert_non_null(strstr(n->stuck.text, "upgrade moonkeeper"));
        restart_with_version(c, i, AFTER_NEXT);
        assert_int_equal(node_of(c, i)->stuck.at, 0);
    }
    assert_true(cluster_await_convergence(c, 10 * SECOND));
    rig_end(c);
}

static void add_is_refused_until_all_members_are_upgraded(void **ctx)
{
    (void)ctx;
    static const char *const requests[] = {
        "[\"kv\", \"add\", {\"key\": \"n\", \"amount\": 1}]",
        "[\"kv\", \"txn\", {\"ops\": [{\"op\": \"add\", \"key\": \"n\", \"amount\": 1}]}]"};
    struct cluster_options o = cluster_defaults(7);
    o.max_cluster_version = AUTH_KV_ADD_CLUSTER_VERSION - 1;
    struct cluster *c = rig_start_with(&o);
    for (uint32_t host = 0; host < 3; host++) {
        restart_with_version(c, host, CURRENT);
        for (size_t i = 0; i < sizeof requests / sizeof *requests; i++) {
            assert_int_equal(rig_call(c, host, "propose", requests[i]).err,
                             host < 2 ? ERR_VERSION : ERR_OK);
        }
    }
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
    o.max_cluster_version = CURRENT;
    o.kv_source = source;
    o.kv_source_size = strlen(source);
    struct cluster *c = rig_start_with(&o);
    *strchr(source, '1') = '2';
    restart_with_version(c, 0, NEXT);
    restart_with_version(c, 1, NEXT);
    assert_int_equal(kv_version(c), 1);

    /* The next leader is elected before it has replayed its log, and the old member is down. */
    for (uint32_t i = 0; i < 3; i++) {
        sim_process_terminate(cluster_host(c, i), SIM_END_GUARDIAN);
    }
    sim_process_boot(cluster_host(c, 0));
    sim_process_boot(cluster_host(c, 1));
    assert_true(cluster_run(c, 15 * SECOND));
    assert_int_equal(kv_version(c), 1);

    /* The upgrade completes without another election. */
    const raft_term term = raft_current_term(node_of(c, 0)->raft);
    cluster_host(c, 2)->options.node.max_cluster_version = NEXT;
    cluster_boot_all(c);
    assert_true(cluster_run(c, 15 * SECOND));
    assert_int_equal(raft_current_term(node_of(c, 0)->raft), term);
    assert_int_equal(kv_version(c), 2);
    rig_end(c);
}

static void older_founder_does_not_apply_a_newer_kv(void **ctx)
{
    (void)ctx;
    struct cluster_options o = cluster_defaults(12);
    o.max_cluster_version = NEXT;
    o.kv_source = "return { name = 'kv', version = 2, apply = {}, query = {} }";
    o.kv_source_size = strlen(o.kv_source);
    struct cluster *c = cluster_new(&o);
    cluster_host(c, 2)->options.node.max_cluster_version = CURRENT;
    cluster_boot_all(c);
    assert_true(cluster_run(c, 5 * SECOND));
    assert_int_equal(kv_version(c), 2);
    assert_int_equal(node_of(c, 2)->stuck.reason, STUCK_VERSION);
    assert_false(machines_list(node_of(c, 2)->machines, 0, &(struct machine_info){0}));
    restart_with_version(c, 2, NEXT);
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
    for (uint32_t i = 0; n == NULL || n->proposals.kv != KV_UNDECIDED; i++) {
        assert_in_range(i, 0, 1000000);
        assert_true(cluster_run(c, 10));
        n = node_of(c, i % 3);
    }
    assert_int_equal(test_entry_append(n, bytes_of_string("x"), &(struct raft_pos){0}), ERR_OK);
    rig_end(c);
}

/* Restarts a peer of the first node, and answers the request for its status in its place. */
static bool is_reported_as_outdated(struct cluster *c, const char *release)
{
    struct node *n = node_of(c, 0);
    sim_process_terminate(cluster_host(c, 1), SIM_END_GUARDIAN);
    assert_true(cluster_run(c, 15 * SECOND));
    const struct peer_link *link = NULL;
    cluster_boot_all(c);
    for (uint32_t i = 0; link == NULL || link->max_version == 0; i++) {
        assert_in_range(i, 0, 1000000);
        assert_true(cluster_run(c, 10));
        link = node_of(c, 1) != NULL ? peers_find(n, node_of(c, 1)->id) : NULL;
    }
    struct buffer status = {0}, frame = {0};
    write_map(&status, 1);
    write_text_field(&status, "version", release);
    rpc_write_result(&frame, n->peer_rpc.next_msgid, buffer_bytes(&status));
    struct rpc_message response;
    assert_int_equal(rpc_decode(buffer_bytes(&frame), &response), ERR_OK);
    peer_rpc_on_response(n, link->id, &response);
    buffer_close(&status);
    buffer_close(&frame);
    assert_true(cluster_run(c, 5 * SECOND));
    struct problems problems = {0};
    health_check_links(n, &problems);
    bool is_reported = problems.count == 1 && problems.at[0].code == PROBLEM_PEER_OUTDATED;
    problems_close(&problems);
    return is_reported;
}

static void member_before_the_previous_series_is_reported_until_it_is_upgraded(void **ctx)
{
    (void)ctx;
    struct cluster_options o = cluster_defaults(13);
    o.max_cluster_version = CURRENT;
    struct cluster *c = rig_start_with(&o);
    restart_with_version(c, 0, NEXT);
    assert_true(is_reported_as_outdated(c, "0.9.12"));
    assert_true(is_reported_as_outdated(c, "0.10.12"));
    assert_false(is_reported_as_outdated(c, "0.11.0"));
    assert_false(is_reported_as_outdated(c, "1.0.0"));
    rig_end(c);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(version_is_raised_when_all_members_support_it),
        cmocka_unit_test(add_is_refused_until_all_members_are_upgraded),
        cmocka_unit_test(new_cluster_starts_with_the_newest_version),
        cmocka_unit_test(kv_is_upgraded_only_with_the_cluster_version),
        cmocka_unit_test(older_founder_does_not_apply_a_newer_kv),
        cmocka_unit_test(restarted_leader_accepts_a_test_entry_before_it_has_replayed_kv),
        cmocka_unit_test(member_before_the_previous_series_is_reported_until_it_is_upgraded),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
