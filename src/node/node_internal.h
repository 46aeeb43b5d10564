/* Definition of struct node, the context that all layers of src/node share. Each subsystem declares
 * its state in its own header and is embedded here. */
#ifndef MK_NODE_NODE_INTERNAL_H
#define MK_NODE_NODE_INTERNAL_H

#include <sys/queue.h>

#include "base/log_limit.h"
#include "node/api/peer_methods.h"
#include "node/apply/apply.h"
#include "node/apply/cluster_version.h"
#include "node/apply/divergence.h"
#include "node/apply/hash_check.h"
#include "node/apply/machine_timers.h"
#include "node/apply/repair.h"
#include "node/apply/resync.h"
#include "node/apply/skip.h"
#include "node/apply/snapshot_export.h"
#include "node/apply/snapshots.h"
#include "node/apply/state_export.h"
#include "node/apply/stuck.h"
#include "node/core/address_book.h"
#include "node/core/catch_up.h"
#include "node/core/context.h"
#include "node/core/guardian_page.h"
#include "node/core/leader_contact.h"
#include "node/core/log_cache.h"
#include "node/core/machine_errors.h"
#include "node/core/members.h"
#include "node/core/peer_rpc.h"
#include "node/core/peers.h"
#include "node/core/promise_file.h"
#include "node/core/replies.h"
#include "node/core/roster.h"
#include "node/core/silence.h"
#include "node/events/commit_feed.h"
#include "node/events/hook_events.h"
#include "node/events/presence.h"
#include "node/events/script_messages.h"
#include "node/health/disk_full.h"
#include "node/health/disk_stall.h"
#include "node/health/evictions.h"
#include "node/health/health.h"
#include "node/health/stalls.h"
#include "node/kv/kv_history.h"
#include "node/kv/kv_history_copy.h"
#include "node/kv/kv_ranges.h"
#include "node/membership/bootstrap.h"
#include "node/membership/change.h"
#include "node/membership/member_list.h"
#include "node/membership/quarantine.h"
#include "node/membership/reconcile.h"
#include "node/membership/rollback.h"
#include "node/membership/updates.h"
#include "node/node.h"
#include "node/requests/proposals.h"
#include "node/requests/quota.h"
#include "node/requests/reads.h"
#include "node/requests/refusal.h"
#include "node/requests/script_leases.h"
#include "node/requests/sessions.h"
#include "node/requests/tenures.h"
#include "node/requests/transfer.h"
#include "node/requests/users.h"
#include "node/shutdown.h"
#include "script/script.h"
#include "store/store.h"
#include "wire/raft_codec.h"

/* This file exists in the data directory while a restore is incomplete. */
#define RESTORE_MARKER_FILE "restoring"
/* This file exists while a salvaged log still has the identity of the old cluster. */
#define SALVAGE_MARKER_FILE "salvaging"

struct node {
    struct node_options options; /* strings are copies */
    char *name, *cluster;
    char *client_address, *http_address, *peer_address;
    uint64_t cluster_id; /* 0: none yet */
    raft_id id;
    struct node_ports ports;

    struct raft *raft;
    struct promise_file promise_file;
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
    struct divergence divergence;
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
    struct tenures tenures;
    struct script_leases script_leases;
    struct change change;
    struct reconcile reconcile;
    struct machine_errors machine_errors;
    struct machine_timers machine_timers;
    struct disk_full disk_full;
    struct disk_stall disk_stall;
    struct cluster_version cluster_version;
    struct quota quota;
    struct stuck stuck;
    struct hash_check hash_check;
    struct resync resync;
    struct repair repair;
    struct snapshot_exports exports;
    struct state_exports state_exports;
    struct skips skips;
    struct pending_skip pending_skip;
    struct node_shutdown_state shutdown;
    struct leader_contact leader_contact;
    struct catch_up catch_up;
    struct health health;
    struct stalls stalls;
    struct users users;
    struct evictions evictions;
    struct kv_history history;
    struct kv_history_import history_import;
    struct kv_ranges ranges;
    struct snapshot_take snapshot_take;
    struct snapshot_install snapshot_install;

    raft_index commit_index;
    raft_index compacted_index; /* The log starts after this index. */
    uint64_t started_us;
    raft_term leader_term; /* Term and leader last reported to the subsystems. */
    raft_id leader;
    bool in_turn;              /* node_turn() is running. */
    enum err turn_result;      /* effects.result of the last turn */
    bool started;              /* Between node_start() and node_free(). */
    bool failed;               /* node_fail() has reported a fatal error. */
    bool is_removed;           /* A peer has reported that this node is no longer a member. */
    struct recovery *recovery; /* Set only during node_open(). */
    bool round_wanted;         /* A call of node_round_end() has been requested. */
    bool view_stale;           /* The scripts' copy of the node's status must be published again. */
    struct log_limit warnings; /* Rate limit for dropped-frame warnings. */
    struct raft_decoded decoded; /* scratch */
    struct buffer scratch;
    struct buffer bodies; /* scratch: encoded entries of one batch */
    STAILQ_HEAD(, deferred_reply) deferred_replies;
    struct raft_status status; /* scratch */
    struct node_counters counters;
};

/* Steps the Raft core and executes its effects. This is the only higher-layer function that lower
 * layers may call. Not reentrant. */
void node_turn(struct node *n, const struct raft_event *event);
/* Store callback for a completed write. ctx is the node. */
void node_on_durable(void *ctx, uint64_t write_seq, struct store_pos last);

#endif
