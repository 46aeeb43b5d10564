/* A state of the whole model, and the steps that lead from it.
 *
 * The network is the set of all packets that have been sent. Any of them can be delivered at any
 * time, any number of times, or never. This covers delay, reordering, duplication and loss. */
#ifndef MK_TESTS_MODEL_WORLD_H
#define MK_TESTS_MODEL_WORLD_H

#include "moves.h"

enum { NETWORK_MAX = 256, ACTIONS_MAX = 2 * NETWORK_MAX };

/* What all worlds share. A zeroed structure is empty. */
struct model {
    struct moves moves;
    struct pool histories;
};

struct cluster {
    uint32_t history; /* Number in model.histories. */
    host_number hosts[NODES_MAX];
};

struct world {
    struct cluster cluster;
    struct budgets budgets;
    uint32_t packets_count;
    packet_number packets[NETWORK_MAX]; /* In ascending order. */
};

struct actions {
    uint32_t count;
    struct action at[ACTIONS_MAX];
};

/* The result of world_expand(). */
struct expansion {
    struct actions silent; /* The silent steps that have added packets, in order. */
    struct actions next;   /* The actions to try. Some may be impossible. */
};

struct step_result {
    bool is_possible;
    const char *violation; /* NULL if all properties hold. */
};

void model_close(struct model *m);

/* Creates the initial world of the bounds. Returns a violation on the way there, or NULL. */
const char *world_init(struct model *m, struct world *w);
/* Takes one step, and checks the properties. If it is impossible, the world is left undefined. */
struct step_result world_step(struct model *m, struct world *w, struct action action);
/* Takes all silent steps, and lists the other actions. A step is silent if it is free and changes
 * no host, like the reply to a duplicate. It can only add packets, which rules nothing out, so the
 * search need not consider the orders of such steps. */
void world_expand(struct model *m, struct world *w, struct expansion *out);

#endif
