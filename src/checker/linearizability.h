/* Linearizability checker (Herlihy & Wing 1990). Searches for a sequential order that respects real
 * time and the model. Failed operations are omitted; unknown operations may be omitted or placed
 * anywhere after their invocation.
 *
 * Results are exact, but the problem is NP-complete, so the search gives up at configurable
 * limits.
 *
 * The limits are deterministic. They can be reached when many clients both append to and
 * overwrite one key, or write repeated values with unknown outcomes. */
#ifndef MK_CHECKER_LINEARIZABILITY_H
#define MK_CHECKER_LINEARIZABILITY_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"
#include "checker/history.h"

struct lin_model;

/* A single register, initially nil, with read, write and compare-and-set. Keys are ignored. */
extern const struct lin_model lin_register;
/* A key-value store with read, write, append and compare-and-set. Values start empty, and nil
 * equals empty. */
extern const struct lin_model lin_kv;

/* Zero selects the default. */
struct lin_limits {
    uint64_t steps_max; /* operations tried and configurations compared */
    size_t memory_max_bytes;
};

enum lin_result { LIN_LEGAL, LIN_ILLEGAL, LIN_GAVE_UP };

struct lin_verdict {
    enum lin_result result;
    uint64_t steps;
    /* For LIN_ILLEGAL: the length of the shortest illegal prefix and the operation whose return
     * ends that prefix. The operation is a read, a compare-and-set, or a failed operation whose
     * effect was observed. is_shortest is false if the limits prevented minimization. */
    uint32_t operation;
    uint32_t events;
    bool is_shortest;
    struct buffer explanation; /* multi-line text; empty if legal */
};

/* Checks a history. limits may be NULL. The caller must always close the verdict. Errors:
 * ERR_INVALID if the model does not support an operation (see explanation). */
enum err linearizable_check(const struct history *h, const struct lin_model *m,
                            const struct lin_limits *limits, struct lin_verdict *verdict);
/* Accepts a zeroed object. */
void lin_verdict_close(struct lin_verdict *v);

#endif
