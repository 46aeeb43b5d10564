/* Membership changes on a simulated cluster, with all invariants checked. Nodes join one at a time
 * as learners (Raft thesis §4). Removed and wiped nodes are rejected. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>

#include <cmocka.h>

#include "assert_safe.h"
#include "sim/cluster.h"

enum { SEEDS = 5, MS = 1000, SECOND = 1000 * MS, ET = 150 * MS, N4 = 3, N5 = 4 };

static struct cluster *start_with(const struct cluster_options *o)
{
    struct cluster *c = cluster_new(o);
    cluster_boot_all(c);
    assert_true(cluster_await_leader(c, 5 * SECOND) != CLUSTER_NO_HOST);
    sim_clients_start(cluster_clients(c));
    assert_true(cluster_await_progress(c, 5 * SECOND));
    assert_true(cluster_run(c, SECOND)); /* Let all nodes connect. */
    return c;
}

static struct cluster *start(uint64_t seed, uint32_t nodes, uint32_t spares)
{
    struct cluster_options o = cluster_defaults(seed);
    o.nodes = nodes;
    o.spares = spares;
    o.keys = seed % 2 == 0;
    return start_with(&o);
}

static void check_and_free(struct cluster *c)
{
    cluster_heal(c);
    bool progress = cluster_await_progress(c, 10 * SECOND);
    sim_clients_stop(cluster_clients(c));
    bool agreement = progress && cluster_await_convergence(c, 10 * SECOND);
    assert_safe(c);
    assert_true(progress);
    assert_true(agreement);
    cluster_free(c);
}

static enum err change(struct cluster *c, enum cluster_change_kind kind, uint32_t host)
{
    uint32_t leader = cluster_await_leader(c, 5 * SECOND);
    assert_true(leader != CLUSTER_NO_HOST);
    return cluster_change(
        c, leader, (struct cluster_change){.kind = kind, .host = host, .timeout_us = 5 * SECOND});
}

static const struct node *node_of(struct cluster *c, uint32_t host)
{
    return sim_process_node(cluster_host(c, host));
}

/* Returns the voters in the host's configuration, such as "1 2 4". */
static const char *voters(struct cluster *c, uint32_t host)
{
    static char text[64];
    const struct membership *m = node_members(node_of(c, host));
    uint32_t votes = 0;
    for (uint32_t i = 0; i < m->count; i++) {
        votes |= m->at[i].voter ? UINT32_C(1) << m->at[i].id : 0;
    }
    size_t at = 0;
    text[0] = 0;
    for (unsigned id = 1; id < 16; id++) {
        if ((votes >> id & 1) != 0) {
            at += (size_t)snprintf(text + at, sizeof text - at, at > 0 ? " %u" : "%u", id);
        }
    }
    return text;
}

/* ---- Adding members -------------------------------------------------------------------------- */

static void new_node_becomes_learner_voter_and_leader(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster *c = start(seed, 3, 1);
        assert_int_equal(change(c, CLUSTER_ADD, N4), ERR_OK);
        assert_true(cluster_await_progress(c, 5 * SECOND));
        assert_int_equal(raft_role(node_raft(node_of(c, N4))), RAFT_LEARNER);
        assert_string_equal(voters(c, cluster_leader(c)), "1 2 3");
        assert_int_equal(change(c, CLUSTER_PROMOTE, N4), ERR_OK);
        assert_true(cluster_run(c, SECOND));
        assert_string_equal(voters(c, N4), "1 2 3 4");
        cluster_transfer(c, cluster_leader(c), N4);
        assert_true(cluster_run(c, SECOND));
        assert_int_equal(cluster_leader(c), N4);
        check_and_free(c);
    }
}

static void add_and_promote_are_idempotent(void **state)
{
    (void)state;
    struct cluster *c = start(1, 3, 1);
    assert_int_equal(change(c, CLUSTER_ADD, N4), ERR_OK);
    assert_int_equal(change(c, CLUSTER_ADD, N4), ERR_OK);
    assert_true(cluster_run(c, SECOND));
    assert_int_equal(change(c, CLUSTER_ADD, N4), ERR_OK);
    assert_int_equal(node_members(node_of(c, cluster_leader(c)))->count, 4);
    assert_int_equal(change(c, CLUSTER_PROMOTE, N4), ERR_OK);
    assert_int_equal(change(c, CLUSTER_PROMOTE, N4), ERR_OK);
    check_and_free(c);
}

