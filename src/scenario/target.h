/* Backend interface for scenario tests. A stage provides a clock and hosts one or more clusters,
 * called targets.
 *
 * target_sim.c implements simulated clusters in virtual time, and target_real.c runs real processes
 * behind proxies. The driver (driver.h) is the only caller, and tests behave the same on both
 * backends.
 *
 * Everything runs on one thread. An asynchronous operation calls its reply function exactly once,
 * either before returning or from the stage's run(). No other activity occurs outside run().
 * Results are MessagePack and are valid only during the callback. Errors include a descriptive
 * message.
 *
 * Nodes are numbered from 1, and node i is named "n<i>". */
#ifndef MK_SCENARIO_TARGET_H
#define MK_SCENARIO_TARGET_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"
#include "node/node.h"
#include "port/files.h"
#include "script/script.h"
#include "sim/http_servers.h"
#include "sim/node_marks.h"
#include "sim/script_actions.h"
#include "sim/sim_sockets.h"

struct target;
struct stage;

enum { TARGET_NODES_MAX = 32, TARGET_SCRIPTS_MAX = 16 };

/* ---- cluster options ------------------------------------------------------------------------- */

struct target_script {
    char *name;           /* app name */
    char *path;           /* relative to the working directory */
    struct buffer config; /* mk.config as a MessagePack map; may be empty */
    char *lua_path;       /* same as the apps[].lua_path setting; may be NULL */
};

/* A node's initial log, written by write_log(). terms[0] is the term of entry 1. Each entry is a
 * test entry (see "submit") containing "INDEX.TERM". All nodes start with the highest term found in
 * any log, and with no vote. */
struct target_log {
    uint64_t *terms;
    uint32_t count;
};

/* A range of durations that includes both ends. */
struct target_range {
    uint64_t min_us, max_us;
};

/* Validated t.cluster{...} options with defaults applied. Owns all its strings and buffers. */
struct target_options {
    uint32_t nodes;  /* initial members, all voters: 1..nodes */
    uint32_t spares; /* extra hosts for c:add(), numbered from nodes + 1 */
    uint64_t seed;
    struct target_range latency;       /* one-way; added by the proxies in real mode */
    double loss, duplicate, reorder;   /* probability per frame */
    struct target_range reorder_delay; /* extra delay of a reordered frame */
    struct buffer settings;            /* configuration overrides, as Lua source */
    struct node_options node;          /* effective node options */
    struct script_limits script_limits;
    bool event_history;
    struct target_script scripts[TARGET_SCRIPTS_MAX];
    uint32_t scripts_count;
    struct target_log logs[TARGET_NODES_MAX]; /* node i is at [i - 1] */
    struct node_marks *marks;                 /* borrowed; NULL unless the run is recorded */
};
/* Accepts a zeroed object. */
void target_options_close(struct target_options *o);
/* Frees heap-allocated options. Accepts NULL. */
void target_options_free(struct target_options *o);

/* ---- links ----------------------------------------------------------------------------------- */

struct target_link { /* directed */
    uint32_t from, to;
};

/* Message type bits for rules and counters. */
enum target_message {
    TARGET_VOTE = 1 << 0, /* includes pre-votes */
    TARGET_APPEND = 1 << 1,
    TARGET_SNAPSHOT = 1 << 2,
    TARGET_TIMEOUT_NOW = 1 << 3,
    TARGET_VOTE_REPLY = 1 << 4,
    TARGET_APPEND_REPLY = 1 << 5,
    TARGET_SNAPSHOT_REPLY = 1 << 6,
    TARGET_OTHER = 1 << 7, /* forwarded commands, reads, requests between nodes */
    TARGET_REQUESTS = TARGET_VOTE | TARGET_APPEND | TARGET_SNAPSHOT | TARGET_TIMEOUT_NOW,
    TARGET_REPLIES = TARGET_VOTE_REPLY | TARGET_APPEND_REPLY | TARGET_SNAPSHOT_REPLY,
    TARGET_MESSAGES = (1 << 8) - 1,
};

struct target_drop {
    unsigned types;     /* bitmask of enum target_message */
    double probability; /* per frame; 0 removes the rule for these types */
    uint64_t count;     /* maximum frames to drop; 0 for no limit */
};

