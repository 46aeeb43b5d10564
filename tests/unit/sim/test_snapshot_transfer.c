/* Tests snapshot transfers that are interrupted, superseded, duplicated or delayed. */
#include "snapshots.h"

#include "node/node_internal.h"
#include "wire/view.h"

/* ---- Large snapshots ------------------------------------------------------------------------- */

enum {
    VALUES = 8,
    VALUE_BYTES = 150000,
    CHUNK_BYTES = 64 << 10,
    /* Allowance for chunks in flight, the offset probe, a repeated last chunk and one partial 256
     * KiB block. */
    WASTED_BYTES = 8 * CHUNK_BYTES + (256 << 10),
};

struct large {
    struct cluster *c;
    uint32_t leader, other, victim; /* The victim is down; the others have the same snapshot. */
    uint64_t chunks;                /* number of chunks in the snapshot */
    raft_index index;               /* last index in the snapshot */
};

static struct large setup_large(uint64_t seed)
{
    struct cluster_options o = options(seed);
    o.snapshot = (struct node_snapshot_options){.chunk_bytes = CHUNK_BYTES};
    struct large x = {.c = cluster_new(&o)};
    cluster_boot_all(x.c);
    x.leader = cluster_await_leader(x.c, 5 * SECOND);
    assert_true(x.leader != CLUSTER_NO_HOST);
    assert_true(cluster_run(x.c, 5 * SECOND)); /* The watermarks then cover the leader's no-op. */
    x.victim = follower_of(x.leader);
    x.other = third(x.leader, x.victim);
    sim_process_terminate(cluster_host(x.c, x.victim), SIM_END_KILLED);
    uint8_t *value = calloc(1, VALUE_BYTES);
    assert_non_null(value);
    for (uint8_t i = 0; i < VALUES; i++) {
        char key[8];
        snprintf(key, sizeof key, "large%u", i);
        memset(value, 'a' + i, VALUE_BYTES);
        assert_int_equal(set(x.c, x.leader, key, bytes_of(value, VALUE_BYTES), NULL), ERR_OK);
    }
    free(value);
    assert_true(cluster_run(x.c, SECOND));
    x.index = applied(x.c, x.leader);
    assert_int_equal(applied(x.c, x.other), x.index);
    take_snapshot(x.c, x.leader);
    take_snapshot(x.c, x.other);
    assert_true(cluster_run(x.c, SECOND)); /* Let the logs be compacted. */
    x.chunks = (uint64_t)VALUES * VALUE_BYTES / CHUNK_BYTES;
    return x;
}

static uint64_t chunk_bytes_sent(struct large *x)
{
    const struct sim_net *net = cluster_net(x->c);
    const enum sim_frame type = (enum sim_frame)RAFT_MESSAGE_INSTALL_SNAPSHOT;
    return sim_net_sent(net, x->leader, x->victim, type).bytes +
           sim_net_sent(net, x->other, x->victim, type).bytes;
}

struct sent {
    struct large *x;
    uint64_t bytes;
};

static bool have_been_sent(struct cluster *c, void *arg)
{
    struct sent *sent = arg;
    (void)c;
    return chunk_bytes_sent(sent->x) >= sent->bytes;
}

/* Runs until `chunk` chunks have been sent to the victim. */
static void run_until_chunk(struct large *x, uint64_t chunk)
{
    struct sent sent = {.x = x, .bytes = chunk * CHUNK_BYTES};
    assert_true(run_until(x->c, have_been_sent, &sent, 10 * SECOND));
}

static bool has_caught_up(struct cluster *c, void *arg)
{
    struct large *x = arg;
    return sim_process_node(cluster_host(c, x->victim)) != NULL &&
           applied(c, x->victim) >= x->index;
}

/* Checks that the kv history of the snapshot's last entry was transferred. */
static void assert_same_changes(struct large *x)
{
    const uint32_t hosts[] = {x->other, x->victim};
    struct buffer replies[2] = {{0}, {0}};
    for (int i = 0; i < 2; i++) {
        struct node *n = sim_process_node(cluster_host(x->c, hosts[i]));
        assert_true(kv_history_read(n, &(struct kv_history_query){.from = x->index}, &replies[i]));
    }
    assert_true(replies[0].size > VALUE_BYTES);
    assert_true(bytes_equal(buffer_bytes(&replies[0]), buffer_bytes(&replies[1])));
    buffer_close(&replies[0]);
    buffer_close(&replies[1]);
}

