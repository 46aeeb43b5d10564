/* Helpers for snapshot tests on a simulated cluster. The invariants in sim/safety/safety.h are checked
 * throughout, including that a restored state equals the replayed state. */
#ifndef MK_TESTS_SIM_SNAPSHOTS_H
#define MK_TESTS_SIM_SNAPSHOTS_H

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include <cmocka.h>

#include "sim/cluster.h"
#include "wire/writer.h"

#include "assert_safe.h"

enum { MS = 1000, SECOND = 1000 * MS };

/* Returns options with a snapshot every 20 entries, no trailing log and dozens of chunks per
 * snapshot. */
static inline struct cluster_options options(uint64_t seed)
{
    struct cluster_options o = cluster_defaults(seed);
    o.snapshot = (struct node_snapshot_options){.entries = 20, .chunk_bytes = 1000};
    o.clients.registers = 60;
    o.clients.gets = 0.2;
    o.clients.pause = (struct sim_span){.min_us = 1 * MS, .max_us = 10 * MS};
    return o;
}

static inline struct cluster *start(const struct cluster_options *o)
{
    struct cluster *c = cluster_new(o);
    cluster_boot_all(c);
    assert_true(cluster_await_leader(c, 5 * SECOND) != CLUSTER_NO_HOST);
    sim_clients_start(cluster_clients(c));
    assert_true(cluster_await_progress(c, 5 * SECOND));
    assert_true(cluster_run(c, 300 * MS)); /* Let all nodes connect. */
    return c;
}

static inline void check_and_free(struct cluster *c)
{
    assert_safe(c);
    cluster_heal(c);
    sim_net_reset(cluster_net(c));
    cluster_boot_all(c);
    bool progress = cluster_await_progress(c, 20 * SECOND);
    sim_clients_stop(cluster_clients(c));
    bool agreement = progress && cluster_await_convergence(c, 20 * SECOND);
    assert_safe(c);
    assert_true(progress);
    assert_true(agreement);
    cluster_free(c);
}

static inline raft_index applied(struct cluster *c, uint32_t host)
{
    return node_last_applied(sim_process_node(cluster_host(c, host)));
}

static inline uint64_t installs(struct cluster *c)
{
    return safety_stats(cluster_safety(c))->installs;
}

/* Counts the events with this name on a host. */
static inline uint64_t count_events(struct cluster *c, uint32_t host, const char *name)
{
    const struct events *e = cluster_events(c);
    uint64_t count = 0;
    for (uint64_t i = events_begin(e); i < events_end(e); i++) {
        count += events_at(e, i)->host == host && strcmp(events_at(e, i)->name, name) == 0;
    }
    return count;
}

static inline uint64_t jobs(struct cluster *c, uint32_t host)
{
    return sim_process_executor(cluster_host(c, host))->started;
}

static inline uint32_t follower_of(uint32_t leader)
{
    return (leader + 1) % 3;
}

static inline uint32_t third(uint32_t a, uint32_t b)
{
    return 3 - a - b;
}

static inline void commit_more(struct cluster *c, raft_index entries)
{
    raft_index before = safety_committed(cluster_safety(c));
    while (safety_committed(cluster_safety(c)) < before + entries) {
        assert_true(cluster_run(c, 10 * MS));
    }
}

/* Stops a follower until it needs a snapshot, then restarts it. Returns its host before the
 * transfer starts. */
static inline uint32_t restart_lagging_follower(struct cluster *c)
{
    uint32_t victim = follower_of(cluster_leader(c));
    sim_process_terminate(cluster_host(c, victim), SIM_END_KILLED);
    commit_more(c, 60);
    sim_process_restart(cluster_host(c, victim));
    while (sim_process_node(cluster_host(c, victim)) == NULL) {
        assert_true(cluster_run(c, MS));
    }
    return victim;
}

/* Stops a follower until it needs a snapshot, then stops the clients. Returns its host. */
static inline uint32_t stop_lagging_follower(struct cluster *c)
{
    uint32_t victim = follower_of(cluster_leader(c));
    sim_process_terminate(cluster_host(c, victim), SIM_END_KILLED);
    commit_more(c, 60);
    sim_clients_stop(cluster_clients(c));
    assert_true(cluster_run(c, SECOND));
    return victim;
}

/* Like restart_lagging_follower(), but uses a partition instead of a restart. */
static inline uint32_t reconnect_lagging_follower(struct cluster *c)
{
    uint32_t victim = follower_of(cluster_leader(c));
    cluster_isolate(c, victim);
    assert_true(cluster_run(c, 4 * SECOND)); /* The links break and drop queued frames. */
    commit_more(c, 60);
    sim_net_heal(cluster_net(c));
    return victim;
}

/* Runs the simulation until the predicate holds. Returns false on timeout. */
static inline bool run_until(struct cluster *c, bool (*predicate)(struct cluster *c, void *arg),
                             void *arg, uint64_t timeout_us)
{
    uint64_t until_us = world_now_us(cluster_world(c)) + timeout_us;
    while (!predicate(c, arg)) {
        if (!world_step(cluster_world(c), until_us)) {
            return false;
        }
    }
    return true;
}

static inline bool has_new_install(struct cluster *c, void *before)
{
    return installs(c) > *(uint64_t *)before;
}

/* ---- Direct requests ------------------------------------------------------------------------- */

struct reply {
    bool received;
    enum err err;
};

static inline void on_reply(void *ctx, const struct node_reply *reply)
{
    struct reply *a = ctx;
    a->received = true;
    a->err = reply->err;
}

static inline bool has_reply(struct cluster *c, void *arg)
{
    (void)c;
    return ((struct reply *)arg)->received;
}

/* Calls a method and waits for the reply. Frees params. */
static inline enum err call(struct cluster *c, uint32_t host, const char *method,
                            struct buffer *params)
{
    struct reply a = {.err = ERR_OK};
    assert_true(sim_process_call(cluster_host(c, host), bytes_of_string(method),
                                 buffer_bytes(params), on_reply, &a));
    assert_true(run_until(c, has_reply, &a, 20 * SECOND));
    buffer_close(params);
    return a.err;
}

/* Sets a key. `id` is an optional 16-byte idempotency key. */
static inline enum err set(struct cluster *c, uint32_t host, const char *key, struct bytes value,
                           const char *id)
{
    struct buffer b = {0};
    write_array(&b, 4);
    write_text(&b, "kv");
    write_text(&b, "set");
    write_map(&b, 2);
    write_text(&b, "key");
    write_text(&b, key);
    write_text(&b, "value");
    write_str(&b, value);
    write_map(&b, id != NULL ? 2 : 1);
    write_text(&b, "timeout_ms");
    write_u64(&b, 5000);
    if (id != NULL) {
        write_text(&b, "idempotency_key");
        write_bin(&b, bytes_of(id, 16));
    }
    return call(c, host, "propose", &b);
}

/* Takes a snapshot of the host's applied state. */
static inline void take_snapshot(struct cluster *c, uint32_t host)
{
    struct buffer b = {0};
    write_array(&b, 0);
    assert_int_equal(call(c, host, "snapshot", &b), ERR_OK);
}

#endif
