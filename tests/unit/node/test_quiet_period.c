/* Tests how long a node waits before it votes if it has restarted under a new guardian, with another
 * election timeout or with a damaged record of its promises, and how it explains the wait. */
#include "rig.h"

#include <stdlib.h>

#include "base/rng.h"
#include "sim/fs/disk.h"
#include "sim/fs/fs.h"
#include "store/small_file.h"
#include "wire/problem.h"

enum { SHORT_US = 200 * MS, LONG_US = 2 * SECOND };
#define LONGEST_WAIT_US (UINT64_C(72) * 60 * SECOND)

static struct cluster_options make_options(uint64_t timeout_us)
{
    struct cluster_options o = cluster_defaults(7);
    o.raft.election_min_us = o.raft.lease_us = timeout_us;
    o.raft.election_max_us = timeout_us + 100 * MS;
    o.leases = true;
    return o;
}

static struct cluster *start(uint64_t timeout_us)
{
    const struct cluster_options o = make_options(timeout_us);
    return rig_start_with(&o);
}

static void restart(struct cluster *c, uint32_t host, uint64_t timeout_us)
{
    sim_process_terminate(cluster_host(c, host), SIM_END_GUARDIAN);
    sim_process_set_election_timeout(cluster_host(c, host), timeout_us, timeout_us + 100 * MS);
    cluster_boot_all(c);
}

static void restart_all(struct cluster *c, uint64_t timeout_us)
{
    for (uint32_t host = 0; host < cluster_nodes(c); host++) {
        restart(c, host, timeout_us);
    }
}

/* Gives the followers another timeout, and lets them hear from the leader again. */
static void restart_followers(struct cluster *c, uint64_t timeout_us)
{
    const uint32_t leader = cluster_leader(c);
    for (uint32_t i = 1; i < 3; i++) {
        restart(c, (leader + i) % 3, timeout_us);
        assert_true(cluster_run(c, 3 * LONG_US));
    }
    assert_int_equal(cluster_leader(c), leader);
}

static struct sim_fs *get_disk(struct cluster *c, uint32_t host)
{
    return sim_process_disk(cluster_host(c, host));
}

static bool has_lease(struct cluster *c, uint32_t host)
{
    return node_has_lease(sim_process_node(cluster_host(c, host)));
}

/* Returns the cause of a problem in a static buffer, or "" if the host does not report it. */
static const char *find_cause(struct cluster *c, uint32_t host, const char *code)
{
    static char cause[PROBLEM_TEXT_BYTES_MAX + 1];
    struct problems problems = {0};
    node_check_health(sim_process_node(cluster_host(c, host)), &problems);
    const struct problem *problem = problems_find(&problems, problem_find_code(code), NULL);
    snprintf(cause, sizeof cause, "%s", problem != NULL ? problem->cause : "");
    problems_close(&problems);
    return cause;
}

static void assert_delay(struct cluster *c, uint32_t host, const char *text)
{
    const char *cause = find_cause(c, host, "vote_delayed");
    if (strstr(cause, text) == NULL) {
        fail_msg("expected \"%s\" in \"%s\"", text, cause);
    }
}

static void overwrite_record(struct cluster *c, uint32_t host, const char *text)
{
    const struct fs_port *fs = sim_fs_port(get_disk(c, host));
    assert_int_equal(small_file_replace_plain(fs, "promise", bytes_of_string(text), NULL), ERR_OK);
}

enum damage { FLIPPED, TRUNCATED, EMPTY, MISSING, IMPLAUSIBLE, DAMAGES };

static void damage_record(struct cluster *c, uint32_t host, enum damage damage)
{
    const struct fs_port *fs = sim_fs_port(get_disk(c, host));
    if (damage == FLIPPED) {
        assert_true(sim_fs_flip(get_disk(c, host), "promise", 0, 2));
    } else if (damage == MISSING) {
        assert_int_equal(fs->v->remove(fs->ctx, "promise"), ERR_OK);
    } else if (damage == IMPLAUSIBLE) {
        struct buffer text = {0};
        buffer_add_format(&text, "-1\n");
        assert_int_equal(small_file_replace(fs, "promise", &text, NULL), ERR_OK);
        buffer_close(&text);
    } else {
        overwrite_record(c, host, damage == TRUNCATED ? "200" : "");
    }
}

