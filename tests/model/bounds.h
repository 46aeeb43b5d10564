/* The bounds of a search: the cluster that it starts from, and how often each action may occur. */
#ifndef MK_TESTS_MODEL_BOUNDS_H
#define MK_TESTS_MODEL_BOUNDS_H

#include <stdio.h>

#include "action.h"

/* Sizes of the model's arrays. A search that exceeds one of them fails. */
enum { NODES_MAX = 5, LOG_MAX = 8, TERMS_MAX = 16 };

/* X(name, default, minimum, maximum, description). In a mask, the lowest bit stands for n1. */
/* clang-format off */
#define SETTING_TABLE(X)                                                                           \
    X(nodes, 3, 1, NODES_MAX, "Number of nodes")                                                   \
    X(voters, 7, 1, 31, "Mask of the initial voters")                                              \
    X(learners, 0, 0, 1, "1: nodes that do not vote are learners; 0: they are not members")        \
    X(elected, 1, 0, 1, "1: n1 leads at the start; 0: the cluster is new")                         \
    X(prevote, 0, 0, 1, "1: a pre-vote precedes each election")                                    \
    X(leases, 1, 0, 1, "0: nodes make no promises, so that an election needs no tick")             \
    X(batch, LOG_MAX, 1, LOG_MAX, "Maximum number of entries in an append")                        \
    X(slow_disks, 0, 0, 31, "Mask of the nodes whose writes complete in a later step")             \
    X(slow_records, 0, 0, 31, "Mask of the nodes whose promise record is written in a later step") \
    X(slow_clocks, 1, 0, 31, "Mask of the clocks that run at 90%; the others run at 110%")         \
    X(varying_clocks, 0, 0, 1, "1: each clock may run at either rate in each tick")                \
    X(lowered, 0, 0, 31, "Mask of the nodes that restart with 30% of the election timeout")        \
    X(raised, 0, 0, 31, "Mask of the nodes that first start with 30% of the election timeout")     \
    X(damaged, 0, 0, 31, "Mask of the nodes whose promise record is damaged by a reboot")          \
    X(expired, 0, 0, 31, "Mask of the nodes whose record is wrongly declared expired at a reboot") \
    X(tick_ms, 455, 1, 10000, "Real duration of a tick")
/* clang-format on */

/* Remaining number of actions of each kind. */
struct budgets {
    uint8_t of[ACTION_LIMITED_COUNT];
    uint8_t any; /* Pays for an action of any kind whose own budget is spent. */
};

struct bounds {
#define X(name, initial, min, max, description) uint32_t name;
    SETTING_TABLE(X)
#undef X
    struct budgets budgets;
};

/* A process runs one search, and does not change its bounds after it has parsed them. */
extern struct bounds bounds;

/* Applies an argument of the form NAME=NUMBER. Returns false if it is invalid. */
bool bounds_parse(const char *argument);
void bounds_print_usage(FILE *out);

/* Pays for an action. Returns false and changes nothing if its budget is spent. */
bool budgets_spend(struct budgets *b, enum action_kind kind);
/* Returns true if no budget of a is lower than that of b. */
bool budgets_cover(const struct budgets *a, const struct budgets *b);

static inline bool mask_has(uint32_t mask, uint64_t node)
{
    return (mask >> (node - 1) & 1) != 0;
}

#endif
