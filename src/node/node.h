/* A node connects the Raft core to storage, networking, state machines and scripts.
 *
 * All functions run on the event loop thread, and all I/O goes through struct node_ports. Raft
 * events pass through node_turn(), which executes their effects in a fixed order. Batchable work,
 * such as proposing and applying entries, is deferred to node_round_end(), which the node requests
 * through ports.want_round_end.
 *
 * The driver delivers pending events (node_receive(), node_call(), ...), calls node_round_end(),
 * and sleeps until the next event or node_deadline(). */
#ifndef MK_NODE_NODE_H
#define MK_NODE_NODE_H

#include <stdbool.h>
#include <stdint.h>

#include "auth/budget.h"
#include "auth/permissions.h"
#include "auth/share.h"
#include "base/bytes.h"
#include "base/err.h"
#include "base/log.h"
#include "port/clock.h"
#include "port/entropy.h"
#include "port/executor.h"
#include "port/fs.h"
#include "port/guardian_page.h"
#include "port/transport.h"
#include "raft/raft.h"
#include "state/state.h"
#include "wire/entry.h"
#include "wire/membership.h"

struct coverage;
struct machines;
struct node;
struct problems;
struct script_host;
struct script_request;

struct node_ports {
    const struct clock_port *clock;
    const struct entropy_port *entropy;
    const struct fs_port *fs;
    const struct executor_port *disk;
    const struct transport_port *transport;
    const struct log *log;
    /* Memory that outlives the process (promise, incarnation). */
    struct guardian_page *page;
    void *ctx; /* Passed to the callbacks below. */
    /* Requests a node_round_end() call after the pending events. May be called repeatedly. */
    void (*want_round_end)(void *ctx);
    /* Sends queued messages and replies before slow work in node_round_end(). Optional. */
    void (*flush)(void *ctx);
    /* Reports a fatal error; the process must exit. Called at most once, and never during a turn. */
    void (*stopped)(void *ctx, enum err err, const char *message);
    /* Reports that the cluster has removed this node. The driver must call node_shutdown(), so that
     * scripts can demote the host, and must not restart the node. Called like `stopped`. */
    void (*removed)(void *ctx);
    /* Appends the driver's fields to the result of the method `diagnostics`. Optional. */
    void (*write_diagnostics)(void *ctx, struct buffer *out);
};

/* Optional callbacks for tests and the simulator's invariant checks. */
struct node_observer {
    void *ctx;
    /* Called after each core step, before its effects are executed. */
    void (*stepped)(void *ctx, const struct raft_event *event, const struct raft_effects *effects);
    /* Called before an entry is applied. If the callback returns false, the node stops applying
     * entries, which simulates a crash. */
    bool (*applying)(void *ctx, struct raft_pos pos, const struct entry *entry);
    /* Called after an entry is applied. duplicate is true if session deduplication suppressed the
     * command. */
    void (*applied)(void *ctx, struct raft_pos pos, const struct entry *entry, enum err outcome,
                    bool duplicate);
    /* Called for every hook event except commits, even if no script is loaded. fields is a
     * MessagePack map. */
    void (*event)(void *ctx, const char *name, raft_term term, struct bytes fields);
    /* Called after a snapshot ending at last has replaced the state. */
    void (*restored)(void *ctx, struct raft_pos last);
};

struct node_snapshot_options {
    /* Snapshot triggers, measured since the previous snapshot. 0 disables a trigger. */
    uint64_t entries;
    uint64_t bytes;
    uint64_t apply_ms; /* Time spent applying entries. */
    /* Log retention after a snapshot. */
    uint64_t keep_entries; /* Retained for lagging followers. */
    uint64_t keep_bytes;   /* Limit on the total size of those entries. */
    uint64_t hold_bytes;   /* Size of the older entries that are retained in addition. */

    uint32_t chunk_bytes; /* Transfer chunk size. Default: 256 KiB. */
};

