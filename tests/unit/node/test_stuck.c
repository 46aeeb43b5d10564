/* An entry that ends every process that applies it: nodes stop before it, and go on when an
 * operator has it refused. What the guardian does for it: unit/guardian/test_deaths.c. */
#include "rig.h"

#include "machine/internal.h"
#include "node/node_internal.h"
#include "wire/writer.h"

struct poison {
    uint32_t hosts; /* a set: who dies of it */
};

static bool dies(void *ctx, uint32_t host, const struct entry *entry)
{
    const struct poison *p = ctx;
    return (p->hosts >> host & 1) != 0 && entry->kind == ENTRY_COMMAND &&
           memmem(entry->payload.data, entry->payload.size, "deadly", 6) != NULL;
}

static struct cluster *start(struct poison *p)
{
    struct cluster_options o = cluster_defaults(7);
    o.should_crash = dies;
    o.should_crash_ctx = p;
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

static void give_poison(struct cluster *c, struct reply *a)
{
    rig_ask(c, cluster_leader(c), "propose",
            "[\"kv\",\"set\",{\"key\":\"a\",\"value\":\"deadly\"}]", a);
}

static enum err ask_skip(struct cluster *c, uint32_t host, raft_index index, bool force)
{
    char params[64];
    snprintf(params, sizeof params, "[%llu,%s]", (unsigned long long)index,
             force ? "true" : "false");
    return rig_call(c, host, "log_skip", params).err;
}

static void nodes_stop_before_an_entry_that_they_died_in_twice(void **ctx)
{
    (void)ctx;
    struct poison p = {.hosts = 7};
    struct cluster *c = start(&p);
    struct reply lost;
    give_poison(c, &lost);
    EVENTUALLY(c, all_stuck(c));
    raft_index at = stuck_at(c, 0);
    for (uint32_t i = 0; i < 3; i++) {
        const struct node *n = sim_process_node(cluster_host(c, i));
        assert_int_equal(n->stuck.at, at);
        assert_int_equal(n->stuck.crashes, 2);
        assert_int_equal(n->apply.last_applied, at - 1);
    }
    /* They lead, follow and answer all the same. */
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

    assert_int_equal(ask_skip(c, leader, at - 1, false), ERR_CONFLICT);
    assert_int_equal(ask_skip(c, leader, at + 1000, false), ERR_INVALID);
    assert_true(cluster_run(c, 3 * SECOND)); /* the leader has heard how far the others are */
    assert_int_equal(ask_skip(c, (leader + 1) % 3, at, false), ERR_OK);
    EVENTUALLY(c,
               cluster_has_converged(c) && stuck_at(c, 0) + stuck_at(c, 1) + stuck_at(c, 2) == 0);
    leader = cluster_await_leader(c, 5 * SECOND);
    assert_int_equal(
        rig_call(c, leader, "propose", "[\"kv\",\"set\",{\"key\":\"b\",\"value\":1}]").err, ERR_OK);
    /* Replaying the log comes to the same. */
    sim_process_terminate(cluster_host(c, leader), SIM_END_GUARDIAN);
    assert_true(cluster_run(c, SECOND));
    cluster_boot_all(c);
    assert_true(cluster_await_convergence(c, 20 * SECOND));
    rig_end(c);
}

/* It may be replaced yet: then the entry is to be applied after all. */
static void an_entry_waits_while_a_skip_of_it_is_not_committed(void **ctx)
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
    rig_ask(c, 0, "propose", set, &a);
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

/* A shortage of this node is no verdict on the command, nor the end of the node. */
static void a_node_whose_machines_lack_memory_tries_again(void **ctx)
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

/* Two of three can apply it: the third takes over their state, and does not lead until then. */
static void a_node_that_is_stuck_takes_over_the_state_of_one_that_got_past(void **ctx)
{
    (void)ctx;
    struct poison p = {.hosts = 4};
    struct cluster *c = start(&p);
    make_leader(c, 2);
    struct reply lost;
    give_poison(c, &lost);
    EVENTUALLY(c, stuck_at(c, 2) != 0);
    raft_index at = stuck_at(c, 2);
    EVENTUALLY(c, stuck_at(c, 2) == 0 && cluster_has_converged(c));
    assert_int_not_equal(cluster_leader(c), 2);
    assert_true(node_last_applied(sim_process_node(cluster_host(c, 2))) >= at);
    /* Its own snapshot holds the entry by now: a restart does not meet it again. */
    EVENTUALLY(c, store_snapshot(sim_process_node(cluster_host(c, 2))->store)->last.index >= at);
    sim_process_terminate(cluster_host(c, 2), SIM_END_GUARDIAN);
    cluster_boot_all(c);
    assert_true(cluster_await_convergence(c, 20 * SECOND));
    assert_int_equal(stuck_at(c, 2), 0);
    rig_end(c);
}

/* The only node that got past was away when the entry was skipped: it goes back. */
static void skip_what_one_had_applied(bool has_snapshot)
{
    struct poison p = {.hosts = 6};
    struct cluster *c = start(&p);
    make_leader(c, 0);
    raft_index before = node_last_applied(sim_process_node(cluster_host(c, 0)));
    struct reply given;
    give_poison(c, &given);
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
    assert_int_equal(ask_skip(c, cluster_leader(c), at, false), ERR_UNREACHABLE);
    assert_int_equal(ask_skip(c, cluster_leader(c), at, true), ERR_OK);
    cluster_boot_all(c);
    EVENTUALLY(c, cluster_has_converged(c) && stuck_at(c, 0) == 0 &&
                      node_last_applied(sim_process_node(cluster_host(c, 0))) > at);
    assert_no_value(rig_call(c, 0, "query", "[\"kv\",\"get\",{\"key\":\"a\"}]"));
    /* Where its own snapshot is old enough, no other node is needed. */
    assert_int_equal(sim_process_node(cluster_host(c, 0))->resync.from != 0, has_snapshot);
    rig_end(c);
}

static void a_node_that_had_applied_what_was_skipped_goes_back(void **ctx)
{
    (void)ctx;
    skip_what_one_had_applied(false);
}

static void a_node_whose_snapshot_has_what_was_skipped_takes_over_another_state(void **ctx)
{
    (void)ctx;
    skip_what_one_had_applied(true);
}

/* The state that it took from another is newer than its log, which ends where the leader's begins:
 * the leader's snapshot takes that one's place. */
static void a_leaders_snapshot_replaces_a_state_that_waits_to_be_taken_over(void **ctx)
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
    EVENTUALLY(c, n->resync.complete);
    assert_true(n->resync.last.index > n->commit_index);
    sim_net_heal(cluster_net(c));
    EVENTUALLY(c, cluster_has_converged(c) && stuck_at(c, 2) == 0);
    rig_end(c);
}

