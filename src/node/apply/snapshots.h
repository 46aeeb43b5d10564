/* Snapshot management (§7). Private to src/node.
 *
 *   snapshot_take.c     saves a copy-on-write root on the disk thread
 *   snapshot_compact.c  compacts the log
 *   snapshot_send.c     streams snapshots to followers
 *   snapshot_install.c  receives and installs snapshots
 *   snapshot_meta.c     encodes snapshot metadata
 *
 * Restoring a snapshot must be equivalent to replaying the log. Sessions, state machine sources and
 * the fencing token are part of the state; the membership and timestamps are in the metadata. */
#ifndef MK_NODE_APPLY_SNAPSHOTS_H
#define MK_NODE_APPLY_SNAPSHOTS_H

#include <stdbool.h>
#include <stdint.h>
#include <sys/queue.h>

#include "node/node.h"
#include "store/snapshot/snapshot.h"

struct peer_link;

/* ---- snapshot_meta.c ------------------------------------------------------------------------- */

struct snapshot_meta {
    struct membership members; /* membership as of the snapshot's last entry */
    int64_t cluster_time_ms;   /* Timestamps of that entry. */
    int64_t wall_ms;
    struct bytes last_changes; /* See kv_history_write_last(). Borrowed from the encoded input. */
};

/* Encodes [format version, cluster_time_ms, wall_ms, members, last_changes]. */
void snapshot_meta_encode(const struct snapshot_meta *meta, struct buffer *out);
/* Errors: TRUNCATED, INVALID, TOO_LARGE, VERSION. */
enum err snapshot_meta_decode(struct bytes encoded, struct snapshot_meta *out);

/* ---- snapshot_take.c ---- */

/* Pending snapshot request. */
struct snapshot_waiter {
    STAILQ_ENTRY(snapshot_waiter) link;
    raft_index min_index; /* Minimum index that the snapshot must include. */
    uint64_t deadline_us;
    node_reply_fn reply;
    void *ctx;
};

struct snapshot_take {
    bool saving; /* `save` is in progress. */
    struct store_save save;
    struct state_snapshot *root; /* While saving, unless only the kv history is saved. */
    uint64_t start_us;           /* Time at which root was taken. */
    uint64_t log_bytes;          /* Bytes applied since the last snapshot. */
    uint64_t root_log_bytes;     /* Portion covered by root. */
    uint64_t apply_us;           /* Apply time since the last snapshot. */
    uint64_t root_apply_us;      /* Portion covered by root. */
    uint64_t not_before_us;      /* Earliest time of the next automatic snapshot. */
    uint64_t retry_us;           /* Retry time after a failure, or 0. */
    uint32_t failures;           /* Consecutive failures. */
    bool is_history_unsaved;     /* The kv history on disk belongs to a replaced state. */
    raft_index renew_index;      /* A snapshot that ends before this index must be replaced. */
    raft_index not_before_index; /* After a rollback, the replay must first reach this index. */
    STAILQ_HEAD(, snapshot_waiter) waiters;
    uint32_t waiters_count;
};

void snapshot_take_init(struct node *n);
void snapshot_take_close(struct node *n);
/* Returns true if the state is exactly the result of the entries up to last_applied. */
bool snapshot_is_state_complete(const struct node *n);
/* Appends the metadata for a snapshot of the current state. */
void snapshot_encode_current_meta(struct node *n, struct buffer *out);
/* Reserves disk space for the next snapshot, and starts a save if one is due. */
void snapshot_take_round(struct node *n);
/* Requests a snapshot of all entries applied so far. Replies with {index, term, bytes}. */
void snapshot_take_request(struct node *n, uint64_t timeout_us, node_reply_fn reply, void *ctx);
/* Requests a snapshot that includes min_index. The request stands until one has been saved. */
void snapshot_take_renew(struct node *n, raft_index min_index);
void snapshot_take_tick(struct node *n, uint64_t now_us);
uint64_t snapshot_take_deadline(const struct node *n);

/* ---- snapshot_compact.c ---- */

/* Discards log entries that the snapshot covers and no reader needs. */
void snapshot_compact(struct node *n);

/* ---- snapshot_send.c ---- */

