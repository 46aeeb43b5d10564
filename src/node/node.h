/* A node: the Raft core joined to disk, network, state machines and scripts.
 *
 * Everything happens on the thread that calls these functions (the loop; in simulation, the only
 * one). The node has no thread, clock or socket of its own: they come through struct node_ports. An
 * event enters by one of the functions below; if it concerns Raft, it passes through node_turn() in
 * node.c, where the order of effects is visible. Work that can be batched (proposals, applying
 * committed entries) waits for node_round_end(), which the driver calls once the events at hand
 * have been handled; the node asks for it with ports.want_round_end.
 *
 *     driver: loop { node_receive() / node_call() / ...; node_round_end(); wake at node_deadline()
 * }
 */
#ifndef MK_NODE_NODE_H
#define MK_NODE_NODE_H

#include <stdbool.h>
#include <stdint.h>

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
#include "rights/rights.h"
#include "state/state.h"
#include "wire/entry.h"
#include "wire/membership.h"

struct node;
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
    void *ctx; /* for the functions below */
    /* node_round_end() is wanted after the events at hand. May be called repeatedly. */
    void (*want_round_end)(void *ctx);
    /* Called in the middle of node_round_end(), before work that takes time: send the messages and
     * answers queued so far. May be NULL: they leave at the end of the round. */
    void (*flush)(void *ctx);
    /* A script asked for a planned stop: the driver answers with node_shutdown(). May be NULL. */
    void (*want_shutdown)(void *ctx);
    /* The node cannot go on (a failed disk, say): the process must end with this error. Called at
     * most once, not from inside a turn. */
    void (*stopped)(void *ctx, enum err err, const char *message);
};

/* What a watcher may see, in order; for the simulator's invariants and for tests. All may be NULL.
 */
struct node_observer {
    void *ctx;
    /* After every step of the core, its effects still unperformed. */
    void (*stepped)(void *ctx, const struct raft_event *event, const struct raft_effects *effects);
    /* An entry is about to be applied. A test may end the process here. False: the simulated
     * process dies after this event; nothing more is applied. */
    bool (*applying)(void *ctx, struct raft_pos pos, const struct entry *entry);
    /* An entry was applied. duplicate: its session had it already, so it changed nothing. */
    void (*applied)(void *ctx, struct raft_pos pos, const struct entry *entry, enum err outcome,
                    bool duplicate);
    /* An event for the scripts' hooks (also when there is no script), except commits. fields: a
     * MessagePack map. */
    void (*event)(void *ctx, const char *name, raft_term term, struct bytes fields);
    /* The state was replaced by that of the leader's snapshot, which ends with this entry. */
    void (*restored)(void *ctx, struct raft_pos last);
};

struct node_snapshot_options {
    /* A snapshot is taken when one of these is reached since the last one. 0: no such limit. */
    uint64_t entries;
    uint64_t bytes;
    uint64_t apply_ms; /* time it took to apply the entries */
    /* Then the log is compacted, except for the newest entries that the snapshot holds: */
    uint64_t keep_entries; /* always kept, so that a slow follower needs no snapshot */
    uint64_t hold_bytes;   /* kept in addition while a follower or commit hooks still read them */

    uint32_t chunk_bytes; /* size of the pieces sent to a follower; 0: 256 KiB */
};

struct node_options {
    const char *name; /* "n1" */
    raft_id id;       /* for a new data directory; 0: random. Set in tests only */
    const char *cluster;
    const char *client_address; /* told to the other nodes; NULL: none */
    const char *http_address;
    const uint8_t *key;       /* see struct node_peer */
    const char *peer_address; /* of this node, until the membership has it; NULL: none */
    /* For a new data directory: the members to found a cluster with (founding.h). Their ids are 0.
     * Tests give ids: then the cluster exists from the start. */
    struct membership members;
    struct raft_options raft; /* the node fills in self and seed, and commit_delay_us if it is 0 */
    uint64_t segment_bytes;   /* 0: the store's default */
    uint32_t pending_max;     /* unanswered proposals and reads of this node; 0: 65,536 */
    uint32_t proposal_bytes_max; /* 0: 1 MiB */
    uint64_t cache_bytes_max;    /* log bodies kept in memory for followers; 0: 16 MiB */
    uint64_t memory_bytes;       /* memory available to the process, for warnings; 0: unknown */
    uint64_t session_ttl_ms;     /* for tests: it decides outcomes, so all nodes need the same.
                                    0: one hour */
    struct node_snapshot_options snapshot; /* zeroed: only on demand, and the log is not kept */
    uint32_t rules; /* for tests: the newest version of the rules it knows; 0: MACHINES_RULES */
    const char *kv_source; /* source of the shipped kv machine; NULL: not installed */
    size_t kv_source_size;
    /* Checks the address of a member before it is added. NULL: every address is good. Errors:
     * INVALID. */
    enum err (*check_address)(const char *peer_address, struct why *why);
    struct node_observer observer;
};

/* Opens the data directory (blocking) and recovers. *out is not yet participating.
 * Errors: those of store_open(), ERR_INVALID; why says what, where and what to do. */
