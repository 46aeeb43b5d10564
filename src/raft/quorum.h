/* Computes the highest value reached by a majority, given one value per voter. This is the lower
 * median. */
#ifndef MK_RAFT_QUORUM_H
#define MK_RAFT_QUORUM_H

#include <stdint.h>

#include "raft/raft.h"

struct quorum {
    uint32_t count;
    uint64_t descending[RAFT_MEMBERS_MAX];
};

void quorum_init(struct quorum *q);
void quorum_add(struct quorum *q, uint64_t value);
/* Returns the quorum value, or 0 if there are no voters. */
uint64_t quorum_reached(const struct quorum *q);

#endif
