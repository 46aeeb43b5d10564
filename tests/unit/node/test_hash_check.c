/* Tests that state hash comparison reports a diverged node on all members, that the node withdraws from service, and that a resync
 * repairs it. */
#include "rig.h"

#include "node/node_internal.h"

static struct node *node_of(struct cluster *c, uint32_t host)
{
    return sim_process_node(cluster_host(c, host));
}

/* Modifies one node's state, as a memory error or a bug would. */
static void corrupt_state(struct cluster *c, uint32_t host)
{
    static const char key[] = "\1kv\0something";
    struct node *n = node_of(c, host);
    safety_set_corrupted(cluster_safety(c), UINT64_C(1) << host);
    struct state_hash before = state_hash(n->state);
    assert_int_equal(state_set(n->state, bytes_of(key, sizeof key), bytes_of_string("odd")),
                     ERR_OK);
    hash_check_update(n, bytes_of_string("kv"), before);
}

static void write_entries(struct cluster *c, int count)
{
    for (int i = 0; i < count; i++) {
        char params[96];
        snprintf(params, sizeof params, "[\"kv\",\"set\",{\"key\":\"k%d\",\"value\":%d}]", i % 50,
                 i);
        assert_int_equal(rig_call(c, cluster_leader(c), "propose", params).err, ERR_OK);
    }
}

static void divergence_is_reported_everywhere_and_repaired_by_resync(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    write_entries(c, 20);
    assert_true(cluster_run(c, 25 * SECOND));
    for (uint32_t i = 0; i < 3; i++) {
        assert_int_equal(node_of(c, i)->hash_check.result.diverged_index, 0);
    }
    for (uint32_t victim = 0; victim < 3; victim++) { /* Includes the leader. */
        raft_index index = node_last_applied(node_of(c, victim));
        corrupt_state(c, victim);
        cluster_run(c, 25 * SECOND);
        assert_safe(c);
        for (uint32_t i = 0; i < 3; i++) {
            const struct hash_check_result *a = &node_of(c, i)->hash_check.result;
            assert_int_equal(a->diverged_index, index);
            assert_string_equal(a->machine, "kv");
            assert_int_equal(a->diverged_count, 1);
            assert_int_equal(a->diverged[0], node_id(node_of(c, victim)));
        }
        assert_int_equal(rig_call(c, victim, "snapshot_resync", "[]").err, ERR_OK);
        assert_true(cluster_run(c, 40 * SECOND));
        for (uint32_t i = 0; i < 3; i++) {
            assert_int_equal(node_of(c, i)->hash_check.result.diverged_index, 0);
            assert_int_equal(node_of(c, i)->stuck.at, 0);
        }
        write_entries(c, 1);
        assert_true(cluster_run(c, SECOND)); /* Wait until all nodes have applied the entries. */
    }
    rig_end(c);
}

/* The state machine "a" precedes kv in the list of sums. */
static void report_names_a_state_machine_that_the_diverged_node_lacks(void **ctx)
{
    (void)ctx;
    static const char key[] = "\1a\0something";
    struct cluster *c = rig_start(3);
    write_entries(c, 5);
    assert_true(cluster_run(c, SECOND));
    safety_set_corrupted(cluster_safety(c), 7);
    for (uint32_t host = 0; host < 2; host++) {
        struct node *n = node_of(c, host);
        const struct state_hash before = state_hash(n->state);
        assert_int_equal(state_set(n->state, bytes_of(key, sizeof key), bytes_of_string("odd")),
                         ERR_OK);
        hash_check_update(n, bytes_of_string("a"), before);
    }
    assert_true(cluster_run(c, 25 * SECOND));
    assert_string_equal(node_of(c, 2)->hash_check.result.machine, "a");
    cluster_free(c);
}

static bool is_quarantined(struct cluster *c, uint32_t host)
{
    return node_quarantine(node_of(c, host)) != NULL;
}

static void restart(struct cluster *c, uint32_t host)
{
    sim_process_terminate(cluster_host(c, host), SIM_END_GUARDIAN);
    cluster_boot_all(c);
    for (int i = 0; i < 1000 && node_of(c, host) == NULL; i++) {
        assert_true(cluster_run(c, MS));
    }
}