enum err node_open(const struct node_options *options, const struct node_ports *ports,
                   struct node **out, struct why *why);
/* Begin to take part. */
void node_start(struct node *n);
/* Free everything; pending calls are answered with ERR_SHUTDOWN. Safe at any time. */
void node_free(struct node *n);

/* The scripts of this node; borrowed. At most one call, and not while the node is stopping. */
void node_set_script_host(struct node *n, struct script_host *host);
/* A request of a script; takes it over. The script host makes requests on its own thread
 * (script_options.request). The driver brings them to the loop's thread, in order. */
void node_script_request(struct node *n, struct script_request *request_take);

/* ---- events ---- */

/* When node_tick() is due, µs; UINT64_MAX: never. */
uint64_t node_deadline(const struct node *n);
void node_tick(struct node *n);
void node_round_end(struct node *n);

/* A frame from peer, whose process has this incarnation hash. Takes its own reference. False: the
 * frame breaks the protocol; close the connection. */
bool node_receive(struct node *n, raft_id peer, const uint8_t incarnation[32], struct slice frame);
void node_link_up(struct node *n, raft_id peer);
void node_link_down(struct node *n, raft_id peer);
/* What a node says of itself in a handshake. */
struct node_peer {
    raft_id id;
    const char *name;
    uint64_t cluster_id; /* 0: it is in no cluster yet */
    /* Only without a cluster: hash of the members it founds one with; 0: it waits to be added. */
    uint64_t founders;
    const uint8_t *incarnation; /* 32 bytes: hash of its process; node_about() leaves it out */
    struct raft_pos last;       /* of its log; {0}: not known */
    const uint8_t *key;         /* 32 bytes: hash of its TLS key; NULL or all zero: no TLS */
};
/* This node. Borrowed. */
struct node_peer node_about(const struct node *n);
/* Authenticates the hash of a TLS key as that of the given member (0: any member).
 * Errors: NOT_FOUND (the removal of the key's owner is committed), DENIED. */
enum err node_check_key(const struct node *n, raft_id member, const uint8_t key[32]);
/* May this peer connect? Errors, with why:
 *   NO_CLUSTER     this node is in no cluster yet
 *   EXISTS         the peer is in no cluster, and was not added to this one
 *   WRONG_CLUSTER  it is in another cluster
 *   NOT_FOUND      it was removed from this one
 *   WRONG_NODE     its key is not that of the member
 *   CORRUPT        it lacks entries that it has acknowledged to this leader */
enum err node_check_peer(struct node *n, const struct node_peer *peer, struct why *why);
/* A node without a cluster answered at the address of a member. True: it is that member; send it
 * out, for its node_join(). */
bool node_met(struct node *n, const struct node_peer *peer, struct buffer *out);
/* Makes this node, which has no cluster, part of one. founding comes from a member's node_met().
 * Blocking: it is written to disk first. Errors, with why: INVALID, WRONG_CLUSTER, IO, NO_SPACE. */
enum err node_join(struct node *n, struct bytes founding, struct why *why);
struct store_identity;
/* Copies encoded join data into an identity, which the caller closes. Errors: as
 * join_data_decode(). */
enum err node_decode_join_data(struct bytes encoded, struct store_identity *out);
/* Why this node is in no cluster, and what to do: for people. NULL: it is in one. Valid until the
 * next call. */
const char *node_waits(struct node *n);
/* A peer refused this node. After NOT_FOUND (this node was removed) the node ends by ports.stopped:
 * a removed id never comes back. */
void node_refused(struct node *n, enum err verdict);
/* A guardian says that its node's process is dead and reveals the incarnation. */
void node_certificate(struct node *n, raft_id dead, const uint8_t revealed[16]);

/* ---- calls: one method table for RPC clients, scripts, HTTP and other nodes ---- */

struct node_reply {
    enum err err;
    const char *message; /* for people; NULL: err_message(err) */
    const char *leader;  /* with NOT_LEADER: address hint, or NULL */
    struct bytes result; /* MessagePack; empty with an error */
};
/* Called exactly once for each node_call, never from inside it. Borrowed arguments. */
typedef void (*node_reply_fn)(void *ctx, const struct node_reply *reply);

/* Who asks, for node_call_from(). */
struct node_caller {
    node_reply_fn reply;
    void *ctx;
    /* Is there room for a large answer? Asked before a query is run: without room the query waits,
     * even beyond its timeout. NULL: always. */
    bool (*takes)(void *ctx);
    /* Has the caller left? Asked before a query is run: then it is not run. NULL: never. */
    bool (*is_gone)(void *ctx);
    /* Returns true if the client has sent EOF. It may still be reading, so only reads that wait for
     * a future write are canceled. NULL: never. */
    bool (*is_closing)(void *ctx);
    /* Whose rights count; borrowed for the call of node_call_from(). NULL: a script of this node or
     * another node, which may do everything. */
    const struct user *user;
};
void node_call_from(struct node *n, struct bytes method, struct bytes params,
                    const struct node_caller *caller);
/* A caller's takes() may have become true. */
void node_drained(struct node *n);
/* Schedules cancellation of the reads of disconnected callers and removed users. Call it when
 * is_gone() or is_closing() may have become true. */
