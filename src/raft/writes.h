/* FIFO queue of writes that have been requested but are not yet durable.
 *
 * Writes complete in order. Truncating the log clamps the range of each pending write, so a late
 * completion cannot mark a replacement entry at the same index as durable. */
#ifndef MK_RAFT_WRITES_H
#define MK_RAFT_WRITES_H

#include <stdint.h>

#include "raft/raft.h"

struct write {
    uint64_t seq;
    uint64_t requested_us;
    struct raft_pos last; /* Last entry as requested, or {0, 0} if there are no entries. */
    raft_index hi;        /* Exclusive end of the entries; clamped by later truncations. */
    raft_term term;       /* Term and vote persisted by this write. */
    raft_id vote;
};

struct writes {
    struct write *ring;
    uint32_t capacity; /* power of two */
    uint32_t head;
    uint32_t count;
    uint64_t last_seq; /* Sequence number of the latest write, or 0 before the first. */
};

void writes_init(struct writes *w);
void writes_close(struct writes *w);
/* Enqueues a write and returns its newly assigned sequence number. */
uint64_t writes_push(struct writes *w, struct write write);
/* Removes the entries at or after index `from` from all pending writes. */
void writes_truncate(struct writes *w, raft_index from);
/* Returns the oldest write, or NULL. */
const struct write *writes_oldest(const struct writes *w);
/* Removes and returns the oldest write. The queue must not be empty. */
struct write writes_pop(struct writes *w);

#endif