static void invalid_changes_are_rejected(void **state)
{
    (void)state;
    struct cluster *c = start(1, 1, 1);
    assert_int_equal(change(c, CLUSTER_PROMOTE, 1), ERR_NOT_FOUND);
    assert_int_equal(change(c, CLUSTER_REMOVE, 1), ERR_NOT_FOUND);
    assert_int_equal(change(c, CLUSTER_REMOVE, 0), ERR_INVALID); /* the only voter */
    check_and_free(c);
}

static void cluster_of_one_grows_to_five(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster *c = start(seed, 1, 4);
        for (uint32_t host = 1; host < 5; host++) {
            assert_int_equal(change(c, CLUSTER_ADD, host), ERR_OK);
            assert_int_equal(change(c, CLUSTER_PROMOTE, host), ERR_OK);
        }
        /* Five voters tolerate two failures. */
        sim_process_terminate(cluster_host(c, cluster_leader(c)), SIM_END_HOST);
        assert_true(cluster_await_leader(c, 5 * SECOND) != CLUSTER_NO_HOST);
        sim_process_terminate(cluster_host(c, cluster_leader(c)), SIM_END_HOST);
        assert_true(cluster_await_progress(c, 10 * SECOND));
        assert_string_equal(voters(c, cluster_leader(c)), "1 2 3 4 5");
        cluster_boot_all(c);
        check_and_free(c);
    }
}

static void follower_forwards_change(void **state)
{
    (void)state;
    struct cluster *c = start(2, 3, 1);
    uint32_t follower = (cluster_leader(c) + 1) % 3;
    const struct cluster_change add = {.kind = CLUSTER_ADD, .host = N4, .timeout_us = 5 * SECOND};
    assert_int_equal(cluster_change(c, follower, add), ERR_OK);
    assert_true(cluster_run(c, SECOND));
    assert_true(cluster_is_member(c, N4));
    check_and_free(c);
}

/* ---- Removing members ------------------------------------------------------------------------ */

static void leader_steps_down_after_removing_itself(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster *c = start(seed, 3, 0);
        uint32_t leader = cluster_leader(c);
        assert_int_equal(change(c, CLUSTER_REMOVE, leader), ERR_OK);
        assert_true(cluster_run(c, 2 * SECOND));
        assert_true(cluster_leader(c) != leader);
        assert_true(cluster_leader(c) != CLUSTER_NO_HOST);
        assert_false(cluster_is_member(c, leader));
        check_and_free(c);
    }
}

/* Only the departing leader has its removal entry when both nodes restart, so it must be elected
 * again. The other node must reply to it, although the only configuration it knows to be committed
 * does not include that leader. */
static void leader_removal_completes_after_full_restart(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster_options o = cluster_defaults(seed);
        o.nodes = 1;
        o.spares = 1;
        o.raft.check_quorum = false; /* Without replies, the departing node would stay leader. */
        struct cluster *c = start_with(&o);
        assert_int_equal(change(c, CLUSTER_ADD, 1), ERR_OK);
        assert_int_equal(change(c, CLUSTER_PROMOTE, 1), ERR_OK);
        cluster_transfer(c, 0, 1);
        assert_true(cluster_run(c, SECOND));
        assert_int_equal(cluster_leader(c), 1);
        cluster_isolate(c, 0);
        const struct cluster_change leave = {
            .kind = CLUSTER_REMOVE, .host = 1, .timeout_us = 100 * MS};
        assert_true(cluster_change(c, 1, leave) != ERR_OK);
        for (uint32_t i = 0; i < 2; i++) {
            sim_process_terminate(cluster_host(c, i), SIM_END_KILLED);
            /* Without this file, a node does not know that any configuration is committed. */
            const struct fs_port *fs = sim_fs_port(sim_process_disk(cluster_host(c, i)));
            assert_int_equal(fs->v->remove(fs->ctx, "watermark"), ERR_OK);
            sim_process_restart(cluster_host(c, i));
        }
        sim_net_heal(cluster_net(c));
        assert_true(cluster_run(c, 5 * SECOND));
        assert_false(cluster_is_member(c, 1));
        assert_int_equal(cluster_leader(c), 0);
        check_and_free(c);
    }
}

