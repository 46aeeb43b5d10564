/* Prints the steps that lead to a violation. */
#ifndef MK_TESTS_MODEL_TRACE_H
#define MK_TESTS_MODEL_TRACE_H

#include "world.h"

/* Repeats the path from the initial world, and prints each step with the events and effects of the
 * core. Of the silent steps, it prints those whose packets a later step receives. */
void trace_print(struct model *m, const struct world *initial, const struct actions *path);

#endif
