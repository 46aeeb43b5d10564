/* Private definition of struct state. */
#ifndef MK_STATE_INTERNAL_H
#define MK_STATE_INTERNAL_H

#include "state/lifetime.h"
#include "state/state.h"
#include "state/tree.h"

/* Undo record for one write. The journal owns the old record. */
struct undo {
    struct record *old;     /* NULL for an insert. */
    struct record *current; /* NULL for a delete. */
};

/* Progress of state_defragment(). */
struct defragment {
    bool is_running;
    uint64_t baseline_bytes; /* lowest amount of unused slab memory since the last pass began */
    size_t next_size;
    uint8_t next[STATE_KEY_BYTES_MAX]; /* a key in the range of the next leaf to visit */
};

struct state {
    struct tree current;
    uint64_t writes; /* Modification counter, used to revalidate cursors. */
    /* The record that the last search for an update has found. The path is valid if its depth is not 0
     * and `writes` still equals found_writes. */
    struct tree_path found;
    uint64_t found_writes;
    struct lifetime lifetime;
    struct defragment defragment;

    struct state_read_set *read_set; /* Read set being recorded, or NULL. */
    struct waiters waiters;          /* Keys of the watched read sets. */

    struct state_listener listener;

    bool in_transaction;
    struct tree before; /* Totals at the start of the transaction; root is not valid. */
    struct undo *undo;
    size_t undo_count;
    size_t undo_capacity;

    bool restoring;
    struct tree incoming; /* The contents that are being restored. */
};

/* ---- read_set.c ------------------------------------------------------------------------------ */

void read_set_add(struct state_read_set *read_set, struct bytes key);
/* Makes the read set match a write to any key. */
void read_set_add_all(struct state_read_set *read_set);

#endif