static bool is_compacted(struct large *x, raft_index from)
{
    struct node *n = sim_process_node(cluster_host(x->c, x->other));
    const struct kv_history_query q = {
        .from = from,
        .keys = {.lo = bytes_of_string("large0"), .hi = bytes_of("large0", sizeof "large0")},
        .bytes_max = SIZE_MAX};
    struct buffer reply = {0};
    bool result =
        kv_history_read(n, &q, &reply) && view_u64(buffer_bytes(&reply), "compacted") != 0;
    buffer_close(&reply);
    return result;
}

static void finish_large(struct large *x)
{
    assert_true(run_until(x->c, has_caught_up, x, 20 * SECOND));
    sim_clients_start(cluster_clients(x->c));
    check_and_free(x->c);
}

static bool victim_knows_leader(struct cluster *c, void *arg)
{
    const struct large *x = arg;
    const struct node *n = sim_process_node(cluster_host(c, x->victim));
    return n != NULL && raft_leader(n->raft) != 0;
}

/* A chunk names the leader, but not its commit index, and can arrive before the first append. */
static void chunk_does_not_end_the_catching_up(void **state)
{
    (void)state;
    struct large x = setup_large(1);
    struct sim_process *victim = cluster_host(x.c, x.victim);
    sim_process_restart(victim);
    run_until_chunk(&x, 4);
    sim_process_terminate(victim, SIM_END_KILLED);
    sim_process_restart(victim);
    assert_true(run_until(x.c, victim_knows_leader, &x, 20 * SECOND));
    while (applied(x.c, x.victim) < x.index) {
        assert_false(node_has_caught_up(sim_process_node(victim)));
        assert_true(world_step(cluster_world(x.c), UINT64_MAX));
    }
    finish_large(&x);
}

/* A power loss does not close connections, so the leader retransmits until it detects the dead link.
 * Waits for the new link and returns the bytes sent meanwhile, which depend only on that delay. */
static uint64_t wait_for_reconnect(struct large *x)
{
    uint64_t start_us = world_now_us(cluster_world(x->c));
    uint64_t before = chunk_bytes_sent(x);
    assert_true(run_until(x->c, victim_knows_leader, x, 20 * SECOND));
    const struct node *n = sim_process_node(cluster_host(x->c, x->victim));
    uint64_t timeouts =
        (world_now_us(cluster_world(x->c)) - start_us) / raft_stall_timeout_us(&n->options.raft);
    uint64_t sent = chunk_bytes_sent(x) - before;
    /* One window of four chunks, then one chunk per timeout. */
    assert_in_range(sent / CHUNK_BYTES, 0, 4 + timeouts);
    return sent;
}

static void restart_at_each_chunk(enum sim_end how, uint64_t wasted_bytes_max)
{
    for (uint64_t chunk = 1; chunk <= 18; chunk++) {
        struct large x = setup_large(chunk);
        sim_process_restart(cluster_host(x.c, x.victim));
        run_until_chunk(&x, chunk);
        assert_false(has_caught_up(x.c, &x));
        sim_process_terminate(cluster_host(x.c, x.victim), how);
        cluster_boot_all(x.c);
        uint64_t undelivered = how == SIM_END_HOST ? wait_for_reconnect(&x) : 0;
        assert_true(run_until(x.c, has_caught_up, &x, 20 * SECOND));
        assert_in_range(chunk_bytes_sent(&x) - undelivered, 0,
                        (x.chunks + 1) * CHUNK_BYTES + wasted_bytes_max);
        finish_large(&x);
    }
}

static void transfer_resumes_after_crash_at_any_chunk(void **state)
{
    (void)state;
    restart_at_each_chunk(SIM_END_CRASH, WASTED_BYTES);
}

/* A window of four chunks and 1 MiB of unsynced data may be lost. One more chunk is needed to
 * discover the loss. */
static void transfer_resumes_after_power_loss_at_any_chunk(void **state)
{
    (void)state;
    restart_at_each_chunk(SIM_END_HOST, (4 + 1) * CHUNK_BYTES + (1 << 20));
}

/* The new leader has the same snapshot, so the received chunks are reused. */
static void transfer_resumes_under_new_leader(void **state)
{
    (void)state;
    for (uint64_t chunk = 2; chunk <= 18; chunk += 4) {
        struct large x = setup_large(chunk);
        sim_process_restart(cluster_host(x.c, x.victim));
        run_until_chunk(&x, chunk);
        sim_process_terminate(cluster_host(x.c, x.leader), SIM_END_KILLED);
        assert_true(run_until(x.c, has_caught_up, &x, 20 * SECOND));
        assert_int_equal(cluster_leader(x.c), x.other);
        assert_in_range(chunk_bytes_sent(&x), 0, (x.chunks + 1) * CHUNK_BYTES + WASTED_BYTES);
        assert_same_changes(&x);
        finish_large(&x);
    }
}