struct target_delay { /* replaces the latency of the link */
    unsigned types;
    double probability; /* per frame; other frames use the link's latency */
    uint64_t min_us, max_us;
};

/* ---- faults, mocks and requests -------------------------------------------------------------- */

struct target_disk {
    const char *kind;   /* "ok", "slow", "stall", "fsync_fail", ...: sim/fs/disk.h */
    uint64_t slower_us; /* slow: extra latency per job; 0 for the default */
    uint64_t bytes;     /* full: free bytes left */
    const char *file;   /* flip: name within the data directory; NULL: the newest segment */
    uint64_t offset;    /* flip */
    bool script_disk;   /* target the script disk instead of the log disk */
};

/* A mock program that scripts can run with mk.exec. */
struct target_program {
    const char *name; /* matched against argv[0]; replaces an earlier definition */
    uint32_t node;    /* node number, or 0 as the default for all nodes */
    bool forever;     /* runs until signaled */
    uint64_t run_min_us, run_max_us;
    int code; /* exit code on normal completion */
    struct bytes output, errors;
    bool handles_stop; /* exit stop_us after a signal instead of immediately */
    uint64_t stop_us;
    bool ignores_stop;
    struct mock_handler handler; /* the test's function that decides each run; zeroed if none */
};

/* A request to a node's HTTP listener. */
struct target_http {
    const char *method, *target; /* percent-encoded path and query */
    const struct http_field *fields;
    size_t fields_count;
    /* The token in `fields` with which a simulated node authenticates the request. Without one, the
     * request is the owner's. */
    struct bytes token;
    struct bytes body;
    uint64_t timeout_us;
};

/* ---- cluster operations ---------------------------------------------------------------------- */

struct target_crash {
    bool host;         /* also kill the guardian and discard unsynced data; no exit proof is sent */
    bool auto_restart; /* let the guardian restart the node, as in production */
};

struct target_events_filter {
    const char *name;  /* NULL: all */
    uint32_t node;     /* 0: all nodes */
    uint64_t since_us; /* on the stage's clock */
};

struct target_rpcs {
    uint64_t count, bytes;
};

/* Selects program runs by their 0-based index in [first, end) and by name. */
struct run_filter {
    uint64_t first, end;
    const struct bytes *name; /* NULL for all programs */
};

struct target_vtable {
    /* Kills all processes and frees the target. Pending calls fail with ERR_SHUTDOWN. */
    void (*close)(struct target *t);
    /* Makes close() preserve the data directories after a failure, and records their location in
     * the timeline. May be NULL. */
    void (*preserve)(struct target *t);

    /* Process control. start replies after recovery, or with the startup error. stop replies after
     * a graceful shutdown of the node and guardian. crash replies once the process has exited and,
     * except for a host crash, exit proofs are being sent.
     * Errors: EXISTS (start: already running), NOT_FOUND (stop, crash: not running). */
    void (*start)(struct target *t, uint32_t node, node_reply_fn reply, void *ctx);
    void (*stop)(struct target *t, uint32_t node, node_reply_fn reply, void *ctx);
    void (*crash)(struct target *t, uint32_t node, const struct target_crash *how,
                  node_reply_fn reply, void *ctx);
    void (*pause)(struct target *t, uint32_t node, bool paused);
    /* Erases a node's disk. Errors: BUSY (node or guardian is running). */
    enum err (*wipe)(struct target *t, uint32_t node, struct errmsg *errmsg);
    /* Returns true if the process exists, even while paused. */
    bool (*alive)(const struct target *t, uint32_t node);
    bool (*paused)(const struct target *t, uint32_t node);

    /* Reloads a node's scripts. If scripts is not NULL, it replaces the node's scripts for this
     * reload and for later starts, and must remain valid until it is replaced or the target is
     * closed. The reply is the same as for the "reload" method (daemon/reload.h). Errors:
     * UNREACHABLE (the node is not running; the scripts take effect at the next start), BUSY. */
    void (*reload)(struct target *t, uint32_t node, const struct target_options *scripts,
                   bool force, node_reply_fn reply, void *ctx);

