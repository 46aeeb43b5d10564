/* Definition of struct node and shared helpers. Private to src/node.
 *
 * Each subsystem declares its state in its own header and is embedded in struct node. The other
 * files are:
 *
 *   open.c          startup, recovery and cleanup
 *   node.c          event handling, turns and rounds
 *   methods.c       RPC methods
 *   load.c          queue size reporting
 *   test_entries.c  no-op entries for log tests
 *   snapshot_*.c    snapshot creation, transfer and installation */
#ifndef MK_NODE_NODE_INTERNAL_H
#define MK_NODE_NODE_INTERNAL_H

#include <sys/queue.h>

#include "base/log_limit.h"
#include "node/address_book.h"
#include "node/apply.h"
#include "node/bootstrap.h"
#include "node/catch_up.h"
#include "node/change.h"
#include "node/cluster_version.h"
#include "node/commit_feed.h"
#include "node/delegated_lease.h"
#include "node/disk_full.h"
#include "node/guardian_page.h"
#include "node/hash_check.h"
#include "node/hook_events.h"
#include "node/kv_history.h"
#include "node/leader_contact.h"
#include "node/log_cache.h"
#include "node/machine_timers.h"
#include "node/members.h"
#include "node/node.h"
#include "node/peer_rpc.h"
#include "node/peers.h"
#include "node/presence.h"
#include "node/proposals.h"
#include "node/quarantine.h"
#include "node/quota.h"
#include "node/reads.h"
#include "node/reconcile.h"
#include "node/resync.h"
#include "node/rollback.h"
#include "node/roster.h"
#include "node/script_messages.h"
#include "node/sessions.h"
#include "node/shutdown.h"
#include "node/skip.h"
#include "node/snapshots.h"
#include "node/status.h"
#include "node/stuck.h"
#include "node/users.h"
#include "script/script.h"
#include "store/store.h"
#include "wire/raft_codec.h"

/* Reply deferred to the end of the round, so that node_call() never invokes its callback
 * directly. */
struct deferred_reply {
    STAILQ_ENTRY(deferred_reply) link;
    enum err err;
    char *message;
    struct slice result;
    node_reply_fn reply;
    void *ctx;
};

struct node {
    struct node_options options; /* strings are copies */
    char *name, *cluster;
    char *client_address, *http_address, *peer_address;
    uint64_t cluster_id; /* 0: none yet */
    raft_id id;
    struct node_ports ports;

    struct raft *raft;
    struct store *store;
    struct state *state;
    struct machines *machines;
    struct script_host *scripts;
    struct sessions sessions;
    struct log_cache log;
    struct bootstrap bootstrap;
    struct members members;
    struct address_book address_book;
    struct rollback rollback;
    struct quarantine quarantine;
    struct peers peers;
    struct proposals proposals;
    struct reads reads;
    struct peer_rpc peer_rpc;
    struct roster_state roster;
    struct script_messages messages;
    struct presence presence;
    struct apply apply;
    struct commit_feed commit_feed;
    struct hook_events hook_events;
    struct transfer transfer;
    struct delegated_leases delegated_leases;
    struct change change;
    struct reconcile reconcile;
    struct machine_timers machine_timers;
    struct disk_full disk_full;
    struct cluster_version cluster_version;
    struct quota quota;
    struct stuck stuck;
    struct hash_check hash_check;
    struct resync resync;
    struct snapshot_exports exports;
    struct skips skips;
    struct pending_skip pending_skip;
    struct node_shutdown_state shutdown;
    struct leader_contact leader_contact;
    struct catch_up catch_up;
    struct users users;
    struct kv_history history;
    struct snapshot_take snapshot_take;
    struct snapshot_install snapshot_install;

    raft_index commit_index;
    raft_index compacted_index; /* The log starts after this index. */
    uint64_t started_us;
    raft_term leader_term; /* Term and leader last reported to the subsystems. */
    raft_id leader;
    bool in_turn;
    enum err turn_result; /* effects.result of the last turn */
    bool started;
    bool failed;
    struct recovery *recovery; /* Set only during node_open(). */
    bool round_wanted;
    bool view_stale;
    struct log_limit warnings;   /* Rate limit for dropped-frame warnings. */
    struct raft_decoded decoded; /* scratch */
    struct buffer scratch;
    struct buffer bodies; /* scratch: encoded entries of one batch */
    STAILQ_HEAD(, deferred_reply) deferred_replies;
    struct raft_status status; /* scratch */
    struct node_counters counters;
};

/* Restarts the Raft core after the node joins a cluster. */
void node_restart_core(struct node *n);

/* node.c */
void node_turn(struct node *n, const struct raft_event *event);
uint64_t node_now(const struct node *n);
void node_request_round(struct node *n);
/* Queues a reply for the end of the round. The message and result are copied. */
void node_reply_later(struct node *n, node_reply_fn reply, void *ctx, const struct node_reply *r);
/* Replies immediately, filling in a default message and leader hint. Must not be called from
 * node_call(). */
void node_reply(struct node *n, node_reply_fn reply, void *ctx, const struct node_reply *r);
void node_flush_replies(struct node *n);
/* Logs a dropped frame, subject to rate limiting. */
void node_log_dropped_frame(struct node *n, raft_id peer, const char *reason, enum err e);
/* These return the cluster time and wall-clock time, within the range allowed in an entry. */
int64_t node_cluster_time_ms(const struct node *n);
int64_t node_wall_ms(const struct node *n);
/* Sets the timestamps of an entry. */
void node_stamp_entry(const struct node *n, uint64_t now_us, struct entry *e);
/* Store callbacks. */
void node_on_durable(void *ctx, uint64_t write_seq, struct store_pos last);
void node_on_disk_failed(void *ctx, enum err err, const struct errmsg *errmsg);
/* Reports a fatal error. */
void node_fail(struct node *n, enum err err, const char *message);
bool node_is_leader(const struct node *n);
/* Notifies the subsystems if the term or leader has changed. Intermediate changes are coalesced. */
void node_check_leader_change(struct node *n);

#endif
