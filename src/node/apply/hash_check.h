/* Detects state divergence between nodes. Private to src/node.
 *
 * Every 10 s, the leader collects each member's state hashes at one index and broadcasts the
 * result:
 *
 *   request state_compare [index]                -> sums, or empty if unavailable
 *   notify  state_diverged [index, machine, ids] diverged nodes; index 0 if none
 *
 * The result names the nodes that differ from the most common state, which may be a tie. A node
 * that is named repeats the comparison itself, and withdraws from service (divergence.h) only if
 * more than half of the voters agree on another state. This also works under an older leader.
 *
 * sums is an array of [name, high half, low half]. The first element has an empty name and the hash
 * of the whole state. One element per state machine follows, sorted by name. State hashes are
 * additive (state.h), so they are maintained incrementally. */
#ifndef MK_NODE_APPLY_HASH_CHECK_H
#define MK_NODE_APPLY_HASH_CHECK_H

#include "node/node.h"
#include "state/state.h"

enum {
    /* Checkpoint interval in entries. Checkpoints give the nodes a common index to compare. */
    HASH_CHECK_INTERVAL = 256,
    HASH_CHECK_POINTS = 64, /* Checkpoints retained. */
};

struct machine_sum {
    char name[ENTRY_MACHINE_NAME_MAX + 1];
    struct state_hash hash;
};

struct machine_sums {
    struct machine_sum *list; /* Sorted by name. */
    size_t count, capacity;
};

/* A checkpoint: the encoded sums at a multiple of HASH_CHECK_INTERVAL. */
struct hash_check_point {
    raft_index index; /* 0: none */
    struct slice sums;
};

struct hash_check_reply {
    raft_id id;
    struct slice sums;
};

/* Result of a check, as announced by the leader. */
struct hash_check_result {
    raft_index diverged_index;                /* Index at which divergence was detected, or 0. */
    char machine[ENTRY_MACHINE_NAME_MAX + 1]; /* A state machine that differs, or "". */
    raft_id diverged[RAFT_MEMBERS_MAX];       /* Nodes that differ from the most common state. */
    uint32_t diverged_count;
};

struct hash_check {
    struct machine_sums sums;
    struct machine_sums restoring; /* Sums of the state being restored. */
    struct hash_check_point points[HASH_CHECK_POINTS];
    /* Check in progress. */
    uint64_t check_number;  /* Distinguishes the replies to earlier checks. */
    uint64_t check_us;      /* Time of the next check. */
    raft_index check_index; /* 0 if no check is in progress. */
    raft_index last_index;  /* last_applied at the previous check. */
    struct hash_check_reply replies[RAFT_MEMBERS_MAX]; /* The first is this node's own. */
    uint32_t replies_count;
    uint32_t waiting; /* Number of unanswered requests. */

    struct hash_check_result result; /* The latest result. */
    char text[512];                  /* Description of that result, if it reports divergence. */
};

/* Updates a state machine's sum after a command, given the state hash from before the command. */
void hash_check_update(struct node *n, struct bytes machine, struct state_hash before);
/* Records a checkpoint if one is due at this index. */
void hash_check_on_applied(struct node *n, raft_index index);
/* These rebuild the sums while a snapshot is restored. */
void hash_check_restore_begin(struct node *n);
void hash_check_restore_pair(struct node *n, struct bytes key, struct state_hash before);
void hash_check_restore_end(struct node *n);
/* Writes the reply to a state_compare request. */
void hash_check_write_reply(struct node *n, struct bytes params, struct buffer *out);
/* Handles the notification "state_diverged". */
void hash_check_on_result(struct node *n, raft_id from, struct bytes params);
/* Returns true if the latest result names this member. */
bool hash_check_has_diverged(const struct node *n, raft_id id);
void hash_check_tick(struct node *n, uint64_t now_us);
uint64_t hash_check_deadline(const struct node *n);
void hash_check_close(struct node *n);

#endif