/* The removed node exits, also after a restart, and causes no election. */
static void removed_server_is_rejected_when_it_returns(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster_options o = cluster_defaults(seed);
        o.raft.prevote = seed % 2 == 0;
        struct cluster *c = start_with(&o);
        uint32_t removed = (cluster_leader(c) + 1) % 3;
        assert_int_equal(change(c, CLUSTER_REMOVE, removed), ERR_OK);
        assert_true(cluster_run(c, 5 * SECOND));
        assert_true(sim_process_down(cluster_host(c, removed)));
        uint32_t leader = cluster_leader(c);
        raft_term term = cluster_term(c);
        sim_process_boot(cluster_host(c, removed));
        assert_true(cluster_run(c, 5 * SECOND));
        assert_true(sim_process_down(cluster_host(c, removed)));
        assert_int_equal(cluster_leader(c), leader);
        assert_int_equal(cluster_term(c), term);
        check_and_free(c);
    }
}

/* Restarts the host with an empty disk but the same name and address. */
static void replace_disk(struct cluster *c, uint32_t host)
{
    assert_true(sim_process_down(cluster_host(c, host)));
    cluster_wipe(c, host);
    sim_process_boot(cluster_host(c, host));
}

static void removed_node_can_rejoin_with_new_disk(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster *c = start(seed, 3, 0);
        uint32_t removed = (cluster_leader(c) + 1) % 3;
        assert_int_equal(change(c, CLUSTER_REMOVE, removed), ERR_OK);
        assert_true(cluster_run(c, 5 * SECOND));
        assert_int_equal(change(c, CLUSTER_ADD, removed), ERR_OK);
        sim_process_boot(cluster_host(c, removed)); /* The old identity stays rejected. */
        assert_true(cluster_run(c, 5 * SECOND));
        replace_disk(c, removed);
        assert_int_equal(change(c, CLUSTER_PROMOTE, removed), ERR_OK);
        assert_true(cluster_await_progress(c, 5 * SECOND));
        assert_int_equal(node_members(node_of(c, removed))->count, 3);
        assert_true(cluster_member(c, removed)->voter);
        check_and_free(c);
    }
}

/* A wiped node has lost its votes and entries. It gets a new identity and waits for an operator to
 * replace the old member. */
static void wiped_node_has_new_identity(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster *c = start(seed, 3, 0);
        uint32_t wiped = (cluster_leader(c) + 1) % 3;
        sim_process_terminate(cluster_host(c, wiped), SIM_END_HOST);
        assert_true(cluster_run(c, SECOND));
        replace_disk(c, wiped);
        assert_true(cluster_run(c, 5 * SECOND));
        assert_false(cluster_is_member(c, wiped));
        assert_non_null(
            strstr(node_wait_reason(sim_process_node(cluster_host(c, wiped))), "members replace"));
        assert_int_equal(change(c, CLUSTER_REMOVE, wiped), ERR_OK);
        assert_int_equal(change(c, CLUSTER_ADD, wiped), ERR_OK);
        assert_int_equal(change(c, CLUSTER_PROMOTE, wiped), ERR_OK);
        assert_null(node_wait_reason(sim_process_node(cluster_host(c, wiped))));
        check_and_free(c);
    }
}

/* ---- Bootstrap ------------------------------------------------------------------------------- */

static void bootstrap_waits_for_all_initial_members(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster_options o = cluster_defaults(seed);
        o.bootstrap = true;
        struct cluster *c = cluster_new(&o);
        uint32_t late = (uint32_t)seed % 3;
        for (uint32_t i = 0; i < 3; i++) {
            if (i != late) {
                sim_process_boot(cluster_host(c, i));
            }
        }
        assert_true(cluster_run(c, 5 * SECOND));
        assert_int_equal(cluster_term(c), 0); /* two of three are not enough */
        cluster_boot_all(c);
        assert_true(cluster_await_leader(c, 5 * SECOND) != CLUSTER_NO_HOST);
        sim_clients_start(cluster_clients(c));
        assert_string_equal(voters(c, 2), "1 2 3");
        check_and_free(c);
    }
}

