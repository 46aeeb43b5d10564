/* Storage for replicated state machines: an ordered byte-string map with transactions, an
 * incremental hash and O(1) snapshots.
 *
 * A state belongs to one thread. Other threads may only read snapshots, using the snapshot
 * accessors and cursors. Passing a snapshot between threads requires synchronization, such as a
 * queue.
 *
 * Keys and values are arbitrary, possibly empty, byte strings ordered by bytes_compare(). Arguments
 * may point into the same state.
 *
 * Except for state_free() and state_check(), operations take logarithmic time in the size of the
 * state, plus the time to copy and hash the value.
 *
 * An undo journal owns the records that a transaction replaces. Commit releases them, and
 * rollback restores them in reverse order. The hash detects accidental divergence, but is not
 * collision-resistant against an attacker. */
#ifndef MK_STATE_STATE_H
#define MK_STATE_STATE_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"
#include "base/waiters.h"

#define STATE_KEY_BYTES_MAX   4096
#define STATE_VALUE_BYTES_MAX (8 * 1024 * 1024)

struct state;
struct state_snapshot;

struct state *state_new(void);
/* Frees the state in linear time. All snapshots must have been released. Accepts NULL. */
void state_free(struct state *s);

/* --- Reading and writing --- */

/* Returns false if the key does not exist. *value_out is valid until the next write. */
bool state_get(const struct state *s, struct bytes key, struct bytes *value_out);
/* Like state_get(), but remembers the place of an existing key. Until the next write, a further call
 * for that key needs no search, and neither does state_set() or state_delete(). */
bool state_get_for_update(struct state *s, struct bytes key, struct bytes *value_out);
/* Inserts or replaces a value. Errors: ERR_TOO_LARGE (the state is unchanged). */
enum err state_set(struct state *s, struct bytes key, struct bytes value);
/* Returns false if the key does not exist. */
bool state_delete(struct state *s, struct bytes key);
/* Key range [lo, hi). An empty hi means unbounded. */
struct state_range {
    struct bytes lo;
    struct bytes hi;
};
/* Deletes up to count_max keys from the start of the range. Returns the number deleted. */
size_t state_delete_range(struct state *s, struct state_range range, size_t count_max);
/* Like state_delete_range(), for the keys with a prefix. */
size_t state_delete_prefix(struct state *s, struct bytes prefix, size_t count_max);

/* --- Waiting for a change --- */

enum { STATE_READ_SET_MAX = 8 };
struct state_read_key {
    uint64_t hash;
    struct key_waiter waiter;
};
/* Keys accessed by a reader. The reader owns this struct and must zero it before use. */
struct state_read_set {
    void *reader;
    uint32_t count; /* Above STATE_READ_SET_MAX, any write matches. */
    struct state_read_key keys[STATE_READ_SET_MAX];
};

/* Starts recording reads into read_set. NULL stops recording. */
void state_track_reads(struct state *s, struct state_read_set *read_set);
/* Watches a read set for writes. Spurious wake-ups are possible. The struct must remain valid until
 * state_next_woken() returns it or state_unwatch() is called. */
void state_watch(struct state *s, struct state_read_set *read_set);
/* Stops watching a read set. Does nothing if it is not being watched. */
void state_unwatch(struct state *s, struct state_read_set *read_set);
/* Removes and returns a woken read set. Returns NULL if there is none. */
struct state_read_set *state_next_woken(struct state *s);

/* ---- Change notifications -------------------------------------------------------------------- */

/* Callback for committed writes. before and after are borrowed, and their data is NULL if the key
 * is absent. Restores are not reported. */
struct state_listener {
    struct bytes prefix; /* Key prefix filter. */
    void (*changed)(void *ctx, struct bytes key, struct bytes before, struct bytes after);
    void *ctx;
};
/* Sets the listener; a state can have only one. The struct is copied, but the prefix is
 * borrowed. */
void state_set_listener(struct state *s, const struct state_listener *listener);

/* ---- Transactions ---------------------------------------------------------------------------- */

/* Begins a transaction. Writes outside a transaction commit immediately. Transactions cannot be
 * nested and cannot contain a snapshot or restore. */
void state_begin(struct state *s);
/* Commit and rollback are linear in the number of writes. Rollback also restores the hash. */
void state_commit(struct state *s);
void state_rollback(struct state *s);
bool state_in_transaction(const struct state *s);
/* Reports the writes of the open transaction in order. The listener must not modify the state. */
void state_visit_uncommitted(const struct state *s, const struct state_listener *listener);

/* ---- Hash and size --------------------------------------------------------------------------- */

/* 128-bit sum of per-entry hashes, used to detect divergence. It is independent of write order and
 * platform, and zero for an empty state. It is not cryptographically secure. */
