/* Finds, filters and sorts the records of a key range at one revision, in bounded steps. Private to
 * src/node.
 *
 * A record was current at revision R if it was written at or before R and either is still in the
 * state or was replaced after R. The scan therefore needs no multiversion store: it collects the
 * records with version <= R from the state and from the old values in the history after R.
 *
 * The scan references records instead of copying them. If entries may be applied while the scan is
 * open, the caller must first call kv_scan_pin() and must keep the history after R from being
 * evicted. */
#ifndef MK_NODE_KV_KV_SCAN_H
#define MK_NODE_KV_KV_SCAN_H

#include "node/kv/kv_history.h"
#include "node/kv/kv_query.h"
#include "state/state.h"

/* The keys as they were after entry `revision` and the first `changes` changes of the next entry. A
 * nonzero `changes` identifies a position within a transaction. */
struct kv_version {
    raft_index revision;
    uint64_t changes;
};

enum kv_scan_phase { KV_SCAN_STATE, KV_SCAN_HISTORY, KV_SCAN_SORT, KV_SCAN_DONE };

struct kv_scan {
    enum kv_scan_phase phase;
    struct kv_version at;
    raft_index index; /* Last applied entry when the scan began. */

    /* Results, which are final in the phase KV_SCAN_DONE. */
    uint64_t count; /* Keys in the range; complete only if the query asks for a count. */
    /* Number of records collected; exceeds `selected` if the limit truncates the result. */
    size_t matched;
    size_t selected; /* Records in the result. */
    /* Stored size of the selected keys and, unless keys_only is set, their values. */
    uint64_t selected_bytes;
    size_t written; /* Records that kv_scan_write() has returned. */

    /* Private to kv_scan.c. */
    const struct kv_query *query;
    const struct kv_history *history;
    struct state *state;
    struct state_snapshot *snapshot;     /* NULL until pinned */
    struct buffer lo, hi;                /* State keys; the range is [lo, hi). */
    struct bytes resume;                 /* Next state key to visit. */
    struct kv_history_position position; /* Next change to visit. */
    uint64_t changes_left;               /* Number of changes still to visit, out of at.changes. */
    /* Binary heap of the matched records. Unless they arrived in order, the sort phase moves the
     * selected ones to the end of the array, last to first, as in heapsort. */
    struct scan_entry *entries;
    size_t capacity;
    bool is_ordered; /* The records have so far arrived in the order of the result. */
    uint64_t work;   /* Units spent in the current step. */
    struct buffer scratch;
};

/* Begins a scan. The query must outlive it, and the history must contain all changes after
 * at.revision. */
void kv_scan_init(struct kv_scan *s, struct node *n, const struct kv_query *query,
                  struct kv_version at);
void kv_scan_close(struct kv_scan *s);
/* Advances the scan for a fraction of a millisecond. Returns true when it is done. */
bool kv_scan_step(struct kv_scan *s);
/* Takes a snapshot of the state unless the scan already has one. Not allowed during a restore. */
void kv_scan_pin(struct kv_scan *s);
/* Returns the memory that the scan has allocated, in bytes. */
uint64_t kv_scan_memory_bytes(const struct kv_scan *s);
/* Appends the next page of a finished scan as a MessagePack array of records. */
void kv_scan_write(struct kv_scan *s, struct buffer *out);
/* Returns the key of the last record written, which is valid until the next call on the scan. */
struct bytes kv_scan_last_key(struct kv_scan *s);

#endif