/* Cuts the leader off, restarts the other nodes, and returns the time until they elect a leader.
 * The simulator fails the run if two nodes hold the leader lease. */
static uint64_t measure_failover(struct cluster *c, uint64_t timeout_us)
{
    const uint32_t leader = cluster_leader(c);
    const raft_term term = cluster_term(c);
    const uint64_t start_us = world_now_us(cluster_world(c));
    cluster_isolate(c, leader);
    restart(c, (leader + 1) % 3, timeout_us);
    restart(c, (leader + 2) % 3, timeout_us);
    while (cluster_term(c) == term) {
        assert_true(cluster_run(c, 10 * MS));
        assert_in_range(world_now_us(cluster_world(c)) - start_us, 0, 5 * LONG_US);
    }
    const uint64_t took_us = world_now_us(cluster_world(c)) - start_us;
    assert_true(cluster_run(c, SECOND));
    return took_us;
}

static void lowered_timeout_does_not_shorten_promises(void **ctx)
{
    (void)ctx;
    struct cluster *c = start(LONG_US);
    assert_in_range(measure_failover(c, SHORT_US), LONG_US, 2 * LONG_US);
    rig_end(c);
}

static void raised_timeout_applies_at_once(void **ctx)
{
    (void)ctx;
    struct cluster *c = start(SHORT_US);
    assert_in_range(measure_failover(c, LONG_US), LONG_US * 12 / 10, 3 * LONG_US);
    rig_end(c);
}

static void previous_timeout_ends_with_the_next_leader(void **ctx)
{
    (void)ctx;
    struct cluster *c = start(LONG_US);
    restart_all(c, SHORT_US);
    assert_true(cluster_await_convergence(c, 5 * LONG_US));
    assert_in_range(measure_failover(c, SHORT_US), SHORT_US, LONG_US / 2);
    rig_end(c);
}

static void promise_to_a_leader_with_a_longer_timeout_survives_a_restart(void **ctx)
{
    (void)ctx;
    struct cluster *c = start(LONG_US);
    restart_followers(c, SHORT_US);
    assert_in_range(measure_failover(c, SHORT_US), LONG_US, 2 * LONG_US);
    rig_end(c);
}

/* Makes the only node with the long timeout the leader, and returns it. */
static uint32_t elect_with_long_timeout(struct cluster *c, uint64_t capacity_bytes)
{
    const uint32_t leader = cluster_leader(c);
    const uint32_t raised = (leader + 1) % 3;
    restart(c, raised, LONG_US);
    assert_true(cluster_run(c, SECOND));
    sim_fs_set_capacity(get_disk(c, leader), capacity_bytes);
    sim_fs_set_capacity(get_disk(c, (leader + 2) % 3), capacity_bytes);
    cluster_transfer(c, leader, raised);
    return raised;
}

static void promise_to_a_leader_with_a_raised_timeout_survives_a_restart(void **ctx)
{
    (void)ctx;
    struct cluster *c = start(SHORT_US);
    const uint32_t leader = elect_with_long_timeout(c, UINT64_MAX);
    assert_true(cluster_run(c, SHORT_US));
    assert_true(has_lease(c, leader));
    assert_in_range(measure_failover(c, SHORT_US), LONG_US, 2 * LONG_US);
    rig_end(c);
}

static void power_loss_at_any_moment_of_the_first_longer_promise_is_safe(void **ctx)
{
    (void)ctx;
    unsigned leases = 0, trials = 0;
    for (uint64_t delay_us = 0; delay_us < 12 * (uint64_t)MS; delay_us += 400) {
        struct cluster *c = start(SHORT_US);
        const uint32_t leader = elect_with_long_timeout(c, UINT64_MAX);
        assert_true(cluster_run(c, delay_us));
        trials++;
        leases += has_lease(c, leader);
        cluster_isolate(c, leader);
        sim_process_terminate(cluster_host(c, (leader + 1) % 3), SIM_END_HOST);
        sim_process_terminate(cluster_host(c, (leader + 2) % 3), SIM_END_HOST);
        cluster_boot_all(c);
        assert_true(cluster_run(c, 2 * LONG_US));
        rig_end(c);
    }
    assert_in_range(leases, 1, trials - 1); /* The delays span the moment of the grant. */
}