struct node_options {
    const char *name; /* "n1" */
    raft_id id;       /* Tests only: ID for a new data directory. Default: random. */
    const char *cluster;
    const char *client_address; /* Advertised to peers; may be NULL. */
    const char *http_address;
    const uint8_t *key;       /* see struct node_peer */
    const char *peer_address; /* Advertised peer address; may be NULL. */
    /* Initial members for a new data directory (bootstrap.h). IDs are normally 0; tests set them to
     * bootstrap immediately. */
    struct membership members;
    int64_t bootstrap_until_ms; /* Unix time after which no cluster is created; 0: no limit. */
    struct raft_options raft; /* the node fills in self and seed, and commit_delay_us if it is 0 */
    uint64_t stall_tolerance_ms; /* see script/outage.h */
    uint64_t segment_bytes;      /* 0: the store's default */
    uint32_t pending_max;        /* Maximum pending proposals and reads. Default: 65,536. */
    uint32_t proposal_bytes_max; /* 0: 1600 KiB */
    uint64_t history_bytes_max;  /* retained kv changes; 0: 16 MiB */
    uint64_t range_bytes_max;    /* memory for range reads; 0: 128 MiB */
    uint64_t cache_bytes_max;    /* memory of the log cache; 0: 16 MiB */
    uint64_t memory_bytes;       /* memory available to the process, for warnings; 0: unknown */
    uint64_t session_ttl_ms;     /* Tests only; must match on all nodes. Default: one hour. */
    /* If zeroed, snapshots are taken only on request and no log entries are retained. */
    struct node_snapshot_options snapshot;
    /* Simulation only: cluster version of an empty state, identical on all nodes, or 0. */
    uint32_t initial_cluster_version;
    struct coverage *coverage; /* Simulation only: see lua/coverage.h. May be NULL. */
    /* Tests only: highest supported cluster version; 0 for the default. */
    uint32_t max_cluster_version;
    bool is_offline; /* The node will not be started, so it may open a salvaged log. */
    /* Adds the problems of the process that hosts the node. Optional. */
    void (*check_host)(void *ctx, struct problems *out);
    void *check_host_ctx;
    const char *kv_source; /* Source of the built-in kv state machine, or NULL. */
    size_t kv_source_size;
    /* Validates a new member's address. Optional. Errors: INVALID. */
    enum err (*check_address)(const char *peer_address, struct errmsg *errmsg);
    struct node_observer observer;
};

/* Opens the data directory and runs recovery. Blocks. The node is idle until node_start(). Errors:
 * ERR_INVALID; see also store_open(). */
enum err node_open(const struct node_options *options, const struct node_ports *ports,
                   struct node **out, struct errmsg *errmsg);
/* Starts participating in the cluster. */
void node_start(struct node *n);
/* Frees the node and fails pending calls with ERR_SHUTDOWN. Safe to call at any time. */
void node_free(struct node *n);

/* Attaches a borrowed script host. Call it at most once, and not during shutdown. */
void node_set_script_host(struct node *n, struct script_host *host);
/* Handles a script request and takes ownership of it. The driver must pass requests from the script
 * thread to the event loop in order. */
void node_script_request(struct node *n, struct script_request *request_take);

/* ---- events ---- */

/* Returns the time of the next node_tick() in µs, or UINT64_MAX if none. */
uint64_t node_deadline(const struct node *n);
void node_tick(struct node *n);
void node_round_end(struct node *n);

/* Handles a frame from peer, taking its own reference. Returns false on a protocol violation, in
 * which case the caller must close the connection. */