/* Its digits are `number`, behind so many zeroes. */
static void write_value(struct cluster *c, int key, int number, int size_bytes)
{
    static char command[300000];
    snprintf(command, sizeof command, "[\"kv\",\"set\",{\"key\":\"%d\",\"value\":\"%0*d\"}]", key,
             size_bytes, number);
    assert_int_equal(rig_call(c, 0, "propose", command).err, ERR_OK);
}

/* Both are loaded into the same place: the leader has to send its own again. */
static void a_leaders_snapshot_comes_while_a_node_goes_back_to_its_own(void **ctx)
{
    (void)ctx;
    struct cluster_options o = cluster_defaults(7);
    o.snapshot.keep_entries = 0;
    struct cluster *c = rig_start_with(&o);
    make_leader(c, 0);
    for (int i = 0; i < 8; i++) { /* a block each: loading it takes longer than the leader's */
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

/* There is no other voter: it goes on leading, and may act as a leader once it has the state. */
static void a_leader_that_takes_over_a_state_is_ready_to_lead(void **ctx)
{
    (void)ctx;
    struct poison p = {.hosts = 1};
    struct cluster_options o = cluster_defaults(7);
    o.nodes = 1;
    o.spares = 1;
    o.should_crash = dies;
    o.should_crash_ctx = &p;
    struct cluster *c = rig_start_with(&o);
    assert_int_equal(cluster_change(c, 0,
                                    (struct cluster_change){
                                        .kind = CLUSTER_ADD, .host = 1, .timeout_us = 10 * SECOND}),
                     ERR_OK);
    struct reply lost;
    give_poison(c, &lost);
    EVENTUALLY(c, stuck_at(c, 0) != 0);
    EVENTUALLY(c, stuck_at(c, 0) == 0 && cluster_has_converged(c));
    const struct node *n = sim_process_node(cluster_host(c, 0));
    assert_int_equal(n->hook_events.ready_term, raft_current_term(n->raft));
    rig_end(c);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(nodes_stop_before_an_entry_that_they_died_in_twice),
        cmocka_unit_test(an_entry_waits_while_a_skip_of_it_is_not_committed),
        cmocka_unit_test(a_node_whose_machines_lack_memory_tries_again),
        cmocka_unit_test(a_node_that_is_stuck_takes_over_the_state_of_one_that_got_past),
        cmocka_unit_test(a_node_that_had_applied_what_was_skipped_goes_back),
        cmocka_unit_test(a_node_whose_snapshot_has_what_was_skipped_takes_over_another_state),
        cmocka_unit_test(a_leader_that_takes_over_a_state_is_ready_to_lead),
        cmocka_unit_test(a_leaders_snapshot_replaces_a_state_that_waits_to_be_taken_over),
        cmocka_unit_test(a_leaders_snapshot_comes_while_a_node_goes_back_to_its_own),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