/* Includes a crash after the initial configuration is durable but before it is replicated. */
static void bootstrap_survives_crashes(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= 10 * SEEDS; seed++) {
        struct cluster_options o = cluster_defaults(seed);
        o.bootstrap = true;
        struct cluster *c = cluster_new(&o);
        cluster_boot_all(c);
        for (uint32_t i = 0; i < 20; i++) {
            assert_true(cluster_run(c, 7 * MS));
            sim_process_terminate(cluster_host(c, (uint32_t)(seed + i) % 3), SIM_END_HOST);
            assert_true(cluster_run(c, 3 * MS));
            cluster_boot_all(c);
        }
        assert_true(cluster_await_leader(c, 5 * SECOND) != CLUSTER_NO_HOST);
        sim_clients_start(cluster_clients(c));
        check_and_free(c);
    }
}

static void wiped_majority_cannot_elect_leader(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster *c = start(seed, 3, 0);
        uint32_t keeps = (uint32_t)seed % 3;
        for (uint32_t i = 0; i < 3; i++) {
            sim_process_terminate(cluster_host(c, i), SIM_END_HOST);
        }
        assert_true(cluster_run(c, SECOND));
        for (uint32_t i = 0; i < 3; i++) {
            if (i != keeps) {
                cluster_wipe(c, i);
            }
        }
        cluster_boot_all(c);
        assert_true(cluster_run(c, 10 * SECOND));
        assert_int_equal(cluster_leader(c), CLUSTER_NO_HOST);
        cluster_free(c);
    }
}

/* ---- Changes during partitions --------------------------------------------------------------- */

static void uncommitted_change_is_rolled_back(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster *c = start(seed, 3, 1);
        uint32_t leader = cluster_leader(c);
        cluster_isolate(c, leader);
        const struct cluster_change add = {.kind = CLUSTER_ADD, .host = N4, .timeout_us = 100 * MS};
        assert_true(cluster_change(c, leader, add) != ERR_OK);
        assert_true(cluster_run(c, 2 * SECOND));
        assert_false(cluster_is_member(c, N4)); /* according to the new leader */
        sim_net_heal(cluster_net(c));
        assert_true(cluster_await_progress(c, 5 * SECOND));
        assert_int_equal(node_members(node_of(c, leader))->count, 3);
        check_and_free(c);
    }
}

/* All other members are replaced while one member is isolated. On its return, it must follow a
 * leader that is missing from its configuration. */
static void member_that_missed_all_changes_catches_up(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster_options o = cluster_defaults(seed);
        o.spares = 2;
        struct cluster *c = start_with(&o);
        uint32_t away = (cluster_leader(c) + 1) % 3;
        cluster_isolate(c, away);
        assert_int_equal(change(c, CLUSTER_ADD, N4), ERR_OK);
        assert_int_equal(change(c, CLUSTER_PROMOTE, N4), ERR_OK);
        assert_int_equal(change(c, CLUSTER_ADD, N5), ERR_OK);
        assert_int_equal(change(c, CLUSTER_PROMOTE, N5), ERR_OK);
        for (uint32_t i = 0; i < 3; i++) {
            if (i != away) {
                assert_int_equal(change(c, CLUSTER_REMOVE, i), ERR_OK);
            }
        }
        uint32_t leader = cluster_await_leader(c, 5 * SECOND);
        assert_true(leader == N4 || leader == N5);
        sim_net_heal(cluster_net(c));
        assert_true(cluster_run(c, 5 * SECOND));
        assert_string_equal(voters(c, away), voters(c, N4));
        check_and_free(c);
    }
}

static struct cluster *start_with_keys(uint64_t seed)
{
    struct cluster_options o = cluster_defaults(seed);
    o.spares = 2;
    o.keys = true;
    return start_with(&o);
}

static void make_leader(struct cluster *c, uint32_t host)
{
    for (int i = 0; i < 10 && cluster_leader(c) != host; i++) {
        cluster_transfer(c, cluster_await_leader(c, 5 * SECOND), host);
        assert_true(cluster_run(c, SECOND));
    }
    assert_int_equal(cluster_leader(c), host);
}

static void cut_link(struct cluster *c, uint32_t host, uint32_t other)
{
    sim_net_cut(cluster_net(c), host, other, true);
    sim_net_cut(cluster_net(c), other, host, true);
}