    /* Cuts or restores a link. As with TCP retransmission, data is held until the link is restored
     * or the connection breaks. */
    void (*cut)(struct target *t, struct target_link link, bool cut);
    /* Add a rule, overriding earlier rules for the same types. A probability of 0 removes the
     * earlier rules without adding a new one. */
    void (*delay)(struct target *t, struct target_link link, const struct target_delay *rule);
    void (*drop)(struct target *t, struct target_link link, const struct target_drop *rule);
    /* Removes all cuts and rules. */
    void (*heal)(struct target *t);

    /* Calls a client RPC method (node/api/methods.c). Errors: UNREACHABLE (the node is not running or
     * exits during the call). */
    void (*call)(struct target *t, uint32_t node, const char *method, struct bytes params,
                 node_reply_fn reply, void *ctx);
    /* clang-format off */
    /* Calls a test-only method. Nodes in results are identified by number.
     *
     * state [] -> {role, term, leader?, ready, commit_index, last_applied, last_index}
     *   ready means that the node is leader and has committed its no-op.
     * eval [source, arguments...] -> array of results
     *   Runs as a task in a dedicated app with a global mk.
     * log [index] -> {term, kind?, bytes?}, or nil if missing or compacted
     *   kind and bytes (test entries only) require a cached entry.
     * vote [] -> {term, voted_for?}, possibly not yet durable
     * campaign [] -> nil; expires the election timer
     * submit [bytes] -> [index, term]; appends a test entry (node_submit())
     * applied [index] -> test entry bytes, true for other entries, or nil if not applied
     * metrics [] -> script metrics as text, at most 250 ms old
     *
     * In simulation, all methods except eval reply synchronously, and read-only methods work on
     * paused nodes. A paused real node times out after one second.
     * Errors: UNREACHABLE, TIMEOUT, NOT_LEADER (submit), REJECTED (Lua error in eval). */
    /* clang-format on */
    void (*control)(struct target *t, uint32_t node, const char *method, struct bytes params,
                    node_reply_fn reply, void *ctx);

    /* Replies with the matching hook events in time order, as an array of {time_ms, node, name,
     * ...}. time_ms uses the stage's clock. */
    void (*events)(struct target *t, const struct target_events_filter *filter, node_reply_fn reply,
                   void *ctx);
    /* Counts frames of these types sent by a node (0 for all), including lost frames. */
    struct target_rpcs (*rpcs)(const struct target *t, uint32_t node, unsigned types);

    /* Checks the safety invariants and replies with OK or ERR_REJECTED. The driver checks
     * linearizability separately. rule is NULL or a target_rules entry, but both backends always
     * check every rule. The simulation replies immediately. The real backend stops the nodes,
     * compares their logs, and then restarts the nodes unless `last` is set. */
    void (*check)(struct target *t, const char *rule, bool last, node_reply_fn reply, void *ctx);

    /* Returns any asynchronous failure, such as an invariant violation or unexpected exit, or
     * NULL. */
    const char *(*failure)(struct target *t);
    /* Appends the last lines_max timeline lines. */
    void (*timeline)(struct target *t, uint32_t lines_max, struct buffer *out);
    /* Appends a newline and a sentence for each possible cause of a failure: a function that waits
     * for a task or timer, or a script that depends on the wall clocks. May be NULL. */
    void (*list_hints)(struct target *t, bool omits_clocks, struct buffer *out);
    /* Sets the callback for new timeline lines. NULL disables it. */
    void (*set_live)(struct target *t, void (*live)(void *ctx, const char *line), void *ctx);
    /* Returns true if close() would complete no pending request. The driver can then postpone
     * close() without the test noticing. May be NULL. */
    bool (*is_idle)(struct target *t);
    /* Returns the trace hash, or 0 in real mode. */
    uint64_t (*trace_hash)(const struct target *t);

    /* Returns the mock HTTP servers. They use the stage's clock and 0-based host indexes. */
    struct http_servers *(*http_servers)(struct target *t);
    /* Sends an HTTP request to a node and replies with the encoded response. Simulated nodes serve
     * only script routes. Errors: UNREACHABLE, TIMEOUT. */
    void (*http)(struct target *t, uint32_t node, const struct target_http *request,
                 node_reply_fn reply, void *ctx);

