/* The abstraction that keeps the number of states small. It erases the fields of the core that only
 * decide when a timer fires, because the search fires every timer at every moment, and those that
 * only appear in reports. The search cannot find a fault in the use of an erased value. A field
 * that is not named in forget.c keeps its value. */
#ifndef MK_TESTS_MODEL_FORGET_H
#define MK_TESTS_MODEL_FORGET_H

#include "raft/raft.h"

void forget_details(struct raft *r);

#endif