static void transfer_restarts_if_new_leader_has_different_snapshot(void **state)
{
    (void)state;
    for (uint64_t chunk = 2; chunk <= 18; chunk += 4) {
        struct large x = setup_large(chunk);
        assert_int_equal(set(x.c, x.leader, "more", bytes_of("x", 1), NULL), ERR_OK);
        assert_true(cluster_run(x.c, SECOND));
        take_snapshot(x.c, x.other);
        sim_process_restart(cluster_host(x.c, x.victim));
        run_until_chunk(&x, chunk);
        sim_process_terminate(cluster_host(x.c, x.leader), SIM_END_KILLED);
        assert_true(run_until(x.c, has_caught_up, &x, 20 * SECOND));
        finish_large(&x);
    }
}

static bool has_received_snapshot(struct cluster *c, void *arg)
{
    const struct large *x = arg;
    return node_is_installing_snapshot(sim_process_node(cluster_host(c, x->victim)));
}

/* The transfer must take less than one round trip per chunk. */
static void chunks_are_pipelined(void **state)
{
    (void)state;
    enum { ONE_WAY = 40 * MS };
    struct large x = setup_large(5);
    for (uint32_t i = 0; i < 3; i++) {
        for (uint32_t k = 0; k < 3; k++) {
            if (i != k && (i == x.victim || k == x.victim)) {
                sim_net_delay(cluster_net(x.c), i, k, (struct sim_span){ONE_WAY, ONE_WAY + 1});
            }
        }
    }
    sim_process_restart(cluster_host(x.c, x.victim));
    run_until_chunk(&x, 1);
    uint64_t began_us = world_now_us(cluster_world(x.c));
    assert_true(run_until(x.c, has_received_snapshot, &x, 20 * SECOND));
    assert_true(world_now_us(cluster_world(x.c)) - began_us < x.chunks * 2 * ONE_WAY * 2 / 3);
    finish_large(&x);
}

/* The data directory could stem from a restore, so not even an old record proves anything. */
static void history_begins_with_the_last_entry_of_a_snapshot_that_has_no_copy(void **state)
{
    (void)state;
    struct large x = setup_large(1);
    struct sim_process *host = cluster_host(x.c, x.other);
    assert_false(is_compacted(&x, x.index - 1));
    sim_process_terminate(host, SIM_END_KILLED);
    const struct fs_port *fs = sim_fs_port(sim_process_disk(host));
    assert_int_equal(fs->v->remove(fs->ctx, "snapshot/changes"), ERR_OK);
    cluster_boot_all(x.c);
    assert_true(run_until(x.c, has_caught_up, &x, 20 * SECOND));
    assert_true(is_compacted(&x, x.index - 1));
    assert_same_changes(&x);
    finish_large(&x);
}

/* ---- Transfers under load -------------------------------------------------------------------- */

/* The log is compacted repeatedly during a slow transfer. The leader must either retain the
 * snapshot being sent or send the newer one. */
static void transfer_survives_newer_snapshot(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= 4; seed++) {
        struct cluster_options o = options(seed);
        o.snapshot.chunk_bytes = 300;
        struct cluster *c = start(&o);
        uint32_t leader = cluster_leader(c);
        uint32_t victim = reconnect_lagging_follower(c);
        sim_net_delay(cluster_net(c), leader, victim, (struct sim_span){50 * MS, 51 * MS});
        uint64_t installed = installs(c);
        uint64_t taken = count_events(c, leader, "snapshot");
        assert_true(run_until(c, has_new_install, &installed, 20 * SECOND));
        assert_true(count_events(c, leader, "snapshot") > taken + 1);
        assert_true(cluster_run(c, SECOND));
        check_and_free(c);
    }
}

/* Late replies make the leader reread a chunk, and the final acknowledgment can arrive during that
 * read. If the log has since been compacted, the newer snapshot must follow. */
static void install_during_chunk_reread_triggers_next_transfer(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= 12; seed++) {
        struct cluster_options o = options(seed);
        o.snapshot.chunk_bytes = 1500;
        o.snapshot.entries = 3;
        struct cluster *c = start(&o);
        uint32_t leader = cluster_leader(c);
        uint32_t victim = reconnect_lagging_follower(c);
        const struct sim_span late = {.min_us = 100 * MS, .max_us = (100 + 30 * seed) * MS};
        sim_net_delay(cluster_net(c), leader, victim, late);
        sim_net_delay(cluster_net(c), victim, leader, late);
        struct sim_disk_rule *disk = &sim_process_executor(cluster_host(c, leader))->rule;
        const struct sim_span normal = disk->job;
        disk->job = (struct sim_span){.min_us = 5 * MS, .max_us = 40 * MS};
        uint64_t installed = installs(c);
        assert_true(run_until(c, has_new_install, &installed, 20 * SECOND));
        assert_true(cluster_run(c, SECOND));
        disk->job = normal;
        check_and_free(c);
    }
}