    /* Performs an operation of port/files.h on a node's files, even if the node is down. */
    enum err (*file)(struct target *t, uint32_t node, const struct files_request *request,
                     struct buffer *result, struct errmsg *errmsg);

    /* All remaining operations exist only in simulation, and are NULL in real mode. Errors:
     * INVALID, NOT_FOUND. */

    /* Offsets a node's clock, and changes its rate by ppm parts per million. */
    enum err (*skew)(struct target *t, uint32_t node, int64_t offset_ms, int32_t ppm,
                     struct errmsg *errmsg);
    int64_t (*wall_ms)(const struct target *t, uint32_t node);
    /* Steps a node's wall clock without affecting its monotonic clock. */
    void (*step_wall)(struct target *t, uint32_t node, int64_t by_ms);
    enum err (*disk)(struct target *t, uint32_t node, const struct target_disk *fault,
                     struct errmsg *errmsg);
    void (*program)(struct target *t, const struct target_program *program);
    /* Supplies a handler's result. Returns false if the run is not waiting for one. */
    bool (*program_result)(struct target *t, uint64_t run, const struct target_program *result);
    /* Makes the timeline omit Raft steps, as it does for a cluster that starts with scripts. */
    void (*show_scripts)(struct target *t);
    /* See sim_exec_fail_runs(). */
    void (*fail_runs)(struct target *t, uint32_t node, const char *name);
    /* Allows or forbids an account for programs on a node, or on all nodes if node is 0. */
    void (*allow_user)(struct target *t, uint32_t node, const char *user, bool is_allowed);
    /* Appends the selected program runs in start order, as an array of t.Run
     * (meta/test.lua). Times use the stage's clock. */
    void (*programs)(struct target *t, const struct run_filter *filter, struct buffer *out);
    /* Returns the record of script actions. It uses the stage's clock and 0-based host indexes. */
    struct script_actions *(*actions)(struct target *t);
    /* See sim_sockets_serve() and sim_sockets_deliver(). */
    void (*serve_sockets)(struct target *t, uint32_t node, const struct mock_handler *handler);
    enum err (*socket_input)(struct target *t, uint32_t node, uint64_t connection,
                             enum sim_socket_input input, struct bytes data);
};

struct target {
    const struct target_vtable *vtable;
};

/* NULL-terminated list of rule names for c:check(). */
extern const char *const target_rules[];

/* ---- the stage ------------------------------------------------------------------------------- */

struct stage_vtable {
    /* All targets must already be closed. */
    void (*free)(struct stage *s);
    /* Returns the time since the stage was created. This is the test's clock. */
    uint64_t (*now_us)(const struct stage *s);
    /* Advances time up to until_us. Returns early after a reply or target failure, and may also
     * return spuriously. */
    void (*run)(struct stage *s, uint64_t until_us);
    /* Makes the current run() return before time advances further. */
    void (*interrupt)(struct stage *s);
    /* Creates a cluster with all nodes stopped. options must remain valid until the target is
     * closed. Errors: INVALID, IO. */
    enum err (*open)(struct stage *s, const struct target_options *options, struct target **out,
                     struct errmsg *errmsg);
};

struct stage {
    const struct stage_vtable *vtable;
    const char *mode;      /* "sim" or "real" */
    int64_t start_wall_ms; /* wall-clock time at now_us() == 0 */
};

struct stage *stage_new_simulated(uint64_t seed);

struct stage_real_options {
    const char *program;    /* node executable; NULL for /proc/self/exe */
    const char *tmp_dir;    /* parent of cluster directories; NULL for /tmp */
    uint32_t timeout_scale; /* timeout multiplier; at least 1 */
};
/* Errors: IO. */
enum err stage_new_real(const struct stage_real_options *options, struct stage **out,
                        struct errmsg *errmsg);

/* Appends the hint that the code at "FILE:LINE" can make a failure irreproducible. */
void target_add_order_hint(const char *location, struct buffer *out);

#endif