/* Corrupts the state and the snapshot of a node, and waits for its quarantine. */
static void diverge(struct cluster *c, uint32_t host)
{
    write_entries(c, 5);
    assert_true(cluster_run(c, SECOND));
    corrupt_state(c, host);
    assert_int_equal(rig_call(c, host, "snapshot", "[]").err, ERR_OK);
    assert_true(cluster_run(c, 12 * SECOND));
    assert_true(is_quarantined(c, host));
}

static void assert_refuses_service(struct cluster *c, uint32_t host)
{
    static const char *const calls[][2] = {
        {"query", "[\"kv\",\"get\",{\"key\":\"k1\"},{\"read\":\"local\"}]"},
        {"propose", "[\"kv\",\"set\",{\"key\":\"k\",\"value\":1}]"},
        {"state_read", "[]"},
        {"snapshot_read", "[]"},
    };
    for (size_t i = 0; i < sizeof calls / sizeof *calls; i++) {
        struct reply reply = rig_call(c, host, calls[i][0], calls[i][1]);
        assert_int_equal(reply.err, ERR_STUCK);
        assert_non_null(strstr(reply.message, "moonkeeper snapshot resync"));
    }
}

static void assert_repaired(struct cluster *c, uint32_t host)
{
    assert_true(cluster_run(c, 8 * SECOND));
    assert_false(is_quarantined(c, host));
    assert_true(cluster_has_converged(c));
}

static void diverged_leader_withdraws_until_it_is_repaired(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    uint32_t victim = cluster_leader(c);
    diverge(c, victim);
    assert_int_not_equal(cluster_leader(c), victim);
    assert_refuses_service(c, victim);
    restart(c, victim);
    assert_refuses_service(c, victim);
    write_entries(c, 5);
    assert_true(cluster_run(c, 30 * SECOND));
    assert_refuses_service(c, victim);
    assert_int_equal(rig_call(c, victim, "snapshot_resync", "[]").err, ERR_OK);
    assert_repaired(c, victim);
    restart(c, victim);
    assert_false(is_quarantined(c, victim));
    assert_repaired(c, victim);
    rig_end(c);
}

static void diverged_node_is_offered_neither_work_nor_leadership(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    uint32_t leader = cluster_leader(c), victim = (leader + 1) % 3, other = (leader + 2) % 3;
    raft_id id = node_id(node_of(c, victim));
    char target[128];
    snprintf(target, sizeof target, "[\"%s\"]", node_of(c, victim)->name);
    diverge(c, victim);
    assert_true(cluster_run(c, 5 * SECOND));
    assert_false(presence_is_online(node_of(c, other), id));
    assert_int_equal(rig_call(c, leader, "transfer", target).err, ERR_REJECTED);
    assert_int_equal(rig_call(c, victim, "snapshot_resync", "[]").err, ERR_OK);
    assert_repaired(c, victim);
    assert_true(presence_is_online(node_of(c, other), id));
    assert_int_equal(rig_call(c, leader, "transfer", target).err, ERR_OK);
    rig_end(c);
}

/* No snapshot can replace the corrupt one until another entry has been applied. */
static void repair_of_an_idle_node_survives_a_restart(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    uint32_t victim = (cluster_leader(c) + 1) % 3;
    diverge(c, victim);
    assert_int_equal(rig_call(c, victim, "snapshot_resync", "[]").err, ERR_OK);
    assert_repaired(c, victim);
    assert_int_equal(rig_call(c, victim, "snapshot_read", "[]").err, ERR_NOT_FOUND);
    restart(c, victim);
    assert_refuses_service(c, victim);
    assert_repaired(c, victim);
    write_entries(c, 1);
    assert_repaired(c, victim);
    restart(c, victim);
    assert_false(is_quarantined(c, victim));
    assert_repaired(c, victim);
    rig_end(c);
}

static void no_node_withdraws_without_a_majority(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(4);
    uint32_t victim = (cluster_leader(c) + 1) % 4;
    write_entries(c, 5);
    assert_true(cluster_run(c, SECOND));
    cluster_isolate(c, (victim + 1) % 4);
    corrupt_state(c, victim);
    assert_true(cluster_run(c, 30 * SECOND));
    assert_non_null(node_divergence(node_of(c, victim)));
    assert_false(is_quarantined(c, victim));
    cluster_heal(c);
    assert_true(cluster_run(c, 30 * SECOND));
    assert_true(is_quarantined(c, victim));
    rig_end(c);
}

