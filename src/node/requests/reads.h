/* Linearizable, lease and local reads. Private to src/node. */
#ifndef MK_NODE_REQUESTS_READS_H
#define MK_NODE_REQUESTS_READS_H

#include <sys/queue.h>

#include "auth/share.h"
#include "base/hash_table.h"
#include "base/wheel.h"
#include "node/kv/kv_ranges.h"
#include "node/node.h"
#include "raft/raft.h"
#include "state/state.h"

enum read_level { READ_LINEARIZABLE, READ_LEASE, READ_LOCAL };

enum read_kind {
    READ_QUERY,    /* State machine query. */
    READ_MACHINES, /* List of state machines. */
    READ_CHANGES,  /* kv changes; see kv_history.h. */
    READ_RANGE,    /* A page of a kv range; see kv_ranges.h. */
    READ_BARRIER,  /* Returns the read index once it is applied locally. */
    READ_INDEX,    /* Returns the read index without waiting for it to be applied. */
};

struct read_batch;
TAILQ_HEAD(read_queue, read_batch);
TAILQ_HEAD(read_lanes, read_lane);

struct pending_read {
    TAILQ_ENTRY(pending_read) link; /* Link in the batch. */
    struct read_batch *batch;
    enum read_kind kind;
    /* [machine, name, args, user, credential], followed for READ_CHANGES by its bounds. */
    struct slice query;
    struct wheel_timer deadline;
    struct state_read_set *read_set; /* Keys read by a blocking query, or NULL. */
    struct key_waiter poll;          /* In kv_history.polls while a long poll is blocked. */
    /* Result version that the caller already has; for READ_CHANGES, the start index. */
    uint64_t version;
    bool long_poll;          /* See struct read_request. */
    bool watched_only;       /* See struct read_request. */
    uint64_t recorded_bytes; /* kv_history.recorded_bytes when the read arrived. */
    bool was_woken;          /* Has run again after it blocked. */
    bool was_held;           /* Was delayed by backpressure since it arrived or last blocked. */
    struct kv_range_read range;
    struct node_caller caller;
    raft_index min_index; /* read_request.index */
    share_id user;        /* share_id_of(caller.user); SHARE_EXEMPT for unrestricted scripts */
    share_id owner;       /* owner of its claims and lanes: the user, if any, or the app */
    /* This read's claims on the pools in struct reads. */
    struct share_claim bytes_claim, waiting_claim, future_claim;
    struct budget_charge charge;
    size_t wanted_bytes; /* Room that the read is waiting for in the caller's account, or 0. */
    uint64_t users_generation; /* node_users_generation() at the last permission check */
    TAILQ_ENTRY(pending_read) review_link; /* Link in reads.all. */
    UT_hash_handle hh; /* In reads.by_request_id if the caller has a request ID. */
};

struct reads {
    struct read_queue fresh;     /* The read index has not been requested yet. */
    struct read_queue requested; /* Waiting for the read index. */
    struct read_queue indexed;   /* Waiting for the index to be applied; sorted by index. */
    struct read_queue starting;  /* Local reads waiting for this process to catch up. */
    struct read_queue ready;     /* Ready to be served. */
    struct read_queue held;      /* Delayed by backpressure from the client. */
    struct read_queue unchanged; /* Blocking queries and long polls waiting for a write. */
    struct wheel deadlines;
    struct pending_read *by_request_id; /* Hash table of the reads of scripts. */
    uint32_t count;
    uint32_t standing_count;      /* Reads that an app keeps open for as long as it has a watch. */
    uint64_t query_bytes;         /* Total size of the queries of all pending reads. */
    uint64_t next_token;          /* Counter that numbers the ReadIndex requests. */
    uint64_t request_token;       /* Token of the outstanding request to the leader, or 0. */
    uint64_t retry_us;            /* Next time to retry the fresh queue. */
    struct share_pool bytes_pool; /* all reads, weighted by size */
    struct share_pool waiting_pool; /* reads that may wait for a write, with the same weights */
    struct share_pool future_pool;  /* reads that wait for an index beyond the next log entry */
    struct read_lanes lanes, paused_lanes; /* See read_queues.h. */
    TAILQ_HEAD(, pending_read) all;        /* least recently reviewed first */
    uint64_t lanes_resume_us;              /* All lanes wait until this time, unless it is 0. */
    const char *stale_reason;              /* See reads_set_stale(). */
    uint32_t unreviewed; /* Number of reads at the front of `all` that need to be reviewed. */
};

struct read_request {
    enum read_kind kind;
    enum read_level level;
    /* Encoded by write_query() in api/state_methods.c; empty for reads without arguments. */
    struct bytes query;
    raft_index index;   /* Minimum index to wait for, or 0. */
    bool awaits_change; /* Block until the result's version differs from version. */
    uint64_t version;
    bool long_poll;    /* READ_CHANGES: block until there is a change at or after version. */
    bool watched_only; /* READ_CHANGES: only the keys that this node's scripts are watching. */
    /* READ_CHANGES: bounds that narrow the prefix, and therefore need no permission. */
    struct bytes first_key, end_key;
    raft_index last_index;      /* READ_CHANGES: last entry of interest, or 0. */
    uint64_t batch_bytes;       /* READ_CHANGES: see struct kv_history_query. */
    struct kv_range_read range; /* READ_RANGE */
    uint64_t timeout_us;
    struct node_caller caller;
};

void reads_init(struct node *n);
/* Fails all pending reads at shutdown. */
void reads_fail_all(struct node *n);
/* Admits a read, or rejects it at the end of the round. Copies the query. */
void reads_add(struct node *n, const struct read_request *r);
/* Fails the read with this node_caller.request_id with ERR_CANCELED, and closes its cursor. */
void reads_cancel(struct node *n, uint64_t request_id);
/* Requests a read index for the reads that need one. */
void reads_round(struct node *n);
/* Handles the Raft core's answer to a ReadIndex request. */
void reads_on_result(struct node *n, const struct raft_read_result *result);
void reads_leader_changed(struct node *n);
/* Makes reads wait for their indexes again after the state has been rolled back. */
void reads_on_rollback(struct node *n);
/* Fails reads that are waiting for future entries. Called during shutdown. */
void reads_fail_blocked(struct node *n);
/* While reason is not NULL, client reads that wait for a future write fail with ERR_NOT_LEADER and
 * this static message. */
void reads_set_stale(struct node *n, const char *reason);
/* Serves reads that are ready. Returns true if more are ready. */
bool reads_serve(struct node *n);
/* Expires the reads that have timed out, ends the pauses of lanes, and retries read index
 * requests. */
void reads_tick(struct node *n, uint64_t now_us);
/* Returns the time at which reads_tick() is due, or UINT64_MAX. */
uint64_t reads_deadline(const struct node *n);

#endif
