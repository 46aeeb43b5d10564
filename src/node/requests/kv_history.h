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
#include "raft/raft.h"

struct node;

struct history_block;
TAILQ_HEAD(history_blocks, history_block);

struct kv_history {
    struct history_blocks blocks; /* Oldest first. */
    size_t bytes;
    raft_index first;     /* The history is complete from this index on. */
    struct buffer prefix; /* State key prefix of kv records. */
    struct buffer scratch;
    struct buffer last; /* Changes from the snapshot being loaded. */
};

/* Starts recording changes. */
void kv_history_open(struct node *n);
void kv_history_close(struct node *n);
/* Resets the history after the state is replaced. */
void kv_history_reset(struct node *n);

/* Encodes the last applied entry's changes for a snapshot as [key, before, after, ...], or nil if
 * they are too large. */
void kv_history_write_last(const struct node *n, struct buffer *out);
/* Saves a snapshot's changes for the next kv_history_open() or kv_history_reset(). */
void kv_history_load_last(struct node *n, struct bytes last_changes);

/* kv_history_read() appends {changes = [{index, key, after, before}, ...], next} for keys with the
 * prefix, starting at index `from`. next is the index at which to resume. before or after is
 * omitted if the key did not exist at that point. If the range has been evicted, the function
 * appends {compacted} with the first available index. If there are no changes yet, it returns false
 * and appends nothing. */
struct kv_history_query {
    raft_index from;
    struct bytes prefix;
};
bool kv_history_read(struct node *n, const struct kv_history_query *q, struct buffer *out);
/* Writes a reply with an empty change list. */
void kv_history_write_empty(raft_index next, struct buffer *out);

#endif
