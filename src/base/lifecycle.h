/* Checks the transitions of an object whose lifecycle is an enum of at most 32 states.
 *
 * A table lists the successors of each state, as in `[OPEN] = TO(CLOSING) | TO(CLOSED)`. The one
 * function that changes the state checks the table first. Staying in a state is always legal. */
#ifndef MK_BASE_LIFECYCLE_H
#define MK_BASE_LIFECYCLE_H

#include <stdbool.h>
#include <stdint.h>

#define TO(state) (UINT32_C(1) << (state))

/* Returns true if the table allows the transition. The table must have a row for every state. */
static inline bool lifecycle_allows(const uint32_t *successors, unsigned from, unsigned to)
{
    return from == to || (successors[from] & TO(to)) != 0;
}

#endif
