/* A node whole: struct node, and what every part of it may ask of it. Private to this folder.
 *
 * Each part has a header with a small struct that stands inside struct node, and the file of that
 * name; and there are
 *
 *     open.c         opening, recovery, freeing
 *     node.c         events in, the turn, the end of a round
 *     methods.c      what a node can be asked for, with params.h
 *     load.c         how much waits in memory
 *     opaque.c       entries that change nothing, for tests of the log
 *     snapshot_*.c   taking, sending and installing snapshots: snapshots.h */
#ifndef MK_NODE_NODE_INTERNAL_H
#define MK_NODE_NODE_INTERNAL_H

#include <sys/queue.h>

#include "base/log_limit.h"
#include "node/address_book.h"
#include "node/adopt.h"
#include "node/apply.h"
#include "node/catch_up.h"
#include "node/change.h"
#include "node/disk_full.h"
#include "node/feed.h"
#include "node/founding.h"
#include "node/history.h"
#include "node/hook_events.h"
#include "node/leader_contact.h"
#include "node/lending.h"
#include "node/log_cache.h"
#include "node/machine_timers.h"
#include "node/members.h"
#include "node/messages.h"
#include "node/node.h"
#include "node/own_changes.h"
#include "node/page.h"
#include "node/presence.h"
#include "node/proposals.h"
#include "node/quarantine.h"
#include "node/quota.h"
#include "node/reads.h"
#include "node/relay.h"
#include "node/rollback.h"
#include "node/roster.h"
#include "node/rules.h"
#include "node/sender.h"
#include "node/sessions.h"
#include "node/skip.h"
#include "node/snapshots.h"
#include "node/state_compare.h"
#include "node/status.h"
#include "node/stop.h"
#include "node/stuck.h"
#include "node/users.h"
#include "script/script.h"
#include "store/store.h"
#include "wire/raft_codec.h"

/* An answer that waits for the end of the round, because it arose inside node_call(). */
struct ready_reply {
    STAILQ_ENTRY(ready_reply) link;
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
    struct founding founding;
    struct members members;
    struct address_book address_book;
    struct rollback rollback;
    struct quarantine quarantine;
    struct sender sender;
    struct proposals proposals;
    struct reads reads;
    struct relay relay;
    struct roster_state roster;
    struct messages messages;
    struct presence presence;
    struct apply apply;
    struct feed feed;
    struct hook_events hook_events;
    struct transfer transfer;
    struct lending lending;
    struct change change;
    struct own_changes own_changes;
    struct machine_timers machine_timers;
    struct disk_full disk_full;
    struct rules rules;
    struct quota quota;
    struct stuck stuck;
    struct state_compare state_compare;
    struct adopt adopt;
    struct lent lent;
    struct skips skips;
    struct skip_asked skip_asked;
    struct stop stop;
    struct leader_contact leader_contact;
    struct catch_up catch_up;
    struct users users;
    struct history history;
    struct snapshot_take snapshot_take;
    struct snapshot_install snapshot_install;

    raft_index commit_index;
    raft_index compacted_index; /* the log begins after it */
    uint64_t started_us;
    raft_term leader_term; /* term and leader that the rest of the node has been told of */
    raft_id leader;
    bool in_turn;
    enum err turn_result; /* effects.result of the last turn */
    bool started;
    bool failed;
    struct recovery *recovery; /* open.c, while opening */
    bool round_wanted;
    bool view_stale;
    struct log_limit complaints; /* lines about frames that were dropped */
    struct raft_decoded decoded; /* scratch */
    struct buffer scratch;
    struct buffer bodies; /* scratch: encoded entries of one batch */
    STAILQ_HEAD(, ready_reply) ready;
    struct raft_status status; /* scratch */
    struct node_counters counters;
};

/* open.c: the core of a node that has only now got into a cluster. */
void node_begin(struct node *n);

/* node.c */
void node_turn(struct node *n, const struct raft_event *event);
uint64_t node_now(const struct node *n);
void node_want_round(struct node *n);
/* Answer at the end of the round; message and result are copied. */
void node_answer_later(struct node *n, node_reply_fn reply, void *ctx, const struct node_reply *r);
/* Answer now: not from inside node_call(). Fills in what is missing. */
void node_answer(struct node *n, node_reply_fn reply, void *ctx, const struct node_reply *r);
void node_give_ready_answers(struct node *n);
/* Say that a peer sent this, now and then: a broken one may send nothing else. */
void node_dropped(struct node *n, raft_id peer, const char *what, enum err e);
/* Elapsed time as far as this node knows it, and what its clock on the wall shows, within the
 * bounds of an entry's times. */
int64_t node_elapsed_ms(const struct node *n);
int64_t node_wall_ms(const struct node *n);
/* Give e the times that an entry of this leader bears now. */
void node_stamp(const struct node *n, uint64_t now_us, struct entry *e);
/* Callbacks of the store. */
void node_durable(void *ctx, uint64_t write_seq, struct store_pos last);
void node_disk_failed(void *ctx, enum err err, const struct why *why);
/* The process must end. */
void node_fail(struct node *n, enum err err, const char *message);
bool node_is_leader(const struct node *n);
/* The core may have changed leader several times in one turn: the rest of the node acts on what
 * holds now. */
void node_follow_leader(struct node *n);

#endif