bool node_receive(struct node *n, raft_id peer, const uint8_t incarnation[32], struct slice frame);
void node_link_up(struct node *n, raft_id peer);
void node_link_down(struct node *n, raft_id peer);
/* Node identity exchanged in a handshake. */
struct node_peer {
    raft_id id;
    const char *name;
    uint64_t cluster_id; /* 0 before the node joins a cluster. */
    /* Hash of the initial members, or 0 if the node is waiting to be added. Used only before
     * bootstrap. */
    uint64_t bootstrap_hash;
    const uint8_t *incarnation; /* 32-byte hash; not set by node_identity(). */
    struct raft_pos last;       /* Last log entry, or {0} if unknown. */
    const uint8_t *key;         /* 32-byte TLS key hash; NULL or zeros without TLS. */
};
/* Returns this node's identity. The pointers are borrowed. */
struct node_peer node_identity(const struct node *n);
/* Checks that a TLS key hash belongs to the given member, or to any member if the ID is 0. Errors:
 * NOT_FOUND (the key belongs to a member whose removal is committed), DENIED. */
enum err node_check_key(const struct node *n, raft_id member, const uint8_t key[32]);
/* Checks whether a peer may connect. Errors:
 *   NO_CLUSTER     this node has not joined a cluster
 *   EXISTS         the peer is new and has not been added
 *   WRONG_CLUSTER  the peer belongs to another cluster
 *   NOT_FOUND      the peer was removed
 *   WRONG_NODE     the peer's key does not match
 *   CORRUPT        the peer lost entries that it had acknowledged */
enum err node_check_peer(struct node *n, const struct node_peer *peer, struct errmsg *errmsg);
/* Handles contact with a peer that has no cluster. If the peer is a member, writes the bootstrap
 * data for its node_join() to out and returns true. */
bool node_on_new_peer(struct node *n, const struct node_peer *peer, struct buffer *out);
/* Joins a cluster using data from node_on_new_peer(). Blocks until the data is durable. Errors:
 * INVALID, WRONG_CLUSTER, IO, NO_SPACE. */
enum err node_join(struct node *n, struct bytes bootstrap, struct errmsg *errmsg);
struct store_identity;
/* Copies encoded join data into an identity, which the caller must close. Errors: same as
 * join_data_decode(). */
enum err node_decode_join_data(struct bytes encoded, struct store_identity *out);
/* Explains why this node has not joined a cluster, or returns NULL if it has. Valid until the next
 * call. */
const char *node_wait_reason(struct node *n);
/* Handles a rejected handshake. NOT_FOUND means that this node was permanently removed.
 * CORRUPT (a rolled-back log) and CONFLICT (a duplicate process) quarantine the node. */
void node_on_rejected(struct node *n, enum err verdict);
/* Handles an exit proof sent by a peer's guardian. */
void node_on_exit_proof(struct node *n, raft_id peer, const uint8_t secret[16]);

/* ---- calls: one method table for RPC clients, scripts, HTTP and other nodes ---- */

struct node_reply {
    enum err err;
    const char *message; /* NULL means err_message(err). */
    const char *leader;  /* with NOT_LEADER: address hint, or NULL */
    struct bytes result; /* MessagePack. On error, a state machine's error table, or empty. */
};
/* Called exactly once per node_call(), always asynchronously. The arguments are borrowed. */
typedef void (*node_reply_fn)(void *ctx, const struct node_reply *reply);

/* Caller context for node_call_from(). */
struct node_caller {
    node_reply_fn reply;
    void *ctx;
    /* Returns true if the caller can accept a large reply. Until then, the caller's queries are
     * deferred, even past their timeout. Optional. */
    bool (*can_receive)(void *ctx);
    /* Returns true if the caller has disconnected, in which case its queries are skipped.
     * Optional. */
    bool (*is_disconnected)(void *ctx);
    /* Returns true if the client has sent EOF. The client may still be reading replies, so only
     * reads that wait for a future write are canceled. Optional. */
    bool (*is_closing)(void *ctx);
    /* Called during node_call_from() if the call was admitted as a read that may wait for a future
     * write. The caller must then keep accepting requests, one of which may be that write.
     * Optional. */
    void (*on_wait)(void *ctx);
    /* Authenticated user, borrowed for the call. NULL for scripts and peers, which are
     * unrestricted. */
    const struct user *user;
    /* The app whose shares, send window and lanes apply if user is NULL, or SHARE_EXEMPT. */
    share_id app;
    /* Account that is charged for the pending request. A read waits until its result fits into the
     * account, to which the caller must charge any copy that it keeps. NULL: no limit. */
    struct budget_account *account;
    /* A result may fill the account up to its hard limit, because the memory that the account holds
     * is not released before this call has completed. */
    bool ignores_soft_limit;
    /* A script cannot move to another node, so its reads keep waiting while this node is stale. */
    bool is_script;
    /* ID with which a script can cancel its read, or 0. */
    uint64_t request_id;
};
/* Invokes a method from methods.h. method and params (a MessagePack array) are borrowed. Unknown
 * methods fail with ERR_NOT_FOUND. */