static void longer_promise_is_granted_only_after_it_is_recorded(void **ctx)
{
    (void)ctx;
    struct cluster *c = start(SHORT_US);
    const uint32_t leader = elect_with_long_timeout(c, 0);
    const uint32_t follower = (leader + 1) % 3;
    assert_true(cluster_run(c, LONG_US));
    assert_int_equal(cluster_leader(c), leader);
    assert_false(has_lease(c, leader));
    assert_non_null(strstr(find_cause(c, follower, "promise_not_recorded"), "leader's lease"));

    cluster_heal(c);
    assert_true(cluster_run(c, LONG_US));
    assert_true(has_lease(c, leader));
    assert_string_equal(find_cause(c, follower, "promise_not_recorded"), "");
    rig_end(c);
}

static void full_disks_do_not_cost_the_lease_with_unchanged_or_lowered_timeouts(void **ctx)
{
    (void)ctx;
    static const uint64_t timeouts_us[] = {LONG_US, SHORT_US};
    for (size_t i = 0; i < 2; i++) {
        struct cluster *c = start(LONG_US);
        restart_all(c, timeouts_us[i]);
        assert_true(cluster_run(c, SECOND));
        for (uint32_t host = 0; host < 3; host++) {
            sim_fs_set_capacity(get_disk(c, host), 0);
        }
        assert_true(cluster_run(c, 3 * LONG_US));
        assert_int_not_equal(cluster_leader(c), CLUSTER_NO_HOST);
        assert_true(has_lease(c, cluster_leader(c)));
        rig_end(c);
    }
}

static void record_survives_any_number_of_restarts(void **ctx)
{
    (void)ctx;
    struct cluster *c = start(LONG_US);
    const uint32_t leader = cluster_leader(c);
    cluster_isolate(c, leader);
    for (int i = 0; i < 4; i++) {
        restart(c, (leader + 1) % 3, SHORT_US);
        restart(c, (leader + 2) % 3, SHORT_US);
        assert_true(cluster_run(c, 100 * MS));
    }
    assert_in_range(measure_failover(c, SHORT_US), LONG_US, 2 * LONG_US);
    rig_end(c);
}

static void wait_is_explained_until_it_ends(void **ctx)
{
    (void)ctx;
    struct cluster *c = start(LONG_US);
    restart_all(c, SHORT_US);
    assert_true(cluster_run(c, 100 * MS));
    assert_delay(c, 0, "for another 3 s");
    assert_delay(c, 0, "election_ms of 2000");
    sim_process_terminate(cluster_host(c, 0), SIM_END_CRASH);
    assert_true(cluster_run(c, LONG_US));
    assert_delay(c, 0, "for another 1 s");
    assert_true(cluster_await_convergence(c, LONG_US));
    assert_string_equal(find_cause(c, 0, "vote_delayed"), "");
    rig_end(c);
}

static void wait_for_a_lost_leader_with_a_longer_timeout_is_explained(void **ctx)
{
    (void)ctx;
    struct cluster *c = start(SHORT_US);
    const uint32_t follower = cluster_leader(c);
    const uint32_t leader = (follower + 1) % 3;
    restart(c, leader, 60 * (uint64_t)SECOND);
    assert_true(cluster_run(c, SECOND));
    cluster_transfer(c, follower, leader);
    assert_true(cluster_run(c, SECOND));
    assert_string_equal(find_cause(c, follower, "vote_delayed"), "");
    cluster_isolate(c, leader);
    assert_true(cluster_run(c, 20 * SECOND + 500 * MS));
    assert_delay(c, follower, "for another 40 s");
    rig_end(c);
}

