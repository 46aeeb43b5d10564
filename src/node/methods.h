/* What RPC clients, scripts, HTTP and other nodes may ask a node for.
 *
 * To add a method: a row in methods.c, and the function that it names. The refusal of wrong
 * parameters, who may pass it on, `moonkeeper help methods` and the reference follow from the row.
 */
#ifndef MK_NODE_METHODS_H
#define MK_NODE_METHODS_H

#include "base/bytes.h"

struct call;
struct params;

enum {
    /* Only the leader can answer. No node passes it on for another one: two that take each other
     * for the leader would send it to and fro. */
    METHOD_FOR_LEADER = 1,
    /* Available on a quarantined node. */
    METHOD_DIAGNOSTIC = 2,
};

struct node_method {
    const char *name;
    const char *right;  /* that it needs: rights/rights.h. "any": any; more may be asked of what is
                          asked for. NULL: none, who asks shows something else */
    const char *params; /* of the array, for people; what is in [brackets] may be left out or nil */
    const char *answer;
    const char *help;
    void (*call)(const struct call *c, struct params *p);
    unsigned traits;
};

/* One without a name ends them. */
extern const struct node_method node_methods[];
/* NULL if there is none. */
const struct node_method *node_method_find(struct bytes name);

#endif