struct state_hash {
    uint64_t lo;
    uint64_t hi;
};
static inline bool state_hash_equal(struct state_hash a, struct state_hash b)
{
    return a.lo == b.lo && a.hi == b.hi;
}
static inline struct state_hash state_hash_add(struct state_hash a, struct state_hash b)
{
    uint64_t lo = a.lo + b.lo;
    return (struct state_hash){.lo = lo, .hi = a.hi + b.hi + (lo < a.lo)};
}
static inline struct state_hash state_hash_subtract(struct state_hash a, struct state_hash b)
{
    return (struct state_hash){.lo = a.lo - b.lo, .hi = a.hi - b.hi - (a.lo < b.lo)};
}
struct state_hash state_hash(const struct state *s);
/* Adds a key-value pair to a hash, without requiring a state. */
struct state_hash state_hash_add_pair(struct state_hash sum, struct bytes key, struct bytes value);
/* Returns the number of entries. */
uint64_t state_count(const struct state *s);
/* Returns the total size of keys and values. */
uint64_t state_bytes(const struct state *s);
/* Bytes charged per entry for its header and its share of the tree, assuming that tree nodes are
 * one-quarter full. */
#define STATE_ENTRY_OVERHEAD_BYTES 96
/* Returns the size that counts against the quota: keys, values and the overhead per entry. It
 * depends only on the contents. System entries, whose keys begin with a zero byte, are excluded. */
uint64_t state_charged_bytes(const struct state *s);
/* Estimates memory usage, including tree nodes, snapshots and garbage. The value differs between
 * nodes, so use it only for metrics. */
uint64_t state_memory_bytes(const struct state *s);
/* Returns the total size of all records and tree nodes that were replaced while a snapshot
 * referenced them. The value never decreases, and differs between nodes. */
uint64_t state_retained_total_bytes(const struct state *s);

/* ---- Ordered iteration ----------------------------------------------------------------------- */

#define STATE_HEIGHT_MAX 12

struct tree_node;

/* Caller-allocated iterator over a state or snapshot. Needs no cleanup.
 *
 *   struct state_cursor c;
 *   for (bool on = state_seek(&c, s, from); on; on = state_next(&c)) { ... }
 *
 * A write invalidates key and value, but state_next() then seeks to the following key. A loop may
 * therefore modify or delete entries as it iterates. */
struct state_cursor {
    struct bytes key;   /* borrowed until the next write */
    struct bytes value; /* borrowed until the next write */

    /* Private to cursor.c. */
    const struct state *state; /* NULL: over a snapshot */
    const struct tree_node *root;
    uint64_t writes;
    size_t depth;
    struct {
        const struct tree_node *node;
        size_t at;
    } path[STATE_HEIGHT_MAX];
    size_t last_size;
    uint8_t last[STATE_KEY_BYTES_MAX]; /* Copy of the current key, for resuming after a write. */
};

/* Seeks to the first key >= key. Returns false if there is none. */
bool state_seek(struct state_cursor *c, const struct state *s, struct bytes key);
bool state_seek_snapshot(struct state_cursor *c, const struct state_snapshot *snapshot,
                         struct bytes key);
/* Advances a valid cursor. Returns false at the end. */
bool state_next(struct state_cursor *c);

/* --- Snapshots --- */

/* Takes an immutable snapshot in O(1). Multiple snapshots may coexist. Not allowed during a
 * transaction or restore. */
struct state_snapshot *state_snapshot_take(struct state *s);
/* Releases a snapshot in O(1); its memory is reclaimed incrementally. Call it on the owner thread
 * after all readers have finished. */
void state_snapshot_release(struct state *s, struct state_snapshot *snapshot);
struct state_hash state_snapshot_hash(const struct state_snapshot *snapshot);
uint64_t state_snapshot_count(const struct state_snapshot *snapshot);
uint64_t state_snapshot_bytes(const struct state_snapshot *snapshot);

/* Frees up to steps_max unreachable objects, counting each 4 KiB as an extra object. Returns true
 * if work remains. Writes also reclaim a few objects. 256 objects take about 25 µs, or 0.2 ms if
 * pages are unmapped. */
bool state_reclaim(struct state *s, size_t steps_max);

/* Performs one step of defragmentation if deletions have left a large amount of memory unused. The
 * contents do not change, but borrowed keys and values become invalid. Must not be called during a
 * transaction. Returns true if more steps are needed. */
bool state_defragment(struct state *s);

/* ---- Restoring from a snapshot --------------------------------------------------------------- */

/* Starts building new contents while the old contents remain readable. Writes, transactions and new
 * snapshots are not allowed until the restore ends. */
void state_restore_begin(struct state *s);
/* Adds a pair in ascending key order. The restore stays open on error. Errors: ERR_CORRUPT (key out
 * of order), ERR_TOO_LARGE. */
enum err state_restore_add(struct state *s, struct bytes key, struct bytes value);
/* Returns the hash of the pairs added so far. */
struct state_hash state_restore_hash(const struct state *s);
/* Switches to the new contents and reclaims the old ones incrementally. expected may be NULL.
 * Errors: ERR_CORRUPT (hash mismatch; the restore is canceled). */
enum err state_restore_end(struct state *s, const struct state_hash *expected);
/* Discards the new contents. */
void state_restore_cancel(struct state *s);

/* Asserts all structural invariants and verifies the hash. For tests. */
void state_check(const struct state *s);

#endif
