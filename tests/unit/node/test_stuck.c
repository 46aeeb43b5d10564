/* Tests entries that crash the process that applies them. Nodes stop before such an entry and
 * resume when an operator skips it. See unit/guardian/test_crashes.c for crash counting. */
#include "rig.h"

#include "machine/internal.h"
#include "node/node_internal.h"
#include "wire/writer.h"

struct poison {
    uint32_t hosts; /* Bit mask of the hosts that crash on the entry. */
};

static bool should_crash(void *ctx, uint32_t host, const struct entry *entry)
{
    const struct poison *p = ctx;
    return (p->hosts >> host & 1) != 0 && entry->kind == ENTRY_COMMAND &&
           memmem(entry->payload.data, entry->payload.size, "deadly", 6) != NULL;
}

static struct cluster_options poisoned_defaults(struct poison *p)
{
    struct cluster_options o = cluster_defaults(7);
    o.should_crash = should_crash;
    o.should_crash_ctx = p;
    return o;
}

static struct cluster *start(struct poison *p)
{
    struct cluster_options o = poisoned_defaults(p);
    return rig_start_with(&o);
}

static raft_index stuck_at(struct cluster *c, uint32_t host)
{
    const struct node *n = sim_process_node(cluster_host(c, host));
    return n != NULL ? n->stuck.at : 0;
}

static bool all_stuck(struct cluster *c)
{
    for (uint32_t i = 0; i < cluster_nodes(c); i++) {
        if (stuck_at(c, i) == 0) {
            return false;
        }
    }
    return true;
}

#define EVENTUALLY(c, condition)                                          \
    do {                                                                  \
        for (int tenths_ = 0; tenths_ < 600 && !(condition); tenths_++) { \
            assert_true(cluster_run((c), 100 * MS));                      \
        }                                                                 \
        assert_true(condition);                                           \
    } while (0)

static void propose_poison(struct cluster *c, struct reply *a)
{
    rig_send(c, cluster_leader(c), "propose",
             "[\"kv\",\"set\",{\"key\":\"a\",\"value\":\"deadly\"}]", a);
}

static enum err request_skip(struct cluster *c, uint32_t host, raft_index index, bool force)
{
    char params[64];
    snprintf(params, sizeof params, "[%llu,%s]", (unsigned long long)index,
             force ? "true" : "false");
    return rig_call(c, host, "log_skip", params).err;
}

static void nodes_stop_before_entry_that_crashed_twice(void **ctx)
{
    (void)ctx;
    struct poison p = {.hosts = 7};
    struct cluster *c = start(&p);
    struct reply lost;
    propose_poison(c, &lost);
    EVENTUALLY(c, all_stuck(c));
    raft_index at = stuck_at(c, 0);
    for (uint32_t i = 0; i < 3; i++) {
        const struct node *n = sim_process_node(cluster_host(c, i));
        assert_int_equal(n->stuck.at, at);
        assert_int_equal(n->stuck.crashes, 2);
        assert_int_equal(n->apply.last_applied, at - 1);
    }
    /* Stuck nodes still elect a leader, replicate and serve requests. */
    uint32_t leader = cluster_await_leader(c, 5 * SECOND);
    (void)leader;
    leader = cluster_leader(c);
    assert_int_not_equal(leader, CLUSTER_NO_HOST);
    assert_rejected(rig_call(c, leader, "propose", "[\"kv\",\"set\",{\"key\":\"b\",\"value\":1}]"),
                    ERR_STUCK);
    assert_rejected(rig_call(c, leader, "query", "[\"kv\",\"get\",{\"key\":\"b\"}]"), ERR_STUCK);
    assert_int_equal(
        rig_call(c, leader, "query", "[\"kv\",\"get\",{\"key\":\"b\"},{\"read\":\"local\"}]").err,
        ERR_OK);

    assert_int_equal(request_skip(c, leader, at - 1, false), ERR_CONFLICT);
    assert_int_equal(request_skip(c, leader, at + 1000, false), ERR_INVALID);
    assert_true(cluster_run(c, 3 * SECOND)); /* Let the leader learn the followers' progress. */
    assert_int_equal(request_skip(c, (leader + 1) % 3, at, false), ERR_OK);
    EVENTUALLY(c,
               cluster_has_converged(c) && stuck_at(c, 0) + stuck_at(c, 1) + stuck_at(c, 2) == 0);
    leader = cluster_await_leader(c, 5 * SECOND);
    assert_int_equal(
        rig_call(c, leader, "propose", "[\"kv\",\"set\",{\"key\":\"b\",\"value\":1}]").err, ERR_OK);
    /* Log replay yields the same state. */
    sim_process_terminate(cluster_host(c, leader), SIM_END_GUARDIAN);
    assert_true(cluster_run(c, SECOND));
    cluster_boot_all(c);
    assert_true(cluster_await_convergence(c, 20 * SECOND));
    rig_end(c);
}