static void timeout_under_which_no_node_has_led_causes_no_wait(void **ctx)
{
    (void)ctx;
    struct cluster *c = start(SHORT_US);
    restart_all(c, 100 * (uint64_t)SECOND);
    assert_true(cluster_run(c, 3 * SECOND));
    assert_delay(c, 0, "election_ms of 100000");
    restart_all(c, SHORT_US);
    assert_int_not_equal(cluster_await_leader(c, SECOND), CLUSTER_NO_HOST);
    rig_end(c);
}

static struct cluster *restart_with_damaged_records(const struct cluster_options *o,
                                                    enum damage damage)
{
    struct cluster *c = rig_start_with(o);
    for (uint32_t host = 0; host < o->nodes; host++) {
        damage_record(c, host, damage);
    }
    restart_all(c, SHORT_US);
    return c;
}

static void damaged_record_means_the_longest_wait(void **ctx)
{
    (void)ctx;
    const struct cluster_options o = make_options(SHORT_US);
    for (enum damage damage = 0; damage < DAMAGES; damage++) {
        struct cluster *c = restart_with_damaged_records(&o, damage);
        assert_int_equal(cluster_await_leader(c, 5 * SECOND), CLUSTER_NO_HOST);
        restart_all(c, SHORT_US);
        assert_int_equal(cluster_await_leader(c, 5 * SECOND + 500 * MS), CLUSTER_NO_HOST);
        assert_delay(c, 0, "for another 4315 s");
        assert_delay(c, 0, damage == MISSING ? "promise is missing" : "promise is damaged");
        rig_end(c);
    }
}

static void single_read_error_does_not_cause_the_longest_wait(void **ctx)
{
    (void)ctx;
    bool has_failed = true;
    for (uint64_t nth = 1; has_failed; nth++) {
        struct cluster *c = start(SHORT_US);
        struct sim_fs *disk = get_disk(c, 0);
        cluster_isolate(c, 0);
        sim_fs_fail(disk, SIM_FS_READ, nth, ERR_IO);
        restart(c, 0, SHORT_US);
        assert_true(cluster_run(c, SECOND));
        has_failed = sim_fs_fault_stats(disk).failed > 0;
        if (sim_process_node(cluster_host(c, 0)) != NULL) { /* It may refuse to start. */
            assert_string_equal(find_cause(c, 0, "vote_delayed"), "");
        }
        rig_end(c);
    }
}

static void record_spare(void *path, const char *name)
{
    if (strstr(name, ".spare") != NULL) {
        snprintf(path, SIM_DISK_NAME_BYTES, "wal/%s", name);
    }
}

static void delete_spares(struct cluster *c, uint32_t host)
{
    const struct fs_port *fs = sim_fs_port(get_disk(c, host));
    char path[SIM_DISK_NAME_BYTES] = "";
    do {
        fs->v->list(fs->ctx, "wal", record_spare, path);
    } while (path[0] != 0 && fs->v->remove(fs->ctx, path) == ERR_OK);
}

/* Without spares, the last write of the recovery directly precedes the read of the record. */
static void power_loss_during_recovery_does_not_cause_the_longest_wait(void **ctx)
{
    (void)ctx;
    bool has_started = false;
    for (uint64_t operations = 1; !has_started; operations++) {
        struct cluster *c = start(SHORT_US);
        cluster_isolate(c, 0);
        sim_process_terminate(cluster_host(c, 0), SIM_END_GUARDIAN);
        delete_spares(c, 0);
        sim_process_crash_in_recovery(cluster_host(c, 0), operations);
        cluster_boot_all(c);
        assert_true(cluster_run(c, SECOND));
        has_started = sim_process_node(cluster_host(c, 0)) != NULL;
        cluster_boot_all(c);
        assert_true(cluster_run(c, SECOND));
        assert_string_equal(find_cause(c, 0, "vote_delayed"), "");
        rig_end(c);
    }
}