void node_call(struct node *n, struct bytes method, struct bytes params, node_reply_fn reply,
               void *ctx);
/* Like node_call(), but applies the permissions, limits and backpressure of the caller. */
void node_call_from(struct node *n, struct bytes method, struct bytes params,
                    const struct node_caller *caller);
/* Notifies the node that a caller's can_receive() may now return true. */
void node_drained(struct node *n);
/* Schedules a check that cancels reads whose caller has disconnected or whose user has been
 * removed. Call this function when is_disconnected() or is_closing() may have become true. */
void node_review_reads(struct node *n);

/* ---- Users and the audit trail --------------------------------------------------------------- */

/* Looks up a user by token hash. out is valid until the next call. Errors: DENIED (unknown token),
 * BUSY (still catching up); see also machines_query(). */
enum err node_find_user(struct node *n, const uint8_t token_hash[32], struct user *out,
                        struct errmsg *errmsg);
/* Like node_find_user(), but looks up the user by the token's public login key (net/rpc/login.h).
 * The caller must verify that the client holds the private key. */
enum err node_find_login_key(struct node *n, struct bytes key, struct user *out,
                             struct errmsg *errmsg);
/* Like node_find_user(), but the result is not tied to a token. */
enum err node_find_user_by_name(struct node *n, struct bytes name, struct user *out,
                                struct errmsg *errmsg);
/* Returns a counter that changes whenever users may have changed. Use it to invalidate cached
 * node_find_user() results. */
uint64_t node_users_generation(const struct node *n);
/* Logs and counts a connection that was closed to enforce the budget, and raises a problem. client
 * is the connection's address. */
void node_record_eviction(struct node *n, share_id user, const char *client);
/* Raises a problem because the user with this name has just presented a certificate that is due
 * for renewal. expires_ms is a Unix time. */
void node_record_expiring_certificate(struct node *n, struct bytes name, int64_t expires_ms);
/* Adds a method that the daemon implements to the audit trail (api/audit.h). */
void node_record_admin_request(struct node *n, const char *method, const struct user *user);
/* Adds a request for which the user lacks a permission to the audit trail. */
void node_record_denial(struct node *n, const char *method, const struct user *user,
                        const char *reason);
/* Adds a refused token, certificate or invitation to the audit trail. The reason must not quote it. */
void node_record_refused_credential(struct node *n, const char *client, const char *reason);
/* Returns true if the key hash belongs to a member. */
bool node_has_member_key(const struct node *n, const uint8_t key[32]);

/* ---- Shutdown and test support --------------------------------------------------------------- */

/* Shuts down gracefully: transfers leadership, runs shutdown hooks and completes pending requests.
 * Calls done(ctx) within timeout_us, plus any grace periods that scripts have requested. */
void node_shutdown(struct node *n, uint64_t timeout_us, void (*done)(void *ctx), void *ctx);
/* Forces an election timeout. For tests. */
void node_campaign(struct node *n);
/* A test entry is a command for this nonexistent state machine, and has no effect. */
#define NODE_TEST_MACHINE "opaque"
/* Appends a test entry to the leader's log and stores its position in *at. Errors: NOT_LEADER,
 * BUSY, NO_SPACE, TOO_LARGE. */