/* The index of the leader's check has always passed when its result arrives. */
static void divergence_is_confirmed_during_writes_on_slow_links(void **ctx)
{
    (void)ctx;
    struct cluster_options o = cluster_defaults(3);
    o.net.latency = (struct sim_span){25 * MS, 25 * MS};
    struct cluster *c = rig_start_with(&o);
    uint32_t victim = (cluster_leader(c) + 1) % 3;
    corrupt_state(c, victim);
    write_entries(c, 2 * HASH_CHECK_INTERVAL);
    assert_true(is_quarantined(c, victim));
    rig_end(c);
}

/* Leaves a diverged node and a lagging one as the only quorum, and returns the lagging node. */
static uint32_t fail_leader_while_follower_lags(struct cluster *c, int entries)
{
    uint32_t leader = cluster_leader(c), lagging = (leader + 2) % 3;
    diverge(c, (leader + 1) % 3);
    sim_process_terminate(cluster_host(c, lagging), SIM_END_GUARDIAN);
    assert_true(cluster_run(c, 30 * SECOND));
    write_entries(c, entries);
    assert_true(cluster_run(c, 30 * SECOND));
    cluster_isolate(c, leader);
    cluster_boot_all(c);
    cluster_run(c, 10 * SECOND);
    assert_safe(c);
    return lagging;
}

static void diverged_node_passes_on_its_log(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    uint32_t lagging = fail_leader_while_follower_lags(c, 5);
    assert_int_equal(cluster_leader(c), lagging);
    write_entries(c, 1);
    rig_end(c);
}

static void diverged_node_does_not_pass_on_its_snapshot(void **ctx)
{
    (void)ctx;
    struct cluster_options o = cluster_defaults(4);
    o.snapshot = (struct node_snapshot_options){.entries = 20, .keep_entries = 1};
    o.segment_bytes = 4096;
    struct cluster *c = rig_start_with(&o);
    uint32_t lagging = fail_leader_while_follower_lags(c, 300);
    assert_true(node_last_applied(node_of(c, lagging)) < 300);
    cluster_heal(c);
    assert_true(cluster_run(c, 30 * SECOND));
    assert_false(is_quarantined(c, cluster_leader(c)));
    assert_true(node_last_applied(node_of(c, lagging)) > 300);
    rig_end(c);
}

/* Incrementally updated hashes must equal the hashes of a restored state. */
static void hashes_match_after_snapshot_restore(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    write_entries(c, 300);
    assert_int_equal(rig_call(c, 1, "snapshot", "[]").err, ERR_OK);
    sim_process_terminate(cluster_host(c, 1), SIM_END_GUARDIAN);
    cluster_boot_all(c);
    assert_true(cluster_run(c, SECOND)); /* Wait for the node to start. */
    assert_true(cluster_await_convergence(c, 20 * SECOND));
    const struct machine_sums *a = &node_of(c, 0)->hash_check.sums,
                              *b = &node_of(c, 1)->hash_check.sums;
    assert_int_equal(a->count, 1);
    assert_int_equal(b->count, 1);
    assert_string_equal(a->list[0].name, "kv");
    assert_true(state_hash_equal(a->list[0].hash, b->list[0].hash));
    rig_end(c);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(divergence_is_reported_everywhere_and_repaired_by_resync),
        cmocka_unit_test(report_names_a_state_machine_that_the_diverged_node_lacks),
        cmocka_unit_test(diverged_leader_withdraws_until_it_is_repaired),
        cmocka_unit_test(diverged_node_is_offered_neither_work_nor_leadership),
        cmocka_unit_test(repair_of_an_idle_node_survives_a_restart),
        cmocka_unit_test(no_node_withdraws_without_a_majority),
        cmocka_unit_test(divergence_is_confirmed_during_writes_on_slow_links),
        cmocka_unit_test(diverged_node_passes_on_its_log),
        cmocka_unit_test(diverged_node_does_not_pass_on_its_snapshot),
        cmocka_unit_test(hashes_match_after_snapshot_restore),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
