/* The cluster version selects the semantics for applying entries: limits, built-in functions and
 * state layout.
 *
 * The version is replicated state, so every node and every replay applies an entry identically.
 * Nodes advertise their highest supported version on each new link. Once all members support a
 * newer version, the leader appends an ENTRY_VERSION, which takes effect at the next entry. A node
 * that encounters an unsupported version becomes stuck (stuck.h).
 *
 * To change the semantics, increment the supported version in machine.h and keep both behaviors,
 * selecting between them by the version in the state. */
#ifndef MK_NODE_APPLY_CLUSTER_VERSION_H
#define MK_NODE_APPLY_CLUSTER_VERSION_H

#include "node/node.h"
#include "wire/entry.h"

struct cluster_version {
    uint32_t current;   /* Version stored in the state. */
    uint32_t supported; /* Highest version that this binary supports. */
    uint32_t proposed;  /* Version that this node appended as the leader of proposed_term. */
    raft_term proposed_term;
    /* Last entry in the log at startup for which cluster_version_is_obsolete() holds, or 0. The log
     * is compacted past it so that no new member receives it. It is set only if the log began at
     * index 1, because a new member otherwise starts from a snapshot. */
    raft_index obsolete_index;
};

/* Reloads the version after the state is replaced. */
void cluster_version_reload(struct node *n);
/* Returns the version in an ENTRY_VERSION, or 0 if the entry is malformed. */
uint32_t cluster_version_decode(const struct entry *e);
/* Returns true if this build lacks the rules that an entry has at the given version. Only the
 * effects of state machines have changed between versions. */
bool cluster_version_is_obsolete(uint32_t version, const struct entry *e);
/* Applies an ENTRY_VERSION. The version never decreases. */
void cluster_version_apply(struct node *n, const struct entry *e);
/* On the leader, raises the version as soon as all members support a newer one. Call it before
 * batch_round(), so that the first commands of a new cluster already follow the newest rules. */
void cluster_version_round(struct node *n);

#endif
