/* A simulated cluster, combining the world, network, hosts, safety checker and clients. Used by
 * scenarios and the swarm. */
#ifndef MK_SIM_CLUSTER_H
#define MK_SIM_CLUSTER_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "sim/events.h"
#include "sim/process/process.h"
#include "sim/safety/safety.h"
#include "sim/sim_client.h"
#include "sim/sim_net.h"
#include "sim/timeline.h"
#include "sim/world.h"

struct cluster;

enum { CLUSTER_NO_HOST = UINT32_MAX };
#define CLUSTER_NAME "simulated"

struct cluster_options {
    uint64_t seed;
    uint32_t nodes;  /* initial members, all voters */
    uint32_t spares; /* extra hosts that can be added later */
    bool keys;       /* authenticate peers by key, as with TLS */
    bool bootstrap;  /* run the bootstrap protocol instead of starting preconfigured */
    struct raft_options raft;
    bool datagrams; /* use the datagram mode of sim_net.h */
    struct sim_net_rule net;
    struct sim_disk_rule disk;
    uint64_t segment_bytes;
    uint64_t history_bytes_max; /* 0: the node's default */
    uint64_t stall_tolerance_ms;
    uint64_t range_bytes_max;    /* 0: the node's default */
    uint64_t cache_bytes_max;    /* 0: the node's default */
    uint32_t pending_max;        /* 0: the node's default */
    uint32_t proposal_bytes_max; /* 0: the node's default */
    uint64_t session_ttl_ms;     /* 0: the node's default */
    /* If 0, the cluster has the newest version from the start, even if a node never runs. Otherwise
     * it starts without one, as real clusters do, and this is the newest that nodes support. */
    uint32_t max_cluster_version;
    struct node_snapshot_options snapshot;
    /* Scripts to run on every node, borrowed for the cluster's lifetime. A load failure is a
     * violation. Zero limits select the defaults. */
    const struct script_app *scripts;
    uint32_t scripts_count;
    const struct zones_port *zones; /* NULL: UTC only */
    struct script_limits script_limits;
    bool evals; /* enable sim_process_eval() even without scripts */
    bool event_history;
    struct coverage *coverage; /* counts the lines of Lua that run; may be NULL */
    struct node_marks *marks;  /* may be NULL */
    /* Clock rates of the hosts. */
    int32_t rate_ppm[SIM_NET_HOSTS_MAX];
    bool leases; /* check lease exclusivity; clock rates must be within the drift bound */
    struct sim_clients_options clients;
    /* See struct safety_options. */
    void (*promised)(void *ctx, uint32_t host);
    void *promised_ctx;
    void (*in_transfer)(void *ctx, uint32_t host);
    void *in_transfer_ctx;
    /* Source of the kv state machine, or NULL for the built-in version. */
    const char *kv_source;
    size_t kv_source_size;
    /* See struct safety_options. */
    void (*rejected)(void *ctx, uint32_t host, enum err err, const char *errmsg);
    void (*applied)(void *ctx, uint32_t host, struct raft_pos pos, const struct entry *entry,
                    enum err outcome, bool duplicate);
    void *observer_ctx;
    /* See struct sim_process_options. */
    bool (*should_crash)(void *ctx, uint32_t host, const struct entry *entry);
    void *should_crash_ctx;
    bool for_scripts; /* see timeline_for_scripts() */
    /* Optional callback for each new timeline line. */
    void (*live)(void *ctx, const char *line);
    void *live_ctx;
};

/* Returns the defaults: three nodes, three clients, a fast and reliable network and disk, and a
 * 150-300 ms election timeout. */
struct cluster_options cluster_defaults(uint64_t seed);

/* Creates a cluster with all hosts down. Start them with cluster_boot_all(). */
struct cluster *cluster_new(const struct cluster_options *options);
/* Accepts NULL. */
void cluster_free(struct cluster *c);

