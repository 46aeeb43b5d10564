/* Real-process backend internals.
 *
 *   target_real.c: stage, cluster lifecycle and proxies
 *   config.c: node configuration
 *   host.c: starting, monitoring and stopping processes
 *   rpc.c: RPC calls and events
 *   http.c: mock servers and HTTP requests
 *   check.c: black-box invariant checks
 *
 * Everything runs on the stage's event loop.
 *
 * Crashes, pauses and stops are signals. A host crash also kills the guardian, but unsynced data
 * survives. Disk and clock faults are not supported. PR_SET_PDEATHSIG terminates the nodes if
 * the runner dies. */
#ifndef MK_SCENARIO_REAL_INTERNAL_H
#define MK_SCENARIO_REAL_INTERNAL_H

#include <limits.h>
#include <sys/queue.h>

#include "base/rng.h"
#include "net/http/server.h"
#include "net/rpc/channel.h"
#include "os/loop.h"
#include "os/process/child.h"
#include "scenario/real/proxy.h"
#include "scenario/real/timeline.h"
#include "scenario/target.h"
#include "wire/membership.h"

struct target_real;

struct stage_real {
    struct stage stage;
    struct loop *loop;
    struct clock_port clock;
    uint64_t started_us;
    char program[PATH_MAX];
    char directory[PATH_MAX / 2]; /* parent of the cluster directories */
    uint64_t opened;              /* number of targets opened so far; gives each one its own seed */
    uint32_t timeout_scale;       /* see struct stage_real_options */
    bool wake_driver;             /* stage_run() should return to the driver */
    LIST_HEAD(, target_real) targets;
};

enum host_state {
    HOST_DOWN,     /* no process */
    HOST_STARTING, /* guardian is running; node is not responding yet */
    HOST_UP,
    HOST_CRASHED,  /* guardian is running; node has exited */
    HOST_STOPPING, /* graceful shutdown in progress */
};

/* What a pending crash request has killed. */
enum host_crash_kind {
    CRASH_NONE,
    CRASH_NODE,             /* completed by node_reaped() */
    CRASH_NODE_AND_RESTART, /* likewise, and the node then starts again */
    CRASH_HOST,             /* the guardian too; completed by on_guardian_exited() */
};

/* The host of one node. */
struct host {
    struct target_real *target;
    uint32_t node; /* 1-based node number */
    char name[16];
    struct address peer, client, http;
    int reserved[3];                 /* sockets that reserve the three ports above, or -1 */
    struct http_server *mock_server; /* receives outgoing HTTP requests from scripts */
    char directory[PATH_MAX], config[PATH_MAX + 16], control_path[PATH_MAX + 16];

    const struct target_options *scripts; /* per-node script override, or NULL */

    enum host_state state;
    bool ever_up; /* the node has run, so its directory has a log to check */
    bool wiped;   /* peers may reject the node, causing it to exit */
    bool paused;
    bool off; /* powered off; all links are blocked */
    enum host_crash_kind pending_crash;
    bool unexpected_exit; /* the node has exited on its own, which has not been reported yet */
    struct child *guardian;
    pid_t pid;                   /* node PID until reaped, or 0 */
    struct process_watch *watch; /* watches pid */
    struct rpc_channel *control; /* NULL unless starting or up */
    struct rpc_channel *calls;   /* client connection; NULL unless up */
    struct loop_timer *timer;    /* polls for startup or reaping, or reports unexpected_exit */
    uint64_t starting_us;        /* time at which startup began */
    uint32_t childless;          /* consecutive polls that found no node process */
    node_reply_fn reply;         /* pending start, stop or crash request, or NULL */
    void *reply_ctx;
    char last_error[512]; /* last error-level log line */
};

/* A hook event that a node has reported. time_us is on the stage's clock. */
struct real_event {
    uint64_t time_us;
    uint32_t node;
    uint64_t term;
    char name[32];
    struct slice fields;
};

/* A pending RPC call. */
struct real_call {
    LIST_ENTRY(real_call) link;
    struct target_real *target;
    node_reply_fn reply;
    void *ctx;
};

