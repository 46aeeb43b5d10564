/* Bounded in-memory history of recent kv changes, with old and new values. Private to src/node.
 *
 * The log stores commands rather than their effects, so each node records the effects as it applies
 * them. Snapshot metadata includes the changes made by the snapshot's last entry, so the history is
 * complete from that entry on after a restart. */
#ifndef MK_NODE_REQUESTS_KV_HISTORY_H
#define MK_NODE_REQUESTS_KV_HISTORY_H

#include <stdbool.h>
#include <sys/queue.h>

#include "base/bytes.h"
#include "base/waiters.h"
#include "raft/raft.h"

struct node;
struct script_host;

struct history_block;
TAILQ_HEAD(history_blocks, history_block);

struct kv_history {
    struct history_blocks blocks; /* Oldest first. */
    size_t bytes;
    uint64_t bytes_max; /* Only pinned changes or a single large change can exceed this limit. */
    uint64_t recorded_bytes; /* Total size of all changes so far, including evicted ones. */
    raft_index pinned;       /* Changes from this index on are not evicted. */
    raft_index first;        /* The history is complete from this index on. */
    struct buffer prefix;    /* State key prefix of kv records. */
    struct buffer scratch;
    struct buffer last; /* Changes from the snapshot being loaded. */
    /* Long polls by prefix. The tag of a woken poll is the index of the first change that it may
     * have missed, or 0 if that is unknown. */
    struct waiters polls;
};

#define KV_HISTORY_UNPINNED UINT64_MAX

struct kv_change {
    raft_index index;
    struct bytes key, before, after; /* State key and records; an absent record is empty. */
};

/* Iterator over the changes. The iterator and the changes that it returns remain valid until those
 * changes are evicted. */
struct kv_history_position {
    const struct history_block *block; /* NULL at the end */
    size_t offset;
};

/* Starts recording changes. */
void kv_history_open(struct node *n);
void kv_history_close(struct node *n);
/* Resets the history after the state is replaced. */
void kv_history_reset(struct node *n);

/* Returns the position of the first change at or after index `from`. */
struct kv_history_position kv_history_seek(const struct kv_history *h, raft_index from);
/* Reads the current change and advances the position. Returns false at the end. */
bool kv_history_next(struct kv_history_position *at, struct kv_change *out);

/* Replaces the pinned index, and evicts a limited number of the newly unpinned changes if the
 * history exceeds its size limit. Returns true if the call must be repeated to evict the rest. */
bool kv_history_pin(struct kv_history *h, raft_index from);
/* Returns true if pinning `from` prevents the eviction of the oldest changes. */
bool kv_history_blocks_eviction(const struct kv_history *h, raft_index from);

/* Encodes the last applied entry's changes for a snapshot as [key, before, after, ...], or nil if
 * they are too large. */
void kv_history_write_last(const struct node *n, struct buffer *out);
/* Saves a snapshot's changes for the next kv_history_open() or kv_history_reset(). */
void kv_history_load_last(struct node *n, struct bytes last_changes);

/* kv_history_read() appends {changes = [{index, key, after, before}, ...], next} for keys with the
 * prefix, starting at index `from`. next is the index at which to resume. before or after is
 * omitted if the key did not exist at that point. If the range has been evicted, or begins with an
 * entry that is larger than the history, the function appends {compacted} with the first available
 * index. If there are no changes yet, it returns false and appends nothing. The list is empty if a
 * long run of changes had no match. */
struct kv_history_query {
    raft_index from;
    struct bytes prefix;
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