/* Returns a cluster whose nodes are stuck at an entry that their watermarks cover. */
static struct cluster *start_stuck(struct poison *p)
{
    struct cluster *c = start(p);
    static struct reply lost;
    propose_poison(c, &lost);
    EVENTUALLY(c, all_stuck(c) && cluster_leader(c) != CLUSTER_NO_HOST);
    assert_true(cluster_run(c, 5 * SECOND));
    return c;
}

/* A reboot erases the count of crashes, and the node then meets the entry before any leader. */
static void lone_node_stops_before_the_entry(void **ctx)
{
    (void)ctx;
    struct poison p = {.hosts = 7};
    struct cluster *c = start_stuck(&p);
    const raft_index at = stuck_at(c, 0);
    for (uint32_t host = 0; host < 3; host++) {
        sim_process_terminate(cluster_host(c, host), SIM_END_HOST);
    }
    sim_process_boot(cluster_host(c, 0));
    EVENTUALLY(c, stuck_at(c, 0) == at);
    assert_rejected(
        rig_call(c, 0, "query", "[\"kv\",\"get\",{\"key\":\"a\"},{\"read\":\"local\"}]"), ERR_BUSY);
    struct buffer backup = {0};
    assert_int_equal(state_export_read(sim_process_node(cluster_host(c, 0)),
                                       &(struct snapshot_chunk_request){0}, &backup, NULL),
                     ERR_OK);
    buffer_close(&backup);

    cluster_boot_all(c);
    EVENTUALLY(c, all_stuck(c) && cluster_leader(c) != CLUSTER_NO_HOST);
    assert_true(cluster_run(c, 3 * SECOND)); /* Let the leader learn the followers' progress. */
    assert_int_equal(request_skip(c, 0, at, false), ERR_OK);
    EVENTUALLY(c, cluster_has_converged(c) && stuck_at(c, 0) == 0);
    rig_end(c);
}

/* The node has the entry in its log, but not the marker. */
static void node_that_has_missed_the_skip_recovers(void **ctx)
{
    (void)ctx;
    struct poison p = {.hosts = 7};
    struct cluster *c = start_stuck(&p);
    const raft_index at = stuck_at(c, 0);
    const uint32_t leader = cluster_leader(c), absent = (leader + 1) % 3;
    sim_process_terminate(cluster_host(c, absent), SIM_END_HOST);
    assert_int_equal(request_skip(c, leader, at, true), ERR_OK);
    cluster_boot_all(c);
    EVENTUALLY(c, cluster_has_converged(c) && stuck_at(c, absent) == 0);
    rig_end(c);
}

