/* Bounded in-memory history of recent kv changes, with old and new values. Private to src/node.
 *
 * The log stores commands rather than their effects, so each node records the effects as it applies
 * them. Evicted changes leave a trace in a summary, which lets a watch resume from before the
 * history if its keys have not changed. kv_history_copy.h preserves both across restarts.
 *
 * Invariant: floor <= summarized <= first. The blocks contain every change from `first` on, and the
 * summary covers every change in [summarized, first). */
#ifndef MK_NODE_KV_KV_HISTORY_H
#define MK_NODE_KV_KV_HISTORY_H

#include <stdbool.h>
#include <sys/queue.h>

#include "base/bytes.h"
#include "base/waiters.h"
#include "node/kv/kv_summary.h"
#include "raft/raft.h"

struct node;
struct script_host;

enum { HISTORY_BLOCK_PARTS = 32 };

/* Block of consecutive changes; see kv_change_encode(). */
struct history_block {
    TAILQ_ENTRY(history_block) link;
    raft_index last;   /* Log index of the last change in this block. */
    struct blob *data; /* The used part is immutable, and may be shared with the disk thread. */
    size_t used;
    /* Offset of the first change in each part of the block, or 0. Shortens a search. */
    uint32_t marks[HISTORY_BLOCK_PARTS];
};
TAILQ_HEAD(history_blocks, history_block);

struct kv_history {
    struct history_blocks blocks; /* Oldest first. */
    size_t blocks_count;
    size_t bytes;       /* Allocated size of the blocks. */
    uint64_t bytes_max; /* Only pinned changes or a single large change can exceed this limit. */
    uint64_t recorded_bytes; /* Total size of all changes so far, including evicted ones. */
    raft_index pinned;       /* Changes from this index on are not evicted. */
    raft_index first;        /* The history is complete from this index on. */
    raft_index summarized;   /* The summary is complete from this index on. */
    raft_index floor;        /* The cluster has not been restored from a backup since this index. */
    struct kv_summary evicted;
    struct buffer prefix; /* State key prefix of kv records. */
    struct buffer scratch;
    /* Long polls by prefix. The tag of a woken poll is the index of the first change that it may
     * have missed, or 0 if that is unknown. */
    struct waiters polls;
};

#define KV_HISTORY_UNPINNED UINT64_MAX

struct kv_change {
    raft_index index;
    struct bytes key, before, after; /* State key and records; an absent record is empty. */
};

/* A change is encoded as its index (64 bits), the sizes of key, before and after (32 bits each),
 * and their data. Integers are little-endian. */
size_t kv_change_size(const struct kv_change *change);
void kv_change_encode(const struct kv_change *change, uint8_t *out);
/* Consumes the first change in *encoded. Returns false if it is truncated. */
bool kv_change_decode(struct bytes *encoded, struct kv_change *out);

/* Iterator over the changes. The iterator and the changes that it returns remain valid until those
 * changes are evicted. */
struct kv_history_position {
    const struct history_block *block; /* NULL at the end */
    size_t offset;
};

void kv_history_init(struct kv_history *h, uint64_t bytes_max);
/* Accepts a zeroed object. */
void kv_history_close(struct kv_history *h);
/* Starts recording the changes that the node applies. */
void kv_history_listen(struct node *n);
/* Appends a change. Changes must be recorded in log order. */
void kv_history_record(struct kv_history *h, const struct kv_change *change);
/* Moves the changes and the summary from `from` to h, and wakes all long polls. The caller must
 * still close `from`. */
void kv_history_replace(struct kv_history *h, struct kv_history *from);

/* Returns the position of the first change at or after index `from`. */
struct kv_history_position kv_history_seek(const struct kv_history *h, raft_index from);
/* Reads the current change and advances the position. Returns false at the end. */
bool kv_history_next(struct kv_history_position *at, struct kv_change *out);

/* Replaces the pinned index, and evicts a limited number of the newly unpinned changes if the
 * history exceeds its size limit. Returns true if the call must be repeated to evict the rest. */
bool kv_history_pin(struct kv_history *h, raft_index from);
/* Returns true if pinning `from` prevents the eviction of the oldest changes. */
bool kv_history_blocks_eviction(const struct kv_history *h, raft_index from);

/* kv_history_read() appends {next, changes = [{index, key, after, before}, ...]}, in that order,
 * for the keys, starting at index `from`. next is the index at which to resume. before or after is omitted if the
 * key did not exist at that point. If an evicted change may concern the keys, or their first change
 * belongs to an entry that is larger than the history, the function appends {compacted} with the
 * first available index. If there are no changes yet, it returns false and appends nothing. The
 * list is empty if a long run of changes had no match. */
struct kv_history_query {
    raft_index from;
    raft_index last; /* If not 0, the reply may end after this entry. */
    /* If not 0, the reply ends with the entry that makes it reach this size, or earlier. */
    uint64_t batch_bytes;
    struct kv_keys keys;
    /* If not NULL, omit keys that the scripts in this script host are not watching. */
    struct script_host *watcher;
    /* The scan stops as soon as the reply exceeds this size. Such a reply may end in the middle of
     * an entry, and must be discarded. */
    size_t bytes_max;
};
bool kv_history_read(struct node *n, const struct kv_history_query *q, struct buffer *out);
/* Returns true if a long poll that began when recorded_bytes was `since_bytes` should return an
 * empty list now, so that the position known to its caller stays well within the history. */
bool kv_history_is_progress_due(const struct kv_history *h, uint64_t since_bytes);
/* Writes a reply with an empty change list. */
void kv_history_write_empty(raft_index next, struct buffer *out);

#endif
