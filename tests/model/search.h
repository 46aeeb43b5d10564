/* Breadth-first search over all worlds within the bounds. */
#ifndef MK_TESTS_MODEL_SEARCH_H
#define MK_TESTS_MODEL_SEARCH_H

#include "world.h"

struct search_result {
    const char *violation; /* NULL if all properties hold in all worlds. */
    struct actions path;   /* A shortest path to the violation, without its silent steps. */
    uint64_t states, transitions;
    uint32_t depth;
};

void search_run(struct model *m, const struct world *initial, struct search_result *out);

#endif