struct world *cluster_world(struct cluster *c);
struct sim_net *cluster_net(struct cluster *c);
struct safety *cluster_safety(struct cluster *c);
/* Returns the mock programs and their run history. */
struct sim_programs *cluster_programs(const struct cluster *c);
/* Returns the mock HTTP servers and their request history. */
struct http_servers *cluster_http_servers(const struct cluster *c);
/* Returns the recorded actions of scripts. */
struct script_actions *cluster_actions(const struct cluster *c);
/* Returns the recorded hook events. */
const struct events *cluster_events(const struct cluster *c);
struct sim_clients *cluster_clients(struct cluster *c);
struct sim_process *cluster_host(struct cluster *c, uint32_t host);
uint32_t cluster_nodes(const struct cluster *c); /* hosts, spares included */
/* Returns the initial membership. */
const struct membership *cluster_members(const struct cluster *c);
/* Returns the leader's membership record for the host's current disk, or NULL if the host is not a
 * member or there is no leader. */
const struct membership_member *cluster_member(const struct cluster *c, uint32_t host);
bool cluster_is_member(const struct cluster *c, uint32_t host);

/* Advances the simulation. Returns false on an invariant violation; see cluster_report(). */
bool cluster_run(struct cluster *c, uint64_t duration_us);
/* Runs until a leader has committed its no-op entry. Returns its host, or CLUSTER_NO_HOST on
 * timeout. */
uint32_t cluster_await_leader(struct cluster *c, uint64_t timeout_us);
/* Runs until a new client write has been applied on all running members that are not paused.
 * Returns false on a timeout or a violation, as does the next function. */
bool cluster_await_progress(struct cluster *c, uint64_t timeout_us);
/* Runs until cluster_has_converged() is true. */
bool cluster_await_convergence(struct cluster *c, uint64_t timeout_us);
/* Returns true if all running members have the same applied index and state. */
bool cluster_has_converged(const struct cluster *c);
/* Returns the running leader with the highest term, or CLUSTER_NO_HOST. */
uint32_t cluster_leader(const struct cluster *c);
raft_term cluster_term(const struct cluster *c); /* highest among running nodes */

/* Starts every host that is down. */
void cluster_boot_all(struct cluster *c);
/* Partitions a host from all other hosts in both directions. */
void cluster_isolate(struct cluster *c, uint32_t host);
/* Clears network and disk faults and resumes paused processes. Does not start stopped hosts. */
void cluster_heal(struct cluster *c);
/* Requests a leadership transfer. With CLUSTER_NO_HOST, the leader chooses the target. */
void cluster_transfer(struct cluster *c, uint32_t host, uint32_t target);
/* Requests a snapshot without waiting for the reply. */
void cluster_request_snapshot(struct cluster *c, uint32_t host, uint64_t timeout_us);
/* Sets the callback for new timeline lines. NULL disables it. */
void cluster_set_live(struct cluster *c, void (*live)(void *ctx, const char *line), void *ctx);
/* Has the effect of cluster_options.for_scripts from now on. */
void cluster_show_scripts(struct cluster *c);
/* Appends the last lines_max lines of the timeline to out. */
void cluster_timeline(struct cluster *c, uint32_t lines_max, struct buffer *out);

struct cluster_change {
    enum cluster_change_kind { CLUSTER_ADD, CLUSTER_PROMOTE, CLUSTER_REMOVE } kind;
    uint32_t host;
    uint64_t timeout_us;
};
/* Requests a membership change via host `through` and runs the simulation until that host replies.
 * Returns the error of the reply, UNREACHABLE if the host cannot take the request, or ERR_COUNT if
 * a violation stops the simulation first. */
enum err cluster_change(struct cluster *c, uint32_t through, struct cluster_change change);
/* Like cluster_change(), but does not wait for the reply. */
void cluster_request_change(struct cluster *c, uint32_t through, struct cluster_change change);
/* Replaces the disk of a stopped host with an empty disk, and gives the host a new member ID. */
void cluster_wipe(struct cluster *c, uint32_t host);

/* Adds a line to the timeline. */
void cluster_note(struct cluster *c, uint32_t host, const char *format, ...)
    __attribute__((format(printf, 3, 4)));

/* Checks the client history for linearizability, without consulting the log. Returns false if the
 * check fails (reported as a violation) or is inconclusive. */
bool cluster_check_history(struct cluster *c);

/* Appends the violation, if any, and the preceding timeline to out. */
void cluster_report(struct cluster *c, struct buffer *out);

#endif
