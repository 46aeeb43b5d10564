/* Tests the treatment of data that needs the rules of a deleted cluster version. */
#include "rig.h"

#include "backup/obsolete.h"
#include "node/node_internal.h"
#include "sim/fs/fs.h"
#include "sim/process/internal.h"

static struct node *node_of(struct cluster *c, uint32_t host)
{
    return sim_process_node(cluster_host(c, host));
}

/* Returns the reason why the directory of a host is refused, or "". */
static struct errmsg check(struct cluster *c, uint32_t host)
{
    struct errmsg errmsg = {""};
    enum err e =
        obsolete_check_directory(sim_fs_port(sim_process_disk(cluster_host(c, host))), &errmsg);
    assert_int_equal(e, errmsg.text[0] == 0 ? ERR_OK : ERR_VERSION);
    return errmsg;
}

static void take_snapshot(struct cluster *c)
{
    assert_int_equal(rig_call(c, 0, "propose", "[\"kv\",\"set\",{\"key\":\"k\",\"value\":1}]").err,
                     ERR_OK);
    assert_int_equal(rig_call(c, 0, "snapshot", "[]").err, ERR_OK);
}

/* A simulated cluster has no version entry by default, so its log resembles one of release 0.2. */
static void old_entries_are_refused_until_a_snapshot_covers_them(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(1);
    assert_int_equal(rig_call(c, 0, "barrier", "[]").err, ERR_OK);
    assert_non_null(strstr(check(c, 0).text, "snapshot save"));
    take_snapshot(c);
    assert_string_equal(check(c, 0).text, "");
    rig_end(c);
}

static void log_that_starts_with_a_version_entry_is_accepted(void **ctx)
{
    (void)ctx;
    struct cluster_options o = cluster_defaults(1);
    o.max_cluster_version = MACHINES_CLUSTER_VERSION_MIN;
    o.spares = 1;
    struct cluster *c = rig_start_with(&o);
    assert_int_equal(rig_call(c, 0, "barrier", "[]").err, ERR_OK);
    assert_string_equal(check(c, 0).text, "");
    assert_string_equal(check(c, 3).text, ""); /* an empty log */
    rig_end(c);
}

static void snapshot_of_an_old_version_is_refused(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(1);
    assert_int_equal(rig_call(c, 0, "barrier", "[]").err, ERR_OK);
    machines_set_cluster_version(node_of(c, 0)->machines, MACHINES_CLUSTER_VERSION_MIN - 1);
    take_snapshot(c);
    assert_non_null(strstr(check(c, 0).text, "snapshot save"));
    rig_end(c);
}

static void snapshot_with_the_old_kv_is_refused(void **ctx)
{
    (void)ctx;
    struct cluster_options o = cluster_defaults(1);
    o.nodes = 1;
    o.kv_source = "return { name = 'kv', version = 1, apply = { set = function() end } }";
    o.kv_source_size = strlen(o.kv_source);
    struct cluster *c = rig_start_with(&o);
    take_snapshot(c);
    assert_non_null(strstr(check(c, 0).text, "snapshot save"));
    rig_end(c);
}

static void machine_that_needs_the_old_rules_is_named(void **ctx)
{
    (void)ctx;
    static const uint8_t key[] = {MACHINES_KEY_SYSTEM, MACHINES_KEY_SOURCES, 'o', 'l', 'd'};
    const char *source = "local _ = '_ENV' return { name = 'old', version = 1, apply = {} }";
    struct cluster *c = rig_start(1);
    assert_int_equal(rig_call(c, 0, "barrier", "[]").err, ERR_OK);
    state_set(node_of(c, 0)->state, bytes_of(key, sizeof key), bytes_of_string(source));
    take_snapshot(c);
    assert_non_null(strstr(check(c, 0).text, "state machine \"old\""));
    rig_end(c);
}

/* Starts three members whose logs begin with old entries. Host 3 is a spare. */
static struct cluster *start_upgraded_cluster(void)
{
    struct cluster_options o = cluster_defaults(2);
    o.spares = 1;
    o.max_cluster_version = MACHINES_CLUSTER_VERSION;
    o.snapshot = (struct node_snapshot_options){.keep_entries = 1000, .keep_bytes = 1 << 20};
    struct cluster *c = cluster_new(&o);
    cluster_boot_all(c);
    /* The founders install kv without a version entry, as release 0.2 did, and are then upgraded. */
    for (uint32_t i = 0; i < 3; i++) {
        while (node_of(c, i) == NULL) {
            assert_true(cluster_run(c, 10));
        }
        node_of(c, i)->cluster_version.current = MACHINES_CLUSTER_VERSION;
    }
    assert_true(cluster_run(c, 5 * SECOND));
    for (uint32_t i = 0; i < 3; i++) {
        cluster_version_reload(node_of(c, i));
    }
    return c;
}