static void longest_wait_ends_and_the_record_is_repaired(void **ctx)
{
    (void)ctx;
    struct cluster_options o = make_options(SHORT_US);
    o.nodes = 2;
    struct cluster *c = restart_with_damaged_records(&o, FLIPPED);
    assert_true(cluster_run(c, LONGEST_WAIT_US - SECOND));
    assert_int_equal(cluster_leader(c), CLUSTER_NO_HOST);
    assert_true(cluster_await_convergence(c, 5 * SECOND));
    restart_all(c, SHORT_US);
    assert_int_not_equal(cluster_await_leader(c, SECOND), CLUSTER_NO_HOST);
    rig_end(c);
}

static void contact_with_a_leader_ends_the_wait_for_good(void **ctx)
{
    (void)ctx;
    struct cluster *c = start(SHORT_US);
    const uint32_t leader = cluster_leader(c);
    const uint32_t follower = (leader + 1) % 3;
    damage_record(c, follower, FLIPPED);
    restart(c, follower, SHORT_US);
    assert_true(cluster_run(c, SECOND));
    assert_string_equal(find_cause(c, follower, "vote_delayed"), "");
    cluster_isolate(c, leader);
    sim_process_terminate(cluster_host(c, follower), SIM_END_CRASH);
    assert_true(cluster_run(c, LONG_US));
    assert_int_not_equal(cluster_leader(c), leader);
    assert_int_not_equal(cluster_leader(c), CLUSTER_NO_HOST);
    rig_end(c);
}

static void scrub_repairs_the_record(void **ctx)
{
    (void)ctx;
    for (enum damage damage = 0; damage < DAMAGES; damage++) {
        struct cluster *c = start(LONG_US);
        restart_followers(c, SHORT_US);
        for (uint32_t host = 0; host < 3; host++) {
            damage_record(c, host, damage);
            assert_rejected(rig_call(c, host, "scrub", "[]"), ERR_OK);
        }
        assert_in_range(measure_failover(c, SHORT_US), LONG_US, 2 * LONG_US);
        rig_end(c);
    }
}

static void cluster_of_one_waits_only_for_its_present_timeout(void **ctx)
{
    (void)ctx;
    struct cluster_options o = make_options(100 * (uint64_t)SECOND);
    o.nodes = 1;
    struct cluster *c = rig_start_with(&o);
    restart_all(c, SHORT_US);
    assert_int_equal(cluster_await_leader(c, SECOND), 0);
    rig_end(c);

    c = restart_with_damaged_records(&o, MISSING);
    assert_int_equal(cluster_await_leader(c, SECOND), 0);
    rig_end(c);
}

/* The removed member may be a leader that has not learned that its removal is committed. */
static void last_member_of_a_larger_cluster_still_waits(void **ctx)
{
    (void)ctx;
    struct cluster_options o = make_options(LONG_US);
    o.nodes = 2;
    struct cluster *c = rig_start_with(&o);
    const uint32_t last = cluster_leader(c);
    const struct cluster_change removal = {
        .kind = CLUSTER_REMOVE, .host = 1 - last, .timeout_us = 5 * SECOND};
    assert_int_equal(cluster_change(c, last, removal), ERR_OK);
    restart(c, last, SHORT_US);
    assert_int_equal(cluster_await_leader(c, LONG_US), CLUSTER_NO_HOST);
    assert_delay(c, last, "election_ms of 2000");
    rig_end(c);
}

static void directory_from_before_the_record_needs_none(void **ctx)
{
    (void)ctx;
    struct cluster_options o = make_options(SHORT_US);
    o.max_cluster_version = 6;
    struct cluster *c = restart_with_damaged_records(&o, MISSING);
    assert_int_not_equal(cluster_await_leader(c, SECOND), CLUSTER_NO_HOST);
    rig_end(c);
}

static void operator_can_declare_the_promises_expired(void **ctx)
{
    (void)ctx;
    struct cluster *c = start(LONG_US);
    for (uint32_t host = 0; host < 3; host++) {
        sim_process_terminate(cluster_host(c, host), SIM_END_GUARDIAN);
        overwrite_record(c, host, "expired\n");
    }
    restart_all(c, SHORT_US);
    assert_int_not_equal(cluster_await_leader(c, SECOND), CLUSTER_NO_HOST);
    rig_end(c);
}