/* The watermark covers the entry but not its marker, which only a leader can confirm. */
static void lone_node_waits_for_a_recent_skip(void **ctx)
{
    (void)ctx;
    struct poison p = {.hosts = 7};
    struct cluster *c = start_stuck(&p);
    const raft_index at = stuck_at(c, 0);
    const uint32_t leader = cluster_leader(c);
    assert_int_equal(request_skip(c, leader, at, false), ERR_OK);
    for (uint32_t host = 0; host < 3; host++) {
        sim_process_terminate(cluster_host(c, host), SIM_END_HOST);
    }
    sim_process_boot(cluster_host(c, leader));
    assert_true(cluster_run(c, 10 * SECOND));
    struct node *n = sim_process_node(cluster_host(c, leader));
    assert_int_equal(skip_lookup(n, at), SKIP_WAIT);
    assert_int_equal(node_last_applied(n), at - 1);
    struct buffer backup = {0};
    assert_int_equal(state_export_read(n, &(struct snapshot_chunk_request){0}, &backup, NULL),
                     ERR_OK);
    buffer_close(&backup);
    cluster_boot_all(c);
    EVENTUALLY(c, cluster_has_converged(c) && stuck_at(c, leader) == 0);
    rig_end(c);
}

/* An uncommitted skip can still be overwritten, in which case the entry must be applied. */
static void entry_waits_for_uncommitted_skip(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(1);
    const char *set = "[\"kv\",\"set\",{\"key\":\"a\",\"value\":1}]";
    assert_int_equal(rig_call(c, 0, "propose", set).err, ERR_OK);
    struct node *n = sim_process_node(cluster_host(c, 0));
    const raft_index next = n->commit_index + 1, skip_at = next + 100;
    struct buffer payload = {0}, body = {0};
    write_u64(&payload, next);
    entry_encode(&(struct entry){.kind = ENTRY_SKIP, .payload = buffer_bytes(&payload)}, &body);
    skip_appended(n, skip_at, buffer_bytes(&body));
    struct reply a;
    rig_send(c, 0, "propose", set, &a);
    assert_true(cluster_run(c, SECOND));
    assert_int_equal(n->commit_index, next);
    assert_int_equal(node_last_applied(n), next - 1);
    skip_truncate(n, skip_at);
    node_request_round(n);
    rig_await(c, &a, SECOND);
    assert_int_equal(a.err, ERR_OK);
    buffer_close(&payload);
    buffer_close(&body);
    rig_end(c);
}

/* A local memory shortage must neither reject the command nor terminate the node. */
static void apply_is_retried_after_out_of_memory(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(1);
    struct node *n = sim_process_node(cluster_host(c, 0));
    const size_t limit_bytes = n->machines->memory.limit_bytes;
    n->machines->memory.limit_bytes = 1;
    char command[20000];
    snprintf(command, sizeof command,
             "[\"kv\",\"set\",{\"key\":\"a\",\"value\":\"x%015000d\",\"previous\":true}]", 1);
    struct reply a = rig_call(c, 0, "propose", command);
    assert_int_equal(a.err, ERR_OUTCOME_UNKNOWN);
    assert_int_not_equal(n->stuck.at, 0);
    assert_non_null(strstr(a.message, "memory"));
    assert_true(cluster_run(c, 12 * SECOND));
    assert_int_not_equal(n->stuck.at, 0);
    n->machines->memory.limit_bytes = limit_bytes;
    EVENTUALLY(c, n->stuck.at == 0);
    assert_int_equal(rig_call(c, 0, "propose", "[\"kv\",\"set\",{\"key\":\"b\",\"value\":1}]").err,
                     ERR_OK);
    assert_int_equal(node_last_applied(n), n->commit_index);
    rig_end(c);
}

static void make_leader(struct cluster *c, uint32_t host)
{
    for (int i = 0; i < 50 && cluster_leader(c) != host; i++) {
        cluster_transfer(c, cluster_leader(c), host);
        assert_true(cluster_run(c, SECOND));
    }
    assert_int_equal(cluster_leader(c), host);
}

/* Two of three nodes can apply the entry. The third must not be the leader until it has
 * resynced. */