void node_review_reads(struct node *n);
/* Find the user whose token has this hash (rights/token.h). out is valid until the next call.
 * Errors: DENIED (there is none); BUSY (this node has just started); those of machines_query(). */
enum err node_find_user(struct node *n, const uint8_t token_hash[32], struct user *out,
                        struct why *why);
/* Like node_find_user(), but by the token's public login key (net/login.h). The caller must verify
 * that the client holds the private key. */
enum err node_find_login_key(struct node *n, struct bytes key, struct user *out, struct why *why);
/* A number that changes whenever users may have changed. While it is the same, the result of an
 * earlier node_find_user() still holds. */
uint64_t node_users_changes(const struct node *n);
/* Is it the hash of a member's key? */
bool node_has_member_key(const struct node *n, const uint8_t key[32]);
/* method and params (a MessagePack array) are borrowed; unknown methods answer ERR_NOT_FOUND. The
 * methods are those of methods.h. */
void node_call(struct node *n, struct bytes method, struct bytes params, node_reply_fn reply,
               void *ctx);

/* ---- ending ---- */

/* Planned stop: hands leadership over, runs shutdown hooks, answers what is pending; then calls
 * done(ctx), at deadline_us at the latest. */
void node_shutdown(struct node *n, uint64_t deadline_us, void (*done)(void *ctx), void *ctx);
/* Tests: time out now. */
void node_campaign(struct node *n);
/* Tests: append a command to this leader's log at once. It is for a machine that does not exist, so
 * applying it changes nothing. *at: its place in the log. Errors: NOT_LEADER, BUSY, NO_SPACE,
 * TOO_LARGE. */
#define NODE_OPAQUE_MACHINE "opaque"
enum err node_submit(struct node *n, struct bytes command, struct raft_pos *at);
/* The body of such an entry. */
void node_opaque_body(struct bytes command, struct buffer *out);
/* The command in an opaque entry; data is NULL if it is another. */
struct bytes node_opaque_command(const struct entry *e);
/* As entry_kind_name(), and "opaque" for such an entry. */
const char *node_entry_kind_name(const struct entry *e);

/* ---- looking ---- */

/* Since the process began. */
struct node_counters {
    uint64_t leader_changes;       /* a leader came to be known */
    uint64_t proposals[ERR_COUNT]; /* of this node's clients and scripts: how they were answered */
    /* Between scripts of different nodes: messages, calls and their answers. */
    uint64_t messages_sent, messages_received;
    uint64_t messages_dropped; /* there was no room for them here */
};
/* Borrowed. */
const struct node_counters *node_counters(const struct node *n);
/* Calls that wait for an answer: proposals and reads. */
uint64_t node_pending(const struct node *n);

raft_id node_id(const struct node *n);
/* It leads and, with leases on, holds the lease: no other node can lead now. */
bool node_leads(const struct node *n);
const char *node_name(const struct node *n);
const struct raft *node_raft(const struct node *n);
const struct state *node_state(const struct node *n);
raft_index node_last_applied(const struct node *n);
struct raft_pos node_last(const struct node *n); /* of its log */
const struct membership *node_members(const struct node *n);
/* Has it applied all that was committed when it started? Until then it is not ready. */
bool node_has_caught_up(const struct node *n);
/* Elapsed time, the cluster's own clock, as this node knows it. */
uint64_t node_elapsed_us(const struct node *n);
/* The term and body of an entry that is still in memory; false if it is not. Borrowed. */
bool node_log_entry(const struct node *n, raft_index index, raft_term *term, struct bytes *body);
/* For checkers: may nodes that have applied up to index have different states? True between an
 * entry that was skipped and its skip (skip.h): some nodes may have applied that entry. */
bool node_is_disputed(const struct node *n, raft_index index);
/* What waits in memory, for the invariants of simulations. */
struct node_load {
    uint64_t pending, pending_bytes;     /* commands without an answer */
    uint64_t forwarded, forwarded_bytes; /* of other nodes, for the next batch */
    uint64_t reads, reads_bytes;
    uint64_t held_appends; /* waiting for old entries from disk; of the peer with most */
    uint64_t cache_bytes;  /* bodies of entries */
};
struct node_load node_load(const struct node *n);
/* Nothing can be written here, and much cannot be read: disk_full.c. */
bool node_disk_is_full(const struct node *n);
/* Why this node cannot apply the log any further, and what to do: for people. NULL: it can. */
const char *node_stuck(const struct node *n);
/* Returns why this node is quarantined (quarantine.h) and the remedy, or NULL if it is not. The
 * driver must not run scripts on a quarantined node. Valid until the next event. */
const char *node_quarantine(const struct node *n);
/* Which nodes have a different state than the others: for people. NULL: all agree. */
const char *node_differs(const struct node *n);
/* Where people reach the leader by HTTP; NULL if that, or the leader, is not known. */
const char *node_leader_http_address(struct node *n);
/* The status of conventions.md as a MessagePack map. */
void node_status(struct node *n, struct buffer *out);

#endif
