/* Epoch-based reclamation for the copy-on-write tree.
 *
 * Each snapshot ends an epoch. An object created no later than the newest live snapshot is shared
 * and must be copied before modification. The replaced object is retired to the newest snapshot
 * that references it. When that snapshot is released, its retired objects are incrementally moved
 * to an older snapshot or freed.
 *
 * The owner thread does all bookkeeping outside the objects, so snapshot readers need no locks or
 * atomics. */
#ifndef MK_STATE_LIFETIME_H
#define MK_STATE_LIFETIME_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/queue.h>

#include "state/pool.h"
#include "state/tree.h"

struct retired_chunk;

struct state_snapshot {
    struct object object;
    struct tree tree;
    uint64_t epoch;                /* Includes objects created up to this epoch. */
    struct retired_chunk *retired; /* Retired objects kept alive by this snapshot. */
    TAILQ_ENTRY(state_snapshot) link;
};
TAILQ_HEAD(snapshot_list, state_snapshot);

struct retired_tree;
STAILQ_HEAD(retired_tree_list, retired_tree);

struct lifetime {
    uint64_t epoch;                /* Current epoch. */
    uint64_t newest;               /* epoch of the newest live snapshot; 0 if none */
    struct snapshot_list live;     /* newest first */
    struct snapshot_list released; /* Snapshots awaiting reclamation. */
    struct retired_tree_list retired_trees;
    struct pool pool;
    uint64_t object_bytes;         /* Records and tree nodes, including retired ones. */
    uint64_t metadata_bytes;       /* Bookkeeping memory. */
    uint64_t retained_total_bytes; /* Total size of all objects retired while shared. */
};

void lifetime_init(struct lifetime *l);
/* Requires that all snapshots have been released and reclaimed. */
void lifetime_close(struct lifetime *l);

/* Allocates an object and initializes its struct object header. */
void *lifetime_alloc(struct lifetime *l, size_t size_bytes);
/* Returns true if a snapshot references this object, which makes it immutable. */
static inline bool lifetime_is_shared(const struct lifetime *l, const struct object *o)
{
    return object_epoch(o) <= l->newest;
}
/* Frees an object removed from the current tree once no snapshot references it. */
void lifetime_retire(struct lifetime *l, struct object *o);
/* Retires an entire tree incrementally. Accepts NULL. */
void lifetime_retire_tree(struct lifetime *l, struct tree_node *root);

struct state_snapshot *lifetime_snapshot(struct lifetime *l, const struct tree *current);
void lifetime_release(struct lifetime *l, struct state_snapshot *snapshot);
/* Does up to steps_max steps of reclamation. Each object, and each 4 KiB freed, counts as a step.
 * Returns true if work remains. */
bool lifetime_reclaim(struct lifetime *l, size_t steps_max);
static inline bool lifetime_has_garbage(const struct lifetime *l)
{
    return !TAILQ_EMPTY(&l->released) || !STAILQ_EMPTY(&l->retired_trees) ||
           pool_has_empty(&l->pool);
}

#endif
