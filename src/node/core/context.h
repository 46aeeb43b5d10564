/* Clocks, error reporting and other helpers that every layer of the node uses. */
#ifndef MK_NODE_CORE_CONTEXT_H
#define MK_NODE_CORE_CONTEXT_H

#include "node/node.h"

struct store_recovered;

/* Returns true if a leader may rely on a promise that was made from this data directory. */
bool node_may_have_promised(const struct store_recovered *recovered);
/* Creates the Raft core from the recovered state. The caller restores the log entries. */
void node_start_raft(struct node *n, const struct store_recovered *recovered,
                     int64_t cluster_time_ms);
/* Returns the local monotonic time in microseconds. */
uint64_t node_now(const struct node *n);
/* These return the cluster time and wall-clock time, within the range allowed in an entry. */
int64_t node_cluster_time_ms(const struct node *n);
int64_t node_wall_ms(const struct node *n);
/* Like node_wall_ms(), but returns the majority's time if the local clock disagrees with it, and
 * the earliest time of any voter during a dispute. State machines get this time, so that a wrong
 * clock does not release their scheduled work. */
int64_t node_agreed_wall_ms(const struct node *n, uint64_t now_us);
/* Returns true while this node leads and must delay scheduled work; see struct clock_dispute. */
bool node_is_clock_disputed(const struct node *n);
/* Sets the timestamps of an entry. */
void node_stamp_entry(const struct node *n, uint64_t now_us, struct entry *e);
/* Returns the last entry that is both committed and durable on this node. */
struct store_commit node_durable_commit(struct node *n);
bool node_is_leader(const struct node *n);
/* While a snapshot is being installed, the node cannot apply entries or take snapshots. */
bool node_is_installing_snapshot(const struct node *n);
/* Returns true while the node is replacing damaged files (apply/repair.h). */
bool node_is_repairing(const struct node *n);
/* Asks the driver to call node_round_end(). Does nothing before the node has started. */
void node_request_round(struct node *n);
/* Reports a fatal error. */
void node_fail(struct node *n, enum err err, const char *message);
/* Steps down and reports a fatal storage error. */
void node_fail_storage(struct node *n, enum err err, const char *message);
/* Calls node_fail_storage(). ctx is the node. */
void node_on_disk_failed(void *ctx, enum err err, const struct errmsg *errmsg);
/* Logs a dropped frame, subject to rate limiting. */
void node_log_dropped_frame(struct node *n, raft_id peer, const char *reason, enum err e);

#endif