static void stuck_node_resyncs_from_healthy_peer(void **ctx)
{
    (void)ctx;
    struct poison p = {.hosts = 4};
    struct cluster *c = start(&p);
    make_leader(c, 2);
    struct reply lost;
    propose_poison(c, &lost);
    EVENTUALLY(c, stuck_at(c, 2) != 0);
    raft_index at = stuck_at(c, 2);
    EVENTUALLY(c, stuck_at(c, 2) == 0 && cluster_has_converged(c));
    assert_int_not_equal(cluster_leader(c), 2);
    assert_true(node_last_applied(sim_process_node(cluster_host(c, 2))) >= at);
    /* Once the local snapshot covers the entry, a restart does not apply it again. */
    EVENTUALLY(c, store_snapshot(sim_process_node(cluster_host(c, 2))->store)->last.index >= at);
    sim_process_terminate(cluster_host(c, 2), SIM_END_GUARDIAN);
    cluster_boot_all(c);
    assert_true(cluster_await_convergence(c, 20 * SECOND));
    assert_int_equal(stuck_at(c, 2), 0);
    rig_end(c);
}

/* The only node that applied the entry is offline when the entry is skipped, so it must roll
 * back. */
static void check_skip_of_applied_entry(bool has_snapshot)
{
    struct poison p = {.hosts = 6};
    struct cluster *c = start(&p);
    make_leader(c, 0);
    raft_index before = node_last_applied(sim_process_node(cluster_host(c, 0)));
    struct reply given;
    propose_poison(c, &given);
    rig_await(c, &given, 5 * SECOND);
    assert_int_equal(given.err, ERR_OK);
    if (has_snapshot) {
        struct reply saved = rig_call(c, 0, "snapshot", "[]");
        assert_int_equal(saved.err, ERR_OK);
    }
    sim_process_terminate(cluster_host(c, 0), SIM_END_GUARDIAN);
    EVENTUALLY(c, stuck_at(c, 1) != 0 && stuck_at(c, 2) != 0);
    raft_index at = stuck_at(c, 1);
    assert_true(at > before);
    EVENTUALLY(c, cluster_leader(c) != CLUSTER_NO_HOST);
    assert_true(cluster_run(c, 3 * SECOND));
    assert_int_equal(request_skip(c, cluster_leader(c), at, false), ERR_UNREACHABLE);
    assert_int_equal(request_skip(c, cluster_leader(c), at, true), ERR_OK);
    cluster_boot_all(c);
    EVENTUALLY(c, cluster_has_converged(c) && stuck_at(c, 0) == 0 &&
                      node_last_applied(sim_process_node(cluster_host(c, 0))) > at);
    assert_no_value(rig_call(c, 0, "query", "[\"kv\",\"get\",{\"key\":\"a\"}]"));
    /* A resync is needed only if the local snapshot includes the skipped entry. */
    assert_int_equal(sim_process_node(cluster_host(c, 0))->resync.from != 0, has_snapshot);
    rig_end(c);
}

static void node_rolls_back_skipped_entry(void **ctx)
{
    (void)ctx;
    check_skip_of_applied_entry(false);
}

static void node_resyncs_if_snapshot_includes_skipped_entry(void **ctx)
{
    (void)ctx;
    check_skip_of_applied_entry(true);
}

/* The rollback wakes the query, and restores a snapshot that predates its key. */
static void blocking_query_does_not_observe_a_rollback(void **ctx)
{
    (void)ctx;
    static const char set[] = "[\"kv\",\"set\",{\"key\":\"k\",\"value\":1}]";
    struct poison p = {.hosts = 6};
    struct cluster_options o = poisoned_defaults(&p);
    o.cache_bytes_max = 1; /* The replay must wait for the disk, so that the query can run. */
    struct cluster *c = rig_start_with(&o);
    make_leader(c, 0);
    assert_int_equal(rig_call(c, 0, "snapshot", "[]").err, ERR_OK);
    assert_int_equal(rig_call(c, 0, "propose", set).err, ERR_OK);
    char query[128];
    snprintf(query, sizeof query,
             "[\"kv\",\"get\",{\"key\":\"k\"},{\"changed_from\":%llu,\"timeout_ms\":600000}]",
             (unsigned long long)node_last_applied(sim_process_node(cluster_host(c, 0))));
    struct reply given, changed;
    rig_send(c, 0, "query", query, &changed);
    propose_poison(c, &given);
    rig_await(c, &given, 5 * SECOND);
    sim_process_pause(cluster_host(c, 0));
    EVENTUALLY(c, stuck_at(c, 1) != 0 && stuck_at(c, 2) != 0);
    const raft_index at = stuck_at(c, 1);
    assert_true(cluster_run(c, 5 * SECOND));
    assert_int_equal(request_skip(c, 1, at, true), ERR_OK);
    sim_process_resume(cluster_host(c, 0));
    EVENTUALLY(c, cluster_has_converged(c) &&
                      node_last_applied(sim_process_node(cluster_host(c, 0))) > at);
    assert_no_value(rig_call(c, 0, "query", "[\"kv\",\"get\",{\"key\":\"a\"}]"));
    assert_int_equal(changed.count, 0);
    assert_int_equal(rig_call(c, 0, "propose", set).err, ERR_OK);
    rig_await(c, &changed, SECOND);
    assert_int_equal(changed.err, ERR_OK);
    rig_end(c);
}