static void new_member_resyncs_instead_of_applying_old_entries(void **ctx)
{
    (void)ctx;
    struct cluster *c = start_upgraded_cluster();
    const struct cluster_change add = {.kind = CLUSTER_ADD, .host = 3, .timeout_us = 5 * SECOND};
    assert_int_equal(cluster_change(c, 0, add), ERR_OK);
    assert_true(cluster_run(c, 15 * SECOND));
    assert_true(cluster_await_convergence(c, 10 * SECOND));
    assert_int_equal(node_of(c, 3)->cluster_version.current, MACHINES_CLUSTER_VERSION);
    assert_string_equal(check(c, 3).text, "");
    rig_end(c);
}

/* A new member that had stored old entries would be refused if it restarted before its resync. */
static void new_member_receives_no_old_entries(void **ctx)
{
    (void)ctx;
    struct cluster *c = start_upgraded_cluster();
    assert_true(cluster_run(c, 5 * SECOND));
    for (uint32_t i = 0; i < 3; i++) {
        assert_int_equal(rig_call(c, i, "snapshot", "[]").err, ERR_OK);
        sim_process_terminate(cluster_host(c, i), SIM_END_CRASH);
        assert_true(cluster_run(c, 10 * SECOND));
    }
    const struct cluster_change add = {.kind = CLUSTER_ADD, .host = 3, .timeout_us = 5 * SECOND};
    assert_int_equal(cluster_change(c, 0, add), ERR_OK);
    while (node_of(c, 3)->cluster_version.current != MACHINES_CLUSTER_VERSION) {
        assert_string_equal(check(c, 3).text, "");
        assert_true(cluster_run(c, SECOND / 1000));
    }
    rig_end(c);
}

static void log_without_old_entries_is_retained_at_startup(void **ctx)
{
    (void)ctx;
    struct cluster_options o = cluster_defaults(1);
    o.nodes = 1;
    o.max_cluster_version = MACHINES_CLUSTER_VERSION;
    o.snapshot = (struct node_snapshot_options){.keep_entries = 10, .keep_bytes = 1 << 20};
    struct cluster *c = rig_start_with(&o);
    /* The version entry is retained at first, and then compacted. */
    for (int i = 0; i < 10; i++) {
        take_snapshot(c);
        assert_true(cluster_run(c, SECOND));
        sim_process_terminate(cluster_host(c, 0), SIM_END_CRASH);
        assert_true(cluster_run(c, 10 * SECOND));
        assert_int_equal(node_of(c, 0)->cluster_version.obsolete_index, 0);
    }
    assert_true(node_of(c, 0)->compacted_index > 3);
    rig_end(c);
}

/* Without a kv source, the leader cannot tell that the cluster is new, as after an early failover. */
static void first_version_entry_does_not_wait_for_absent_members(void **ctx)
{
    (void)ctx;
    struct cluster_options o = cluster_defaults(3);
    o.max_cluster_version = MACHINES_CLUSTER_VERSION;
    struct cluster *c = cluster_new(&o);
    for (uint32_t i = 0; i < 2; i++) {
        cluster_host(c, i)->options.node.kv_source = NULL;
        sim_process_boot(cluster_host(c, i));
    }
    assert_true(cluster_run(c, 15 * SECOND));
    assert_int_equal(node_of(c, 0)->cluster_version.current, MACHINES_CLUSTER_VERSION_MIN);
    rig_end(c);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(old_entries_are_refused_until_a_snapshot_covers_them),
        cmocka_unit_test(log_that_starts_with_a_version_entry_is_accepted),
        cmocka_unit_test(snapshot_of_an_old_version_is_refused),
        cmocka_unit_test(snapshot_with_the_old_kv_is_refused),
        cmocka_unit_test(machine_that_needs_the_old_rules_is_named),
        cmocka_unit_test(new_member_resyncs_instead_of_applying_old_entries),
        cmocka_unit_test(new_member_receives_no_old_entries),
        cmocka_unit_test(log_without_old_entries_is_retained_at_startup),
        cmocka_unit_test(first_version_entry_does_not_wait_for_absent_members),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