enum err node_submit(struct node *n, struct bytes command, struct raft_pos *at);
/* Encodes a test entry. */
void node_test_entry_encode(struct bytes command, struct buffer *out);
/* Returns the command in a test entry. data is NULL for other entries. */
struct bytes node_test_entry_command(const struct entry *e);
/* Like entry_kind_name(), but returns "opaque" for test entries. */
const char *node_entry_kind_name(const struct entry *e);

/* ---- Accessors ------------------------------------------------------------------------------- */

/* Counters since process start. */
struct node_counters {
    uint64_t leader_changes;       /* Number of terms in which this node has seen a leader. */
    uint64_t proposals[ERR_COUNT]; /* Local proposals, by result. */
    /* Script messages, calls and replies between nodes. */
    uint64_t messages_sent, messages_received;
    uint64_t messages_dropped; /* Dropped because a queue was full. */
    uint64_t clients_evicted;  /* See node_record_eviction(). */
};
/* Borrowed. */
const struct node_counters *node_counters(const struct node *n);
/* Returns the number of pending proposals and reads, other than the watches of apps. */
uint64_t node_pending(const struct node *n);

raft_id node_id(const struct node *n);
/* Returns true if this node holds the leader lease. */
bool node_has_lease(const struct node *n);
const char *node_name(const struct node *n);
const struct raft *node_raft(const struct node *n);
const struct state *node_state(const struct node *n);
/* For queries by the simulator's invariant checks. */
struct machines *node_machines(struct node *n);
raft_index node_last_applied(const struct node *n);
struct raft_pos node_last_pos(const struct node *n); /* Last log entry. */
const struct membership *node_members(const struct node *n);
/* Returns true once the node has applied all entries that were committed when it started. */
bool node_has_caught_up(const struct node *n);
/* Returns this node's view of the cluster time. */
uint64_t node_cluster_time_us(const struct node *n);
/* Gets the term and borrowed body of a cached entry. Returns false on a cache miss. */
bool node_log_entry(const struct node *n, raft_index index, raft_term *term, struct bytes *body);
/* Returns true if states may legitimately differ at index. This happens between a skipped entry,
 * which some nodes may have applied, and its skip marker (skip.h). */
bool node_may_diverge_at(const struct node *n, raft_index index);
/* Queue sizes, checked by the simulator. */
struct node_load {
    uint64_t pending, pending_bytes;     /* Commands awaiting a reply, except renewals. */
    uint64_t renewals;                   /* Renewals awaiting a reply. */
    uint64_t forwarded, forwarded_bytes; /* Forwarded commands awaiting the next batch. */
    uint64_t reads, reads_bytes;
    uint64_t held_appends; /* Largest number of appends waiting for disk reads for any one peer. */
    uint64_t cache_bytes;  /* Size of the entry bodies in the log cache. */
};
struct node_load node_load(const struct node *n);
/* Asserts the invariants of the pending proposals and reads. Call it between events. It takes time in
 * proportion to their number, so only the simulator does. */
void node_check_requests(const struct node *n);
/* Explains why this node cannot apply the log, or returns NULL if it is not stuck. */
const char *node_stuck_reason(const struct node *n);
/* Returns a message that explains why this node is quarantined (quarantine.h) and how to recover,
 * or NULL if the node is not quarantined. The message is valid until the next event. The driver
 * must not run scripts on a quarantined node. */
const char *node_quarantine(const struct node *n);
/* Explains why this node has stopped following the log, or returns NULL if it has not. The driver
 * must end its clients' watches, because they would miss changes. The string is static. */
const char *node_stale_reason(const struct node *n);
/* Adds this node's current problems (wire/problem.h) to out, which the caller must close. */
void node_check_health(struct node *n, struct problems *out);
/* Describes which nodes have diverged, or returns NULL if all states match. */
const char *node_divergence(const struct node *n);
/* Returns the leader's HTTP address, or NULL if unknown. */
const char *node_leader_http_address(struct node *n);
/* Writes the node status as a MessagePack map. */
void node_status(struct node *n, struct buffer *out);

#endif