/* The resynced state is ahead of the node's log, and the leader has compacted the missing entries.
 * The leader's snapshot must replace the resynced state. */
static void leader_snapshot_replaces_pending_resync(void **ctx)
{
    (void)ctx;
    struct cluster_options o = cluster_defaults(7);
    o.snapshot.keep_entries = 0;
    struct cluster *c = rig_start_with(&o);
    make_leader(c, 0);
    const unsigned from_leader = 1u << RAFT_MESSAGE_APPEND | 1u << RAFT_MESSAGE_INSTALL_SNAPSHOT;
    sim_net_drop(
        cluster_net(c), 0, 2,
        &(struct sim_net_drop){.types = from_leader, .probability = 1, .count = UINT64_MAX});
    const char *set = "[\"kv\",\"set\",{\"key\":\"a\",\"value\":1}]";
    assert_int_equal(rig_call(c, 0, "propose", set).err, ERR_OK);
    assert_true(cluster_run(c, SECOND));
    assert_int_equal(rig_call(c, 0, "snapshot", "[]").err, ERR_OK);
    assert_int_equal(rig_call(c, 1, "snapshot", "[]").err, ERR_OK);

    const struct node *n = sim_process_node(cluster_host(c, 2));
    assert_int_equal(rig_call(c, 2, "snapshot_resync", "[]").err, ERR_OK);
    EVENTUALLY(c, n->resync.state == RESYNC_COMPLETE);
    assert_true(n->resync.last.index > n->commit_index);
    sim_net_heal(cluster_net(c));
    EVENTUALLY(c, cluster_has_converged(c) && stuck_at(c, 2) == 0);
    rig_end(c);
}

/* Writes `number`, zero-padded to size_bytes. */
static void write_value(struct cluster *c, int key, int number, int size_bytes)
{
    static char command[300000];
    snprintf(command, sizeof command, "[\"kv\",\"set\",{\"key\":\"%d\",\"value\":\"%0*d\"}]", key,
             size_bytes, number);
    assert_int_equal(rig_call(c, 0, "propose", command).err, ERR_OK);
}

/* The stuck node has a large state and a slow disk, and the state that it receives is small. */
static void resync_during_an_older_save_gets_its_own_snapshot(void **ctx)
{
    (void)ctx;
    struct poison p = {.hosts = 4};
    struct cluster *c = start(&p);
    make_leader(c, 0);
    for (int key = 0; key < 60; key++) {
        write_value(c, key, key, 250000);
    }
    struct reply given, saved;
    propose_poison(c, &given);
    assert_int_equal(rig_call(c, 0, "propose", "[\"kv\",\"delete_range\",{\"prefix\":\"\"}]").err,
                     ERR_OK);
    for (int i = 0; i < 60000 && stuck_at(c, 2) == 0; i++) {
        assert_true(cluster_run(c, MS));
    }
    const raft_index at = stuck_at(c, 2);
    const struct node *n = sim_process_node(cluster_host(c, 2));
    sim_process_executor(cluster_host(c, 2))->rule.job = (struct sim_span){100 * MS, 100 * MS};
    rig_send(c, 2, "snapshot", "[]", &saved);
    EVENTUALLY(c, stuck_at(c, 2) == 0);
    assert_true(n->snapshot_take.saving && n->snapshot_take.save.last.index < at);
    EVENTUALLY(c, store_snapshot(n->store)->last.index >= at);
    rig_end(c);
}

