/* Tests that state hash comparison reports a diverged node on all members, and that a resync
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
        assert_int_equal(node_of(c, i)->hash_check.diverged_index, 0);
    }
    for (uint32_t victim = 0; victim < 3; victim++) { /* Includes the leader. */
        corrupt_state(c, victim);
        cluster_run(c, 25 * SECOND);
        assert_safe(c);
        for (uint32_t i = 0; i < 3; i++) {
            const struct hash_check *a = &node_of(c, i)->hash_check;
            assert_int_equal(a->diverged_index, node_last_applied(node_of(c, i)));
            assert_string_equal(a->machine, "kv");
            assert_int_equal(a->diverged_count, 1);
            assert_int_equal(a->diverged[0], node_id(node_of(c, victim)));
        }
        assert_int_equal(rig_call(c, victim, "snapshot_resync", "[]").err, ERR_OK);
        assert_true(cluster_run(c, 40 * SECOND));
        for (uint32_t i = 0; i < 3; i++) {
            assert_int_equal(node_of(c, i)->hash_check.diverged_index, 0);
            assert_int_equal(node_of(c, i)->stuck.at, 0);
        }
        write_entries(c, 1);
        assert_true(cluster_run(c, SECOND)); /* Wait until all nodes have applied the entries. */
    }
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
        cmocka_unit_test(hashes_match_after_snapshot_restore),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
