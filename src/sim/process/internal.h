/* Simulated host internals.
 *
 *   process.c: startup, termination, calls and accessors
 *   guardian.c: restarts, backoff and exit proofs
 *   loop.c: events, backlog, timers, rounds and pauses
 *   ports.c: node ports, network and disk callbacks
 *   cleanups.c: cleanup commands
 *   ../sim_scripts.c: script host */
#ifndef MK_SIM_PROCESS_INTERNAL_H
#define MK_SIM_PROCESS_INTERNAL_H

#include <sys/queue.h>

#include "base/rng.h"
#include "sim/process/cleanups.h"
#include "sim/process/process.h"
#include "sim/sim_files.h"
#include "sim/sim_programs.h"
#include "sim/sim_scripts.h"

enum loop_event_kind {
    LOOP_EVENT_FRAME,
    LOOP_EVENT_UP,
    LOOP_EVENT_DOWN,
    LOOP_EVENT_REJECTED,
    LOOP_EVENT_BOOTSTRAP,
    LOOP_EVENT_EXIT_PROOF,
    LOOP_EVENT_JOB,
    LOOP_EVENT_CALL,
    LOOP_EVENT_TICK,
    LOOP_EVENT_ROUND,
    LOOP_EVENT_STOP,
    LOOP_EVENT_SCRIPTS, /* script requests are queued */
};

/* An event for the process loop. Slices are borrowed, except while the event is in the backlog. */
struct loop_event {
    STAILQ_ENTRY(loop_event) link;
    enum loop_event_kind kind;
    uint32_t peer;                /* host index, for the events from the network */
    uint8_t bits[SIM_HASH_BYTES]; /* FRAME: incarnation hash; EXIT_PROOF: revealed secret */
    struct slice frame;           /* FRAME, BOOTSTRAP: the message; CALL: the parameters */
    struct slice method;          /* CALL */
    enum err verdict;             /* REJECTED */
    struct executor_job *job;     /* JOB, with the next two; see sim_watch.job_done */
    uint64_t ordinal;
    bool synced;
    node_reply_fn reply; /* CALL, with ctx */
    void *ctx;
};

struct sim_process {
    struct world *world;
    struct sim_net *net;
    struct sim_process_options options;
    const struct sim_watch *watch;
    struct rng rng;

    struct sim_fs *fs;
    struct sim_files *files; /* script file storage */
    struct sim_clock clock;
    struct sim_executor executor;
    uint64_t host_crashes;
    char wall_clock_reader[80]; /* see sim_process_wall_clock_reader() */
    char unordered_loop[80];    /* see sim_process_unordered_loop() */

    struct guardian_page page;
    bool guardian;                /* alive */
    bool restarting;              /* a start is scheduled */
    uint64_t guardian_generation; /* invalidates timers of earlier guardians */
    uint64_t restart_us;          /* the next back-off */
    uint64_t started_us;
    uint8_t last_exit_proof[SIM_INCARNATION_BYTES]; /* most recent exit proof */
    bool has_exit_proof;
    uint64_t unguarded_incarnation;    /* last incarnation whose guardian was killed */
    LIST_HEAD(, sim_cleanup) cleanups; /* cleanup commands of all incarnations */
    LIST_HEAD(, sim_failed_cleanup) failed_cleanups;
    /* No lease promises were made before this guardian started. */
    bool skip_promise_wait;

    struct node *node;                    /* NULL: no process */
    struct sim_scripts *scripts;          /* NULL: none */
    LIST_HEAD(, sim_http_flight) flights; /* in-flight HTTP requests of all incarnations */
    struct mock_handler socket_handler;   /* see sim_sockets_serve() */
    uint64_t incarnations;                /* also invalidates timers of earlier processes */
    struct entropy_port entropy;
    struct transport_port transport;
    uint32_t known_peers; /* bitmask of hosts dialed by their current member ID */
    bool terminating;     /* teardown in progress; ports are disabled */
    bool paused;
    STAILQ_HEAD(, loop_event) backlog;
    bool round_wanted;    /* the node has asked for node_round_end() */
    bool round_scheduled; /* a timer for that call is pending */
    uint64_t wake_us;     /* when the next timer call is scheduled; UINT64_MAX: none */
    bool failed;          /* the node reported a fatal error */
    enum err fatal_err;
    uint8_t key[MEMBER_KEY_BYTES]; /* member key of the current disk */
    bool new_disk;                 /* disk was wiped, so the node must rejoin */
    bool removed;                  /* this disk's member was removed */
    uint64_t recovery_operations;  /* crash point during recovery; 0 for none */
};

/* ---- the process (process.c) ------------------------------------------------------------ */

/* Computes the hash of the current incarnation, as sent to peers. */
void sim_process_hash(const struct sim_process *p, uint8_t hash[SIM_HASH_BYTES]);
bool sim_process_is_current(const struct sim_process *p, uint64_t incarnation);
/* Opens the node for a new incarnation. The guardian exits if this fails. */
void sim_process_start(struct sim_process *p);
/* Record the start and end of a mock program and notify the observer. */
uint64_t sim_process_begin_run(struct sim_process *p, const struct sim_command *command,
                               uint64_t token);
void sim_process_end_run(struct sim_process *p, uint64_t run, int status);

/* ---- guardian (guardian.c) ------------------------------------------------------- */

/* Reaps the exited process, notifies peers and optionally schedules a restart. */
void sim_process_guardian_reap(struct sim_process *p, bool restart);
/* Sends the exit proof after a graceful shutdown. */
void sim_process_guardian_on_shutdown(struct sim_process *p);
/* Called when all cleanup commands have finished for a lease held by an exited process. */
void sim_process_guardian_on_cleanup(struct sim_process *p, uint64_t incarnation,
                                     const uint8_t secret[16], bool succeeded);
/* Stops the guardian and cancels its timers. */
void sim_process_guardian_stop(struct sim_process *p);

/* ---- event loop (loop.c) --------------------------------------------------------- */

/* Handles the event now, or queues a copy if the process is paused or has a backlog. */
void sim_process_handle(struct sim_process *p, struct loop_event *event);
/* Drops queued events and fails queued calls with ERR_UNREACHABLE. */
void sim_process_drop_backlog(struct sim_process *p);
/* Resets the event loop to its initial state. */
void sim_process_reset_loop(struct sim_process *p);
/* Starts a graceful shutdown. Must be called while the loop handles an event. */
void sim_process_begin_shutdown(struct sim_process *p);

/* Runs the bootstrap exchange with a peer that reported ERR_NO_CLUSTER. */
void sim_process_bootstrap_peer(struct sim_process *p, uint32_t peer);

/* ---- ports (ports.c) ------------------------------------------------------------- */

/* Records a hook event and passes it to the observer. */
void sim_process_event(struct sim_process *p, const char *name, raft_term term,
                       struct bytes fields);
/* Sets up the ports and registers network and executor callbacks. Call once per host. */
void sim_process_connect(struct sim_process *p);
struct node_ports sim_process_ports(struct sim_process *p);
struct node_observer sim_process_observer(struct sim_process *p);
void sim_process_entropy(void *ctx, void *out, size_t size_bytes); /* entropy_port.fill */
/* Returns the host with this member ID, or SIM_NET_HOSTS_MAX. */
uint32_t sim_process_find_host(const struct sim_process *p, raft_id id);

#endif