/* Both snapshots load into the same staging state, so the leader has to resend its snapshot. */
static void leader_snapshot_can_arrive_during_rollback(void **ctx)
{
    (void)ctx;
    struct cluster_options o = cluster_defaults(7);
    o.snapshot.keep_entries = 0;
    struct cluster *c = rig_start_with(&o);
    make_leader(c, 0);
    for (int i = 0; i < 8; i++) { /* One block per value slows the local load. */
        write_value(c, i, i, 260000);
    }
    for (uint32_t i = 0; i < 3; i++) {
        assert_int_equal(rig_call(c, i, "snapshot", "[]").err, ERR_OK);
    }
    cluster_isolate(c, 2);
    for (int i = 0; i < 8; i++) {
        write_value(c, i, 10 + i, 2);
    }
    assert_true(cluster_run(c, 5 * SECOND));
    assert_int_equal(rig_call(c, 0, "snapshot", "[]").err, ERR_OK);
    cluster_heal(c);

    struct node *n = sim_process_node(cluster_host(c, 2));
    const struct incoming_chunk *chunk = NULL;
    while (chunk == NULL || !chunk->receive.end) {
        assert_true(world_step(cluster_world(c), UINT64_MAX));
        chunk = STAILQ_FIRST(&n->snapshot_install.chunks);
    }
    n->stuck.skipped = n->apply.last_applied + 1;
    stuck_enter(n, n->stuck.skipped, &(struct entry){.kind = ENTRY_SKIP}, STUCK_SKIPPED);
    EVENTUALLY(c, cluster_has_converged(c) && stuck_at(c, 2) == 0);
    rig_end(c);
}

/* The only voter remains the leader and becomes ready once the resync completes. */
static void leader_is_ready_after_resync(void **ctx)
{
    (void)ctx;
    struct poison p = {.hosts = 1};
    struct cluster_options o = cluster_defaults(7);
    o.nodes = 1;
    o.spares = 1;
    o.should_crash = should_crash;
    o.should_crash_ctx = &p;
    struct cluster *c = rig_start_with(&o);
    assert_int_equal(cluster_change(c, 0,
                                    (struct cluster_change){
                                        .kind = CLUSTER_ADD, .host = 1, .timeout_us = 10 * SECOND}),
                     ERR_OK);
    struct reply lost;
    propose_poison(c, &lost);
    EVENTUALLY(c, stuck_at(c, 0) != 0);
    EVENTUALLY(c, stuck_at(c, 0) == 0 && cluster_has_converged(c));
    const struct node *n = sim_process_node(cluster_host(c, 0));
    assert_int_equal(n->hook_events.ready_term, raft_current_term(n->raft));
    rig_end(c);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(nodes_stop_before_entry_that_crashed_twice),
        cmocka_unit_test(lone_node_stops_before_the_entry),
        cmocka_unit_test(node_that_has_missed_the_skip_recovers),
        cmocka_unit_test(lone_node_waits_for_a_recent_skip),
        cmocka_unit_test(entry_waits_for_uncommitted_skip),
        cmocka_unit_test(apply_is_retried_after_out_of_memory),
        cmocka_unit_test(stuck_node_resyncs_from_healthy_peer),
        cmocka_unit_test(node_rolls_back_skipped_entry),
        cmocka_unit_test(node_resyncs_if_snapshot_includes_skipped_entry),
        cmocka_unit_test(blocking_query_does_not_observe_a_rollback),
        cmocka_unit_test(leader_is_ready_after_resync),
        cmocka_unit_test(resync_during_an_older_save_gets_its_own_snapshot),
        cmocka_unit_test(leader_snapshot_replaces_pending_resync),
        cmocka_unit_test(leader_snapshot_can_arrive_during_rollback),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