enum snapshot_stream_state {
    STREAM_IDLE,        /* The peer needs no snapshot. */
    STREAM_SCHEDULED,   /* The transfer starts at due_us. */
    STREAM_PROBING,     /* Sends one chunk at a time until the peer confirms the offset. */
    STREAM_SENDING,     /* Keeps the window full. */
    STREAM_BACKING_OFF, /* Probes again at due_us. */
    STREAM_RESTARTING,  /* Waits for the read to end, and is then scheduled for restart_us. */
    STREAM_STOPPING,    /* Waits for the read to end, and is then idle. */
};

/* Snapshot transfer to one peer. The window is small so that heartbeats are not delayed. The first
 * chunk is a probe, because the peer may be able to resume an earlier transfer.
 *
 * Invariant: 0 <= stored_bytes <= next_bytes <= held->bytes. */
struct snapshot_stream {
    enum snapshot_stream_state state;
    const struct store_snapshot *held; /* Pinned snapshot; NULL if idle or scheduled. */
    uint64_t stored_bytes;             /* Bytes acknowledged by the peer. */
    uint64_t next_bytes;               /* Next offset to send. */
    bool sent_last;                    /* The last chunk was sent. */
    uint32_t restarts;                 /* Times the peer discarded the transfer. */
    uint64_t start_us;                 /* For logging. */
    uint64_t moved_us; /* Time when stored_bytes was set. Older replies cannot rewind the stream. */
    uint64_t due_us;   /* Time of the next start or retransmission. */

    struct store_read_chunk chunk; /* Chunk being read from disk. */
    bool reading;                  /* That read is in progress, so held must stay pinned. */
    uint64_t restart_us;           /* See STREAM_RESTARTING. */
};

/* Schedules a transfer requested by the core. Called during a turn. */
void snapshot_send_needed(struct node *n, raft_id peer);
/* Must be called for each received message, after the core has processed it. */
void snapshot_send_on_message(struct node *n, const struct raft_message *m);
/* Ends the transfer, if any. A read in progress delays the release of the snapshot. */
void snapshot_send_stop(struct node *n, struct snapshot_stream *s);
void snapshot_send_link_up(struct node *n, raft_id peer);
/* Stops all transfers if this node is no longer the leader. */
void snapshot_send_leader_changed(struct node *n);
/* Switches disconnected peers to a newly created snapshot. */
void snapshot_send_newer(struct node *n);
void snapshot_send_tick(struct node *n, uint64_t now_us);
uint64_t snapshot_send_deadline(const struct node *n);

/* ---- snapshot_install.c ---- */

struct incoming_chunk {
    STAILQ_ENTRY(incoming_chunk) link;
    struct store_receive receive;
};

enum install_stage {
    INSTALL_NONE,       /* Idle or receiving chunks. */
    INSTALL_LOADING,    /* Building the state from the verified file. */
    INSTALL_FETCHING,   /* Copying the kv history from the leader. */
    INSTALL_PUBLISHING, /* Replacing the snapshot and log on disk. */
};

struct snapshot_install {
    enum install_stage stage;
    STAILQ_HEAD(, incoming_chunk) chunks; /* being stored, in order */
    bool state_only;                      /* Replace only the state; see resync.h. */
    struct store_load load;
    bool block_ready; /* load has unprocessed pairs. */
    struct store_install install;
    struct state_hash hash; /* Expected state hash. */
    struct snapshot_meta meta;
    struct raft_pos receiving; /* Snapshot that the most recent chunk belongs to. */
    struct raft_pos last;      /* Snapshot being installed. */
    uint64_t bytes;            /* Its file size. */
    uint64_t start_us;         /* Time of the first chunk received. */
    raft_id sender;            /* Sender of the most recent chunk. */
    uint64_t fetch_start_us;   /* Start of INSTALL_FETCHING. */
    uint64_t fetch_reply_us;   /* Time of the last reply, or fetch_start_us. */
    bool warned;               /* A failure has been logged. */
};

void snapshot_install_init(struct node *n);
void snapshot_install_close(struct node *n);
/* Stores a chunk accepted by the core. Called during a turn. */
void snapshot_install_chunk(struct node *n, const struct raft_install_snapshot *chunk);
/* Replaces the state but keeps the log. Loads the received snapshot if incoming is set, otherwise
 * the local one. The log must cover the snapshot. */
void snapshot_install_state_only(struct node *n, bool incoming);
/* Loads the snapshot for about one millisecond. Returns true if more data is ready. */
bool snapshot_install_slice(struct node *n);

#endif
