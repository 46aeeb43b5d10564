/* In-memory cache of the newest log entries, used for replication, applying and the commit feed.
 * Older entries are read from the store.
 *
 * Owned by the node. Entry bodies are slices, usually of received frames. A slice keeps its whole
 * blob in memory, so the size limit applies to those blobs and the ring, not to the bodies. */
#ifndef MK_NODE_CORE_LOG_CACHE_H
#define MK_NODE_CORE_LOG_CACHE_H

#include "base/bytes.h"
#include "raft/raft.h"

struct log_cache_entry {
    raft_term term;
    struct slice body;
};

struct log_cache {
    struct log_cache_entry *ring;
    size_t capacity; /* power of two, or 0 */
    size_t head;     /* Slot of the oldest entry. */
    size_t count;
    raft_index first;  /* Oldest index; last + 1 when empty. */
    size_t body_bytes; /* Total size of entry bodies. */
    size_t blob_bytes; /* Memory of the blobs that contain the bodies. */
    size_t size_bytes_max;
};

/* The next entry added will have index next. */
void log_cache_init(struct log_cache *c, raft_index next, size_t size_bytes_max);
void log_cache_close(struct log_cache *c);
/* Returns the newest index, or first - 1 if the cache is empty. */
raft_index log_cache_last(const struct log_cache *c);
/* Appends an entry, taking ownership of body, which must refer to a blob. */
void log_cache_add_take(struct log_cache *c, raft_term term, struct slice body);
/* Evicts entries that precede last until the cache is within its size limit. last is a durable
 * position, so entries that are not yet durable are never evicted. */
void log_cache_trim(struct log_cache *c, struct raft_pos last);
/* Removes entries >= index. */
void log_cache_truncate(struct log_cache *c, raft_index index);
/* Empties the cache. The next entry added has index next. */
void log_cache_reset(struct log_cache *c, raft_index next);
/* Returns the entry, or NULL on a miss. The pointer is valid until the cache is modified. */
const struct log_cache_entry *log_cache_at(const struct log_cache *c, raft_index index);

#endif
