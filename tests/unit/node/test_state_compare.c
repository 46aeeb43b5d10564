/* Nodes compare their states: one that differs is named on all of them, and can take over another.
 */
#include "rig.h"

#include "node/node_internal.h"

static struct node *node_of(struct cluster *c, uint32_t host)
{
    return sim_process_node(cluster_host(c, host));
}

/* As a fault of memory, or of ours, would have it. */
static void spoil(struct cluster *c, uint32_t host)
{
    static const char key[] = "\1kv\0something";
    struct node *n = node_of(c, host);
    struct state_hash before = state_hash(n->state);
    assert_int_equal(state_set(n->state, bytes_of(key, sizeof key), bytes_of_string("odd")),
                     ERR_OK);
    hash_check_update(n, bytes_of_string("kv"), before);
}

static void fill(struct cluster *c, int count)
{
    for (int i = 0; i < count; i++) {
        char params[96];
        snprintf(params, sizeof params, "[\"kv\",\"set\",{\"key\":\"k%d\",\"value\":%d}]", i % 50,
                 i);
        assert_int_equal(rig_call(c, cluster_leader(c), "propose", params).err, ERR_OK);
    }
}

static void a_state_that_differs_is_told_on_all_nodes_and_can_be_replaced(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    fill(c, 20);
    assert_true(cluster_run(c, 25 * SECOND));
    for (uint32_t i = 0; i < 3; i++) {
        assert_int_equal(node_of(c, i)->hash_check.diverged_index, 0);
    }
    for (uint32_t odd = 0; odd < 3; odd++) { /* the leader is one of them */
        spoil(c, odd);
        cluster_run(c, 25 * SECOND);
        assert_sound(c);
        for (uint32_t i = 0; i < 3; i++) {
            const struct hash_check *a = &node_of(c, i)->hash_check;
            assert_int_equal(a->diverged_index, node_last_applied(node_of(c, i)));
            assert_string_equal(a->machine, "kv");
            assert_int_equal(a->diverged_count, 1);
            assert_int_equal(a->diverged[0], node_id(node_of(c, odd)));
        }
        assert_int_equal(rig_call(c, odd, "snapshot_resync", "[]").err, ERR_OK);
        assert_true(cluster_run(c, 40 * SECOND));
        for (uint32_t i = 0; i < 3; i++) {
            assert_int_equal(node_of(c, i)->hash_check.diverged_index, 0);
            assert_int_equal(node_of(c, i)->stuck.at, 0);
        }
        fill(c, 1);
        assert_true(cluster_run(c, SECOND)); /* all have applied it */
    }
    rig_end(c);
}

/* What is added to the sums entry by entry is what a restored state gives. */
static void sums_are_the_same_after_a_snapshot(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    fill(c, 300);
    assert_int_equal(rig_call(c, 1, "snapshot", "[]").err, ERR_OK);
    sim_process_terminate(cluster_host(c, 1), SIM_END_GUARDIAN);
    cluster_boot_all(c);
    assert_true(cluster_run(c, SECOND)); /* it is up */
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
        cmocka_unit_test(a_state_that_differs_is_told_on_all_nodes_and_can_be_replaced),
        cmocka_unit_test(sums_are_the_same_after_a_snapshot),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
