/* struct state, for the files of this folder. */
#ifndef MK_STATE_INTERNAL_H
#define MK_STATE_INTERNAL_H

#include "state/lifetime.h"
#include "state/state.h"
#include "state/tree.h"

/* One write of a transaction. The old record is not in the tree: the journal holds it. */
struct undo {
    struct record *old; /* NULL: there was none */
    struct record *now; /* NULL: deleted */
};

enum { STATE_PLACES = 1024 };
LIST_HEAD(seen_keys, state_seen_key);

/* Progress of state_defragment(). */
struct defragment {
    bool is_running;
    uint64_t baseline_bytes; /* lowest amount of unused slab memory since the last pass began */
    size_t next_size;
    uint8_t next[STATE_KEY_BYTES_MAX]; /* a key in the range of the next leaf to visit */
};

struct state {
    struct tree present;
    uint64_t writes; /* changes whenever the tree may have: cursors compare it */
    struct lifetime lifetime;
    struct defragment defragment;

    struct state_seen *seen; /* of who reads now; NULL: nobody wants to know */
    /* seen.c: each that is awaited is on one of these, */
    struct seen_list waiting, waiting_for_any, woken;
    struct seen_keys awaited[STATE_PLACES]; /* and the keys of `waiting` are here, by hash */

    struct state_follower follower;

    bool in_transaction;
    struct tree before; /* the transaction; its root says nothing */
    struct undo *undo;
    size_t undo_count;
    size_t undo_capacity;

    bool restoring;
    struct tree incoming;
};

/* ---- seen.c ---- */

void seen_note(struct state_seen *seen, struct bytes key);
void seen_note_all(struct state_seen *seen);
/* A key was written. */
void seen_changed(struct state *s, struct bytes key);
void seen_all_changed(struct state *s);
void seen_init(struct state *s);

#endif
