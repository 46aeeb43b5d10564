/* A simulated host, with three layers.
 *
 * The host owns the disk and boot clock; a host crash loses unsynced data. The guardian owns the
 * shared page, notifies peers when the node exits, and restarts it with backoff. The process is one
 * struct node with its executor and connections, and has a new incarnation on each start.
 *
 * Like the real loop, the process handles one event (frame, disk completion, timer) at a time.
 * While it is paused (SIGSTOP), time advances and events queue up.
 *
 * The invariant checker observes the host through struct sim_watch. */
#ifndef MK_SIM_PROCESS_PROCESS_H
#define MK_SIM_PROCESS_PROCESS_H

#include <stdbool.h>
#include <stdint.h>

#include "node/node.h"
#include "script/script.h"
#include "sim/events.h"
#include "sim/fs/fs.h"
#include "sim/script_actions.h"
#include "sim/sim_clock.h"
#include "sim/sim_executor.h"
#include "sim/sim_net.h"
#include "sim/world.h"

struct sim_process;
struct sim_run;

enum sim_end {
    SIM_END_CRASH,    /* process crash; the guardian sends exit proofs and restarts it */
    SIM_END_KILLED,   /* process crash without automatic restart */
    SIM_END_GUARDIAN, /* guardian and process crash; the host stays up */
    SIM_END_HOST,     /* power loss */
    SIM_END_STOPPED,  /* graceful shutdown */
    SIM_END_FAILED,   /* fatal node error, such as disk failure; no restart */
    SIM_ENDS
};
const char *sim_end_name(enum sim_end end);

/* Lengths of the queues between a node and its scripts. */
struct sim_script_queues {
    uint64_t apps;     /* excluding the app manager */
    uint64_t events;   /* in the script host's inbox */
    uint64_t commits;  /* buffered for hooks */
    uint64_t pending;  /* requests awaiting a reply */
    uint64_t requests; /* requests not yet read by the node */
};

/* Optional observer callbacks, run from the simulation loop. host is a host index. */
struct sim_watch {
    void *ctx;
    /* Called after recovery, before the node starts. */
    void (*started)(void *ctx, uint32_t host, const struct node *n);
    /* Called before the node is freed. */
    void (*exited)(void *ctx, uint32_t host, const struct node *n, enum sim_end how);
    /* Called when node_open() fails. */
    void (*start_failed)(void *ctx, uint32_t host, enum err err, const char *errmsg);
    void (*stepped)(void *ctx, uint32_t host, const struct raft_event *event,
                    const struct raft_effects *effects);
    void (*applied)(void *ctx, uint32_t host, struct raft_pos pos, const struct entry *entry,
                    enum err outcome, bool duplicate);
    /* Called after restoring a snapshot that ends at last. */
    void (*restored)(void *ctx, uint32_t host, struct raft_pos last);
    void (*sent)(void *ctx, uint32_t host, uint32_t to, struct slice frame);
    /* Called when the host's disk job number `ordinal` completes. */
    void (*job_done)(void *ctx, uint32_t host, uint64_t ordinal, bool synced);
    /* Called after the process has handled an event. */
    void (*handled)(void *ctx, uint32_t host);
    /* Called for each hook event (node_observer.event, script_observer.event). */
    void (*event)(void *ctx, uint32_t host, const char *name, raft_term term, struct bytes fields);
    /* Called for each log line of a script, without its timestamp. Required if scripts run programs
     * or send HTTP requests. */
    void (*script_log)(void *ctx, uint32_t host, const char *line);
    /* Called when a script fails to load, which prevents the start. */
    void (*script_load_failed)(void *ctx, uint32_t host, const char *errmsg);
    /* These four relay the callbacks of struct script_observer. */
    void (*leader_work)(void *ctx, uint32_t host, uint64_t token);
    void (*run_started)(void *ctx, uint32_t host, const struct script_run *run);
    void (*run_request)(void *ctx, uint64_t leader_token, const struct script_request *request);
    void (*commit_delivered)(void *ctx, uint32_t host, const struct script_delivery *delivery);
    /* Called each time the script host has run. */
    void (*scripts_ran)(void *ctx, uint32_t host, const struct sim_script_queues *queues);
    /* Called when a mock program starts and when it ends. */
    void (*program)(void *ctx, const struct sim_run *run);
};

struct sim_process_options {
    uint32_t host;      /* index of this host */
    const raft_id *ids; /* current member ID of each host; borrowed */
    uint32_t hosts;
    bool keys; /* authenticate peers with per-disk keys */
    /* All hosts, by index; borrowed, and filled in before the simulation starts. */
    struct sim_process *const *all;
    struct node_options node; /* strings are borrowed */
    struct sim_clock_setup clock;
    struct sim_disk_rule disk;
    struct sim_span start_time;  /* from fork to open */
    struct sim_span reap_time;   /* delay between process exit and sending the exit proofs */
    struct sim_span round_delay; /* delay before a round ends */
    uint64_t restart_min_us, restart_max_us; /* range of the guardian's backoff */
    const struct script_app *scripts;        /* loaded on every start; borrowed */
    uint32_t scripts_count;
    bool evals; /* enable sim_process_eval() even without scripts */
    bool event_history;
    struct script_limits script_limits;
    struct sim_programs *programs;     /* borrowed; NULL without scripts */
    struct http_servers *http_servers; /* borrowed; NULL without scripts */
    struct script_actions *actions;    /* borrowed; NULL without scripts */
    const struct zones_port *zones;    /* NULL: UTC only */
    /* Optional predicate that makes the process crash instead of applying an entry. */
    bool (*should_crash)(void *ctx, uint32_t host, const struct entry *entry);
    void *should_crash_ctx;
    struct events *events; /* optional event recorder; borrowed */
};

