/* The outcomes of the applied entries that the log retains, for commit hooks. Private to src/node.
 *
 * An entry does not say whether it took effect, so the node keeps one byte for each. After a restart,
 * applying the log recomputes the outcomes that follow the snapshot. The earlier ones are saved with
 * the snapshot, in the file of the key history. */
#ifndef MK_NODE_CORE_OUTCOMES_H
#define MK_NODE_CORE_OUTCOMES_H

#include "raft/raft.h"
#include "script/script.h"

/* Covers the entries from `first` up to the last applied one, which may be none. */
struct outcomes {
    raft_index first;   /* 0 until the first outcomes_set_end() or outcomes_import(). */
    struct buffer list; /* of commit_outcome */
};

void outcomes_close(struct outcomes *o);
/* Adds the outcome of the next entry. */
static inline void outcomes_add(struct outcomes *o, commit_outcome outcome)
{
    buffer_add_u8(&o->list, outcome);
}
/* The entry must be covered. */
commit_outcome outcomes_at(const struct outcomes *o, raft_index index);
/* Discards the outcomes up to and including an applied index. */
void outcomes_compact(struct outcomes *o, raft_index upto);
/* Makes the outcomes end at last_applied after the state has been replaced. If they do not reach
 * that far, all of them are discarded. */
void outcomes_set_end(struct outcomes *o, raft_index last_applied);

/* Encodes [first, bytes]. Omits the oldest outcomes if there are too many for the store. */
struct slice outcomes_export(const struct outcomes *o);
/* Replaces the outcomes, or returns false if the input is not a result of outcomes_export(). The
 * caller must then call outcomes_set_end(). */
bool outcomes_import(struct outcomes *o, struct bytes encoded);

#endif