struct chunk_goal {
    uint32_t leader, victim;
    uint64_t frames;
};

static bool chunks_were_sent(struct cluster *c, void *arg)
{
    const struct chunk_goal *x = arg;
    const enum sim_frame type = (enum sim_frame)RAFT_MESSAGE_INSTALL_SNAPSHOT;
    return sim_net_sent(cluster_net(c), x->leader, x->victim, type).frames >= x->frames;
}

static void transfer_survives_leader_change(void **state)
{
    (void)state;
    for (uint64_t after = 1; after <= 16; after++) {
        struct cluster_options o = options(after);
        o.snapshot.chunk_bytes = 200;
        struct cluster *c = start(&o);
        uint32_t victim = restart_lagging_follower(c);
        struct chunk_goal x = {.leader = cluster_leader(c), .victim = victim, .frames = after};
        assert_true(run_until(c, chunks_were_sent, &x, 5 * SECOND));
        if (after % 2 == 0) {
            cluster_transfer(c, cluster_leader(c), third(cluster_leader(c), victim));
        } else {
            sim_process_terminate(cluster_host(c, cluster_leader(c)), SIM_END_CRASH);
        }
        assert_true(cluster_run(c, SECOND));
        check_and_free(c);
    }
}

/* Appends, chunks and replies are duplicated and arrive after the snapshot that superseded them. */
static void stale_and_duplicate_messages_are_ignored(void **state)
{
    (void)state;
    uint64_t installed = 0;
    for (uint64_t seed = 1; seed <= 6; seed++) {
        struct cluster_options o = options(seed);
        o.snapshot.hold_bytes = 8 << 10; /* Retain enough log for a transfer to finish. */
        o.datagrams = true;
        o.net.duplicate = 0.3;
        o.net.slow = 0.3;
        o.net.slow_extra = (struct sim_span){.min_us = 0, .max_us = 400 * MS};
        struct cluster *c = start(&o);
        for (int round = 0; round < 4; round++) {
            struct sim_process *victim = cluster_host(c, follower_of(cluster_leader(c)));
            sim_process_terminate(victim, SIM_END_KILLED);
            commit_more(c, 250); /* more than the log retains */
            sim_process_restart(victim);
            assert_true(cluster_run(c, 2 * SECOND));
        }
        installed += installs(c);
        check_and_free(c);
    }
    assert_true(installed >= 12);
}

/* The safety checker compares each restored state with the state of nodes that applied every
 * entry. */
static void restored_state_equals_replayed_state(void **state)
{
    (void)state;
    uint64_t restored = 0;
    for (uint64_t seed = 1; seed <= 8; seed++) {
        struct cluster_options o = options(seed);
        o.snapshot.entries = 3 + seed * 7 % 23;
        o.snapshot.keep_entries = seed % 3;
        o.snapshot.keep_bytes = 1 << 20;
        struct cluster *c = start(&o);
        for (uint32_t round = 0; round < 6; round++) {
            uint32_t victim = (cluster_leader(c) + 1 + round % 2) % 3;
            sim_process_terminate(cluster_host(c, victim), SIM_END_KILLED);
            assert_true(cluster_run(c, (20 + seed * 97 % 300) * MS));
            sim_process_restart(cluster_host(c, victim));
            assert_true(cluster_run(c, SECOND));
        }
        restored += installs(c) + safety_stats(cluster_safety(c))->restarts;
        check_and_free(c);
    }
    assert_true(restored > 48);
}

/* ---- Snapshot contents ----------------------------------------------------------------------- */