struct sim_process *sim_process_new(struct world *w, struct sim_net *net,
                                    const struct sim_process_options *options,
                                    const struct sim_watch *watch);
/* Accepts NULL. */
void sim_process_free(struct sim_process *p);

/* Starts a guardian, which starts the node. The host must be down. */
void sim_process_boot(struct sim_process *p);
/* Skips the startup wait for outstanding promises on the next start. Use for a disk that was
 * populated externally. */
void sim_process_skip_startup_delay(struct sim_process *p);
/* Restarts the node after SIM_END_KILLED or SIM_END_FAILED, starting a guardian if needed. The host
 * must be down. */
void sim_process_restart(struct sim_process *p);
/* Terminates the process, if any. Use sim_process_stop() for a graceful shutdown. Must not be
 * called from inside the node. */
void sim_process_terminate(struct sim_process *p, enum sim_end how);
/* Requests a graceful shutdown, after which the guardian also exits. */
void sim_process_stop(struct sim_process *p);
void sim_process_pause(struct sim_process *p);
void sim_process_resume(struct sim_process *p);
/* Injects a power loss during the next recovery, after this many disk operations. */
void sim_process_crash_in_recovery(struct sim_process *p, uint64_t operations);
/* Reschedules timers and runs checks after the node was modified directly. The process must not be
 * paused. */
void sim_process_after_event(struct sim_process *p);
/* Installs an empty disk, whose new ID comes from options.ids. The host must be down. */
void sim_process_wipe(struct sim_process *p);
/* Clears the bootstrap member list, so that the node waits for an invitation. */
void sim_process_disable_bootstrap(struct sim_process *p);
/* Changes the range of the election timeout, with effect from the next start of the node. */
void sim_process_set_election_timeout(struct sim_process *p, uint64_t min_us, uint64_t max_us);
/* Reschedules timers after a clock change. */
void sim_process_clock_changed(struct sim_process *p);
/* Resends the last exit proof. Returns false if there is none. */
bool sim_process_replay_exit_proof(struct sim_process *p, uint32_t to);

/* Wraps node_call(). Returns false if no process is running. Otherwise reply is called exactly
 * once, with ERR_SHUTDOWN or ERR_UNREACHABLE if the process exits first. */
bool sim_process_call(struct sim_process *p, struct bytes method, struct bytes params,
                      node_reply_fn reply, void *ctx);

/* Wraps script_host_eval(). Returns false if there is no script host. Otherwise done is called
 * exactly once, with ERR_SHUTDOWN if the process exits first. */
bool sim_process_eval(struct sim_process *p, const struct script_eval *eval);

/* Wraps script_host_list_open_calls(). Does nothing if there is no script host. */
void sim_process_list_open_calls(struct sim_process *p, struct buffer *out);
/* Returns "FILE:LINE" of the latest read of the host's wall clock by a user's script, or NULL. */
const char *sim_process_wall_clock_reader(const struct sim_process *p);
/* Likewise for its latest iteration over keys whose order depends on addresses. */
const char *sim_process_unordered_loop(const struct sim_process *p);

/* Wraps script_host_http(). Returns 0 if the script host is missing. Otherwise done is
 * called exactly once. */
uint64_t sim_process_http(struct sim_process *p, const struct script_http_request *request);
/* Wraps script_host_http_ack() for a request of the current process. */
void sim_process_http_ack(struct sim_process *p, uint64_t request, size_t bytes);
/* Wraps script_host_http_disconnect() for a request of the current process. */
void sim_process_http_disconnect(struct sim_process *p, uint64_t request);

/* Sets the scripts used by later starts and reloads. The array is borrowed. */
void sim_process_set_scripts(struct sim_process *p, const struct script_app *scripts,
                             uint32_t count);
/* Reloads the configured scripts. The result and callback behave as in sim_process_eval(). */
bool sim_process_reload(struct sim_process *p, bool force,
                        void (*done)(void *ctx, enum err err, const char *message,
                                     struct bytes results),
                        void *ctx);

/* Wraps script_host_metrics(). Returns an empty slice if there are no scripts. */
struct slice sim_process_metrics(const struct sim_process *p);

/* Returns NULL if no process is running. */
struct node *sim_process_node(const struct sim_process *p);
bool sim_process_running(const struct sim_process *p); /* true even while paused */
bool sim_process_paused(const struct sim_process *p);
/* Returns true if the node has learned that it was removed from the cluster. The node can never
 * rejoin with the same disk. */
bool sim_process_removed(const struct sim_process *p);
/* Returns true if no process is running or starting, so sim_process_boot() may be called. */
bool sim_process_down(const struct sim_process *p);
uint64_t sim_process_incarnations(const struct sim_process *p);
uint64_t sim_process_host_crashes(const struct sim_process *p);
struct sim_clock *sim_process_clock(struct sim_process *p);
struct sim_fs *sim_process_disk(struct sim_process *p);
struct sim_executor *sim_process_executor(struct sim_process *p);

#endif
