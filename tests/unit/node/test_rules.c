/* The version of the rules by which entries are applied is raised when all members know it, and who
 * does not know it stops. */
#include "rig.h"

#include "node/node_internal.h"
#include "sim/process/internal.h"

static struct node *node_of(struct cluster *c, uint32_t host)
{
    return sim_process_node(cluster_host(c, host));
}

/* From its next start on this host has a program that knows the rules up to `rules`. */
static void install(struct cluster *c, uint32_t host, uint32_t rules)
{
    sim_process_terminate(cluster_host(c, host), SIM_END_GUARDIAN);
    cluster_host(c, host)->options.node.max_cluster_version = rules;
    cluster_boot_all(c);
    assert_true(cluster_run(c, 15 * SECOND));
}

static void assert_rules(struct cluster *c, uint32_t hosts, uint32_t rules)
{
    for (uint32_t i = 0; i < hosts; i++) {
        assert_int_equal(node_of(c, i)->cluster_version.current, rules);
    }
}

static void rules_change_when_all_members_know_them(void **ctx)
{
    (void)ctx;
    struct cluster_options o = cluster_defaults(7);
    o.spares = 1;
    struct cluster *c = rig_start_with(&o);
    assert_int_equal(cluster_change(c, 0,
                                    (struct cluster_change){
                                        .kind = CLUSTER_ADD, .host = 3, .timeout_us = 5 * SECOND}),
                     ERR_OK);
    for (uint32_t i = 0; i < 3; i++) {
        install(c, i, 2);
        assert_rules(c, 4, 1); /* the learner does not know them */
    }
    install(c, 3, 2);
    assert_rules(c, 4, 2);

    /* Replaying the log, and restoring a snapshot, comes to the same. */
    assert_int_equal(rig_call(c, 0, "snapshot", "[]").err, ERR_OK);
    for (uint32_t i = 0; i < 4; i++) {
        install(c, i, 3);
    }
    assert_rules(c, 4, 3);
    assert_true(cluster_await_convergence(c, 10 * SECOND));

    /* An older program does not guess, whether the version is in its state or ahead in the log. */
    for (uint32_t i = 0; i < 2; i++) {
        install(c, i, 1);
        const struct node *n = node_of(c, i);
        assert_int_equal(n->stuck.reason, STUCK_VERSION);
        assert_int_not_equal(n->stuck.at, 0);
        assert_non_null(strstr(n->stuck.text, "start the version of moonkeeper"));
        install(c, i, 3);
        assert_int_equal(node_of(c, i)->stuck.at, 0);
    }
    assert_true(cluster_await_convergence(c, 10 * SECOND));
    rig_end(c);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(rules_change_when_all_members_know_them),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
