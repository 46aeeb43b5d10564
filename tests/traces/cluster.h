/* A cluster of Raft cores whose message delivery, disk writes and clock are driven by a trace. */
#ifndef MK_TESTS_TRACES_CLUSTER_H
#define MK_TESTS_TRACES_CLUSTER_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"
#include "raft/raft.h"

enum { CLUSTER_NODES_MAX = 9, CLUSTER_LOG_MAX = 1024, CLUSTER_QUEUE_MAX = 256 };

struct log_item {
    struct raft_entry entry;
    struct raft_members members; /* configuration entries only */
};

/* Entries [1, last]. */
struct log_items {
    raft_index last;
    struct log_item at[CLUSTER_LOG_MAX];
};

struct disk_write {
    uint64_t seq;
    bool hard_state;
    raft_term term;
    raft_id vote;
    raft_index truncate_from;
    raft_index lo, hi;
    struct log_item *items;
    struct raft_pos last;
};

struct queued_message {
    struct raft_message message;
    struct log_item *items;
    uint64_t sender_life;
};

/* FIFO queue of messages from one node to another. */
struct link {
    struct queued_message at[CLUSTER_QUEUE_MAX];
    uint32_t count;
};

struct node {
    struct raft *core; /* NULL while the node is down */
    uint64_t life;
    raft_index commit_index;
    struct log_items log;
    /* State that survives a crash. */
    raft_term disk_term;
    raft_id disk_vote;
    struct log_items disk;
    struct raft_pos snapshot;
    struct raft_members snapshot_members;
    struct raft_promise promise;
    struct disk_write writes[CLUSTER_QUEUE_MAX];
    uint32_t writes_count;
};

struct cluster {
    struct raft_options options;
    struct raft_members initial;
    uint64_t now_us;
    uint32_t nodes_count;
    struct node nodes[CLUSTER_NODES_MAX + 1]; /* indexed by node ID, starting at 1 */
    bool cut[CLUSTER_NODES_MAX + 1];          /* disconnected in both directions */
    struct link links[CLUSTER_NODES_MAX + 1][CLUSTER_NODES_MAX + 1];
    bool quiet; /* suppress output */
    struct buffer *out;
};

void cluster_close(struct cluster *c);
void cluster_start(struct cluster *c, raft_id id, uint64_t quiet_until_us);
void cluster_crash(struct cluster *c, raft_id id);
/* Passes an event to a running node and prints the effects to c->out unless c->quiet is set.
 * `items` holds the entries of a received append. */
void cluster_step(struct cluster *c, raft_id id, struct raft_event *event,
                  const struct log_item *items);
/* Delivers the oldest message on a nonempty link. Drops the message if the receiver is down. */
void cluster_deliver(struct cluster *c, raft_id from, raft_id to);
void cluster_drop(struct cluster *c, raft_id from, raft_id to);
/* Completes the node's oldest `count` writes in a single event. */
void cluster_persist(struct cluster *c, raft_id id, uint32_t count);
/* Delivers messages and completes writes until none remain, without advancing the clock. */
void cluster_settle(struct cluster *c);

struct raft_incarnation cluster_incarnation(raft_id id, uint64_t life);

#endif
