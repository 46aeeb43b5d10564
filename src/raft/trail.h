/* The trail records the term and size of every log entry.
 *
 * Terms are run-length encoded. Sizes are stored as prefix sums in a ring buffer, so the size of
 * any range can be computed in constant time. Conflicts truncate the tail (§5.3) and snapshots
 * compact the head (§7).
 *
 * The trail covers (base.index, last], where base is the snapshot's last entry or {0, 0}. Owned by
 * struct raft. */
#ifndef MK_RAFT_TRAIL_H
#define MK_RAFT_TRAIL_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "raft/raft.h"

/* Run of consecutive entries with the same term. */
struct trail_run {
    raft_index first;
    raft_term term;
};

struct trail {
    struct raft_pos base;
    raft_index last;
    uint64_t *totals_bytes; /* Ring buffer of cumulative entry sizes. */
    size_t capacity;        /* power of two; large enough for base.index and (base.index, last] */
    struct trail_run *runs;
    size_t runs_count;
    size_t runs_capacity;
};

void trail_init(struct trail *t, struct raft_pos base);
void trail_close(struct trail *t);

/* Returns the term at index, or 0 if index is outside [base.index, last]. */
raft_term trail_term(const struct trail *t, raft_index index);
struct raft_pos trail_last(const struct trail *t);
/* Returns true if the log has an entry with this index and term (§5.3). */
bool trail_has(const struct trail *t, struct raft_pos pos);

/* Appends an entry. term must not be lower than the last entry's term. */
void trail_append(struct trail *t, raft_term term, uint32_t size_bytes);
/* Removes entries >= from. Requires base.index < from. */
void trail_truncate(struct trail *t, raft_index from);
/* Removes entries up to pos, which becomes the base. Requires base.index <= pos.index <= last. */
void trail_compact(struct trail *t, struct raft_pos pos);
/* Removes all entries and sets the base to pos. */
void trail_reset(struct trail *t, struct raft_pos pos);

/* Returns the size of the entries [lo, hi). Requires base.index < lo <= hi <= last + 1. */
uint64_t trail_bytes(const struct trail *t, raft_index lo, raft_index hi);
/* Returns the largest end in (lo, hi] such that [lo, end) fits in size_bytes. The range always
 * includes at least one entry. */
raft_index trail_fit(const struct trail *t, raft_index lo, raft_index hi, uint64_t size_bytes);
/* Returns the largest index <= limit whose term is <= term, or base.index. Used to backtrack after
 * a conflict (end of §5.3). */
raft_index trail_find_match(const struct trail *t, raft_index limit, raft_term term);

#endif