static void disturb(struct cluster *c, struct rng *rng)
{
    const uint32_t host = (uint32_t)rng_range(rng, 0, 3);
    const uint32_t leader = cluster_leader(c);
    const uint64_t choice = rng_range(rng, 0, 10);
    if (choice < 5) {
        static const enum sim_end ends[] = {SIM_END_GUARDIAN, SIM_END_HOST};
        const uint64_t timeout_us = (uint64_t)SHORT_US << rng_range(rng, 0, 4);
        sim_process_terminate(cluster_host(c, host), ends[choice % 2]);
        sim_process_set_election_timeout(cluster_host(c, host), timeout_us, timeout_us + 100 * MS);
    } else if (choice == 5) {
        sim_fs_fail(get_disk(c, host), SIM_FS_NAMES | SIM_FS_SYNC_DIR, rng_range(rng, 1, 5),
                    ERR_IO);
    } else if (choice == 6 && leader != CLUSTER_NO_HOST) {
        cluster_transfer(c, leader, host);
    } else if (choice == 7 && leader != CLUSTER_NO_HOST) {
        cluster_isolate(c, leader);
        sim_process_terminate(cluster_host(c, (leader + 1) % 3), SIM_END_GUARDIAN);
        sim_process_terminate(cluster_host(c, (leader + 2) % 3), SIM_END_HOST);
    } else {
        cluster_heal(c);
    }
    cluster_boot_all(c);
}

static void leases_never_overlap_under_random_timeouts_and_restarts(void **ctx)
{
    (void)ctx;
    const char *chosen = getenv("MK_SEED");
    const uint64_t first = chosen != NULL ? strtoull(chosen, NULL, 10) : 1;
    for (uint64_t seed = first; seed < first + 20; seed++) {
        struct cluster_options o = make_options(SHORT_US);
        o.seed = seed;
        struct cluster *c = rig_start_with(&o);
        struct rng rng;
        rng_seed(&rng, seed);
        for (int i = 0; i < 80; i++) {
            disturb(c, &rng);
            if (!cluster_run(c, (uint64_t)MS << rng_range(&rng, 0, 12))) {
                print_error("MK_SEED=%llu\n", (unsigned long long)seed);
                assert_safe(c);
            }
        }
        rig_end(c);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(lowered_timeout_does_not_shorten_promises),
        cmocka_unit_test(raised_timeout_applies_at_once),
        cmocka_unit_test(previous_timeout_ends_with_the_next_leader),
        cmocka_unit_test(promise_to_a_leader_with_a_longer_timeout_survives_a_restart),
        cmocka_unit_test(promise_to_a_leader_with_a_raised_timeout_survives_a_restart),
        cmocka_unit_test(power_loss_at_any_moment_of_the_first_longer_promise_is_safe),
        cmocka_unit_test(longer_promise_is_granted_only_after_it_is_recorded),
        cmocka_unit_test(full_disks_do_not_cost_the_lease_with_unchanged_or_lowered_timeouts),
        cmocka_unit_test(record_survives_any_number_of_restarts),
        cmocka_unit_test(wait_is_explained_until_it_ends),
        cmocka_unit_test(wait_for_a_lost_leader_with_a_longer_timeout_is_explained),
        cmocka_unit_test(timeout_under_which_no_node_has_led_causes_no_wait),
        cmocka_unit_test(damaged_record_means_the_longest_wait),
        cmocka_unit_test(single_read_error_does_not_cause_the_longest_wait),
        cmocka_unit_test(power_loss_during_recovery_does_not_cause_the_longest_wait),
        cmocka_unit_test(longest_wait_ends_and_the_record_is_repaired),
        cmocka_unit_test(contact_with_a_leader_ends_the_wait_for_good),
        cmocka_unit_test(scrub_repairs_the_record),
        cmocka_unit_test(cluster_of_one_waits_only_for_its_present_timeout),
        cmocka_unit_test(last_member_of_a_larger_cluster_still_waits),
        cmocka_unit_test(directory_from_before_the_record_needs_none),
        cmocka_unit_test(operator_can_declare_the_promises_expired),
        cmocka_unit_test(leases_never_overlap_under_random_timeouts_and_restarts),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