struct target_real {
    struct target target;
    struct stage_real *stage;
    const struct target_options *options;
    LIST_ENTRY(target_real) link;
    char directory[PATH_MAX / 2 + 32];
    uint32_t nodes; /* spares included */
    struct host hosts[TARGET_NODES_MAX];
    struct proxy *proxies[TARGET_NODES_MAX][TARGET_NODES_MAX]; /* [from - 1][to - 1] */
    bool cut[TARGET_NODES_MAX][TARGET_NODES_MAX]; /* links cut by the test; same indexes */
    struct real_timeline *timeline;
    struct real_event *events; /* sorted by time */
    size_t events_count, events_capacity;
    LIST_HEAD(, real_call) calls;
    struct http_servers *http_servers;
    LIST_HEAD(, real_http) http_calls; /* pending requests from scripts */
    struct http_client *http_client;   /* for requests to nodes */
    LIST_HEAD(, real_http_request) http_requests;
    struct rng rng;           /* for the outcomes and latencies of the mock servers */
    struct real_check *check; /* check in progress, or NULL */
    bool closing;
    bool preserved;    /* preserve the directory on close */
    char failure[640]; /* first failure, or empty */
};

static inline struct target_real *target_real_of(struct target *t)
{
    return (struct target_real *)t;
}
static inline const struct target_real *target_real_of_const(const struct target *t)
{
    return (const struct target_real *)t;
}

/* ---- target_real.c ---- */

uint64_t target_real_now_us(const struct target_real *t);
/* Adds a timeline line. Node 0 means the whole cluster. */
#define target_real_note(t_, node_, ...) \
    real_timeline_note((t_)->timeline, target_real_now_us(t_), (node_), __VA_ARGS__)
/* Records a failure. Only the first is kept. */
void target_real_fail(struct target_real *t, const char *format, ...)
    __attribute__((format(printf, 2, 3)));
/* Updates the proxies after a link or host power state changes. */
void target_real_set_cuts(struct target_real *t);
/* Closes all of a host's connections when it is powered on again. */
void target_real_reset_links(struct target_real *t, uint32_t node);

/* ---- config.c ---- */

/* Writes the node's configuration file. Errors: IO, INVALID (bad app configuration). */
enum err target_real_write_config(const struct host *h, struct errmsg *errmsg);
/* Appends the node's proxy addresses, e.g. "n2=127.0.0.1:7200,...". */
void target_real_dial_map(const struct host *h, struct buffer *out);
/* Builds the initial membership. */
void target_real_membership(const struct target_real *t, struct membership *out);
#define TARGET_REAL_CLUSTER "scenario"

/* ---- host.c ---- */

/* Reserves the host's ports and creates its directory, but starts no process. Call host_close() even
 * after a failure. Errors: IO. */
enum err host_open(struct host *h, struct target_real *t, uint32_t node, struct errmsg *errmsg);
/* Kills the host's processes and frees its resources. */
void host_close(struct host *h);
/* See struct target_vtable for reply semantics. */
void host_start(struct host *h, node_reply_fn reply, void *ctx);
void host_stop(struct host *h, node_reply_fn reply, void *ctx);
void host_crash(struct host *h, const struct target_crash *how, node_reply_fn reply, void *ctx);
void host_pause(struct host *h, bool paused);

/* ---- rpc.c ----------------------------------------------------------------------- */

void target_real_call(struct target *t, uint32_t node, const char *method, struct bytes params,
                      node_reply_fn reply, void *ctx);
void target_real_control(struct target *t, uint32_t node, const char *method, struct bytes params,
                         node_reply_fn reply, void *ctx);
void target_real_events(struct target *t, const struct target_events_filter *filter,
                        node_reply_fn reply, void *ctx);
/* Records an event [time_us, name, term, fields] from a node's control socket. */
void target_real_record_event(struct target_real *t, uint32_t node, struct bytes params);

/* ---- http.c ---- */

/* Opens the mock server listener for one node. Errors: IO. */
enum err target_real_http_open(struct host *h, struct errmsg *errmsg);
void target_real_http_close(struct host *h);
struct http_servers *target_real_http_servers(struct target *t);
/* Sends an HTTP request to a node. */
void target_real_http(struct target *t, uint32_t node, const struct target_http *request,
                      node_reply_fn reply, void *ctx);
/* Fails pending HTTP requests with ERR_SHUTDOWN. */
void target_real_http_abort(struct target_real *t);

/* ---- check.c ---- */

void target_real_check(struct target *t, const char *rule, bool last, node_reply_fn reply,
                       void *ctx);
/* Aborts the check in progress. */
void target_real_check_close(struct target_real *t);

#endif