/* A leader that was restored from a snapshot must still deduplicate earlier commands. */
static void snapshot_includes_sessions(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= 5; seed++) {
        struct cluster_options o = options(seed);
        struct cluster *c = cluster_new(&o);
        cluster_boot_all(c);
        uint32_t leader = cluster_await_leader(c, 5 * SECOND);
        assert_true(leader != CLUSTER_NO_HOST);
        assert_true(cluster_run(c, SECOND));
        uint32_t victim = follower_of(leader);
        cluster_isolate(c, victim);
        assert_true(cluster_run(c, 4 * SECOND)); /* The links break and drop queued frames. */
        assert_int_equal(set(c, leader, "k", bytes_of("first", 5), "the first of all"), ERR_OK);
        assert_int_equal(set(c, leader, "k", bytes_of("second", 6), "and then another"), ERR_OK);
        take_snapshot(c, leader);
        assert_true(cluster_run(c, 100 * MS));
        sim_net_heal(cluster_net(c));
        assert_true(run_until(c, has_new_install, &(uint64_t){0}, 5 * SECOND));
        for (int i = 0; i < 50 && cluster_leader(c) != victim; i++) {
            cluster_transfer(c, cluster_leader(c), victim);
            assert_true(cluster_run(c, 500 * MS));
        }
        assert_int_equal(cluster_leader(c), victim);
        /* The safety checker verifies that the duplicate has no effect on any node. */
        assert_int_equal(set(c, victim, "k", bytes_of("first", 5), "the first of all"), ERR_OK);
        assert_true(cluster_run(c, SECOND));
        sim_clients_start(cluster_clients(c));
        check_and_free(c);
    }
}

static uint32_t members_of(struct cluster *c, uint32_t host)
{
    return node_members(sim_process_node(cluster_host(c, host)))->count;
}

/* The follower learns of a new member from the snapshot and persists the change. */
static void snapshot_includes_membership(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= 4; seed++) {
        struct cluster_options o = options(seed);
        o.spares = 1;
        struct cluster *c = start(&o);
        uint32_t leader = cluster_leader(c);
        uint32_t victim = follower_of(leader);
        cluster_isolate(c, victim);
        assert_true(cluster_run(c, 4 * SECOND)); /* The links break and drop queued frames. */
        const struct cluster_change add = {
            .kind = CLUSTER_ADD, .host = 3, .timeout_us = 5 * SECOND};
        assert_int_equal(cluster_change(c, cluster_leader(c), add), ERR_OK);
        commit_more(c, 60);
        assert_int_equal(members_of(c, victim), 3);
        uint64_t installed = installs(c);
        sim_net_heal(cluster_net(c));
        assert_true(run_until(c, has_new_install, &installed, 20 * SECOND));
        assert_int_equal(members_of(c, victim), 4);
        sim_process_terminate(cluster_host(c, victim), SIM_END_HOST);
        cluster_boot_all(c);
        assert_true(cluster_run(c, SECOND));
        assert_int_equal(members_of(c, victim), 4);
        check_and_free(c);
    }
}

static const char listener[] = "local mk = require 'moonkeeper'\n"
                               "mk.on('commit', function(ev) end, {include_rejected = true,\n"
                               "  on_gap = function() mk.emit('my.gap') end})\n";

/* The safety checker verifies that hooks receive each entry once and in order, except for reported
 * gaps. */
static void install_causes_a_gap(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= 5; seed++) {
        const struct script_app app = {.name = "app", .path = "app.lua", .source = listener};
        struct cluster_options o = options(seed);
        o.scripts = &app;
        o.scripts_count = 1;
        struct cluster *c = start(&o);
        uint32_t victim = reconnect_lagging_follower(c);
        uint64_t installed = installs(c);
        assert_true(run_until(c, has_new_install, &installed, 20 * SECOND));
        sim_clients_stop(cluster_clients(c));
        assert_true(cluster_run(c, SECOND));
        assert_true(count_events(c, victim, "my.gap") > 0);
        assert_true(safety_stats(cluster_safety(c))->commits_delivered > 0);
        sim_clients_start(cluster_clients(c));
        check_and_free(c);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(chunk_does_not_end_the_catching_up),
        cmocka_unit_test(transfer_resumes_after_crash_at_any_chunk),
        cmocka_unit_test(transfer_resumes_after_power_loss_at_any_chunk),
        cmocka_unit_test(transfer_resumes_under_new_leader),
        cmocka_unit_test(transfer_restarts_if_new_leader_has_different_snapshot),
        cmocka_unit_test(chunks_are_pipelined),
        cmocka_unit_test(history_begins_with_the_last_entry_of_a_snapshot_that_has_no_copy),
        cmocka_unit_test(transfer_survives_newer_snapshot),
        cmocka_unit_test(install_during_chunk_reread_triggers_next_transfer),
        cmocka_unit_test(transfer_survives_leader_change),
        cmocka_unit_test(stale_and_duplicate_messages_are_ignored),
        cmocka_unit_test(restored_state_equals_replayed_state),
        cmocka_unit_test(snapshot_includes_sessions),
        cmocka_unit_test(snapshot_includes_membership),
        cmocka_unit_test(install_causes_a_gap),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