/* With authentication, at least one known peer must remain. That peer announces the new members'
 * keys as soon as it is reachable. */
static void partitioned_member_learns_new_keys(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct cluster *c = start_with_keys(seed);
        uint32_t leader = cluster_leader(c), away = (leader + 1) % 3, known = (leader + 2) % 3;
        cut_link(c, away, leader);
        cut_link(c, away, N4);
        cut_link(c, away, N5);
        if (seed % 2 == 0) {
            cut_link(c, away, known);
        }
        assert_int_equal(change(c, CLUSTER_ADD, N4), ERR_OK);
        assert_int_equal(change(c, CLUSTER_PROMOTE, N4), ERR_OK);
        assert_int_equal(change(c, CLUSTER_ADD, N5), ERR_OK);
        assert_int_equal(change(c, CLUSTER_PROMOTE, N5), ERR_OK);
        make_leader(c, N4);
        assert_int_equal(change(c, CLUSTER_REMOVE, leader), ERR_OK);
        sim_net_heal(cluster_net(c));
        assert_true(cluster_run(c, 5 * SECOND));
        assert_string_equal(voters(c, away), voters(c, N4));
        check_and_free(c);
    }
}

/* The first configuration in the log lists only members that have since been removed. */
static void joiner_trusts_current_member_keys(void **state)
{
    (void)state;
    struct cluster *c = start_with_keys(1);
    assert_int_equal(change(c, CLUSTER_ADD, N4), ERR_OK);
    assert_int_equal(change(c, CLUSTER_PROMOTE, N4), ERR_OK);
    make_leader(c, N4);
    for (uint32_t i = 0; i < 3; i++) {
        assert_int_equal(change(c, CLUSTER_REMOVE, i), ERR_OK);
    }
    sim_process_terminate(cluster_host(c, N5), SIM_END_HOST);
    assert_true(cluster_run(c, SECOND));
    replace_disk(c, N5);
    assert_int_equal(change(c, CLUSTER_ADD, N5), ERR_OK);
    assert_int_equal(change(c, CLUSTER_PROMOTE, N5), ERR_OK);
    check_and_free(c);
}

static void learner_that_lags_is_promoted_when_it_has_caught_up(void **state)
{
    (void)state;
    struct cluster_options o = cluster_defaults(4);
    o.spares = 1;
    o.raft.window_entries = 4;
    struct cluster *c = start_with(&o);
    assert_int_equal(change(c, CLUSTER_ADD, N4), ERR_OK);
    cluster_isolate(c, N4);
    assert_true(cluster_run(c, 5 * SECOND));
    const struct cluster_change promote = {
        .kind = CLUSTER_PROMOTE, .host = N4, .timeout_us = SECOND};
    assert_int_equal(cluster_change(c, cluster_leader(c), promote), ERR_TIMEOUT);
    sim_net_heal(cluster_net(c));
    assert_int_equal(change(c, CLUSTER_PROMOTE, N4), ERR_OK);
    check_and_free(c);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(new_node_becomes_learner_voter_and_leader),
        cmocka_unit_test(add_and_promote_are_idempotent),
        cmocka_unit_test(invalid_changes_are_rejected),
        cmocka_unit_test(cluster_of_one_grows_to_five),
        cmocka_unit_test(follower_forwards_change),
        cmocka_unit_test(leader_steps_down_after_removing_itself),
        cmocka_unit_test(leader_removal_completes_after_full_restart),
        cmocka_unit_test(removed_server_is_rejected_when_it_returns),
        cmocka_unit_test(removed_node_can_rejoin_with_new_disk),
        cmocka_unit_test(wiped_node_has_new_identity),
        cmocka_unit_test(bootstrap_waits_for_all_initial_members),
        cmocka_unit_test(bootstrap_survives_crashes),
        cmocka_unit_test(wiped_majority_cannot_elect_leader),
        cmocka_unit_test(uncommitted_change_is_rolled_back),
        cmocka_unit_test(member_that_missed_all_changes_catches_up),
        cmocka_unit_test(partitioned_member_learns_new_keys),
        cmocka_unit_test(joiner_trusts_current_member_keys),
        cmocka_unit_test(learner_that_lags_is_promoted_when_it_has_caught_up),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
