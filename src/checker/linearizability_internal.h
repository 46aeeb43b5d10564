/* Private definitions shared by the checker's search, models, memoization and explanations.
 *
 * An operation is known if it succeeded within the events being checked, so that every
 * linearization must contain it. Otherwise it is unknown, and may be left out. To place an
 * operation is to append it to the linearization under construction. */
#ifndef MK_CHECKER_LINEARIZABILITY_INTERNAL_H
#define MK_CHECKER_LINEARIZABILITY_INTERNAL_H

#include "base/alloc.h"
#include "checker/linearizability.h"

/* Allocates a zeroed array. A spare element keeps an empty array from being NULL, which qsort() and
 * memcpy() do not accept. */
static inline void *lin_alloc_array(size_t count, size_t size_bytes)
{
    return alloc_zeroed(count + 1, size_bytes);
}

/* ---- models ---------------------------------------------------------------------------------- */

/* A model-defined state ID. */
typedef uint64_t lin_state;

/* The weakest state. An operation that is legal in LIN_DEAD is legal in every state, with an equal
 * or stronger result. To reduce the search space, LIN_DEAD also represents every state that no
 * operation can distinguish from it. */
#define LIN_DEAD UINT64_MAX
/* The absence of a state. */
#define LIN_NO_STATE (UINT64_MAX - 1)

/* The search's view of an operation. */
struct lin_operation {
    uint32_t number; /* index in the history */
    enum history_function function;
    bool known;     /* definitely took effect before it returned */
    uint32_t value; /* as in the history */
    uint32_t expected;
    uint32_t invoked;  /* event index */
    uint32_t returned; /* UINT32_MAX if not known */

    /* Set by the model. */
    bool pure;        /* never changes the state */
    uint32_t reads;   /* index of the observed value that it requires, or UINT32_MAX */
    lin_state writes; /* resulting state, or LIN_NO_STATE for a read or an append */
    uint32_t kind;    /* equivalence class of operations with identical effects */
};

/* Operation semantics for one partition. prepare() receives the known operations followed by the
 * unknown ones, each in invocation order. place() and unplace() track the linearized operations in
 * LIFO order. `part` is the result of prepare(), and `operation` is an index into its array. */
struct lin_model {
    const char *name;
    bool by_key; /* keys are independent */
    bool (*supports)(enum history_function function);
    void *(*prepare)(const struct history *h, struct lin_operation *operations, uint32_t count);
    void (*close)(void *part);
    lin_state (*initial)(const void *part);
    /* Applies an operation. Returns false if it is illegal in that state. */
    bool (*step)(const void *part, lin_state from, const struct lin_operation *o, lin_state *to);
    void (*place)(void *part, uint32_t operation);
    void (*unplace)(void *part, uint32_t operation);
    /* Returns LIN_DEAD if no remaining operation can observe the state, otherwise the state
     * itself. */
    lin_state (*normalize)(const void *part, lin_state state);
    /* Returns true if the transition from `left` to `state` makes a required operation
     * impossible. `left` is LIN_NO_STATE for the initial state. */
    bool (*is_dead_end)(const void *part, lin_state left, lin_state state);
    /* Returns true if no remaining operation could observe this placed operation, here or at any
     * later position. */
    bool (*is_unobservable)(const void *part, uint32_t operation);
};

/* ---- memoization ----------------------------------------------------------------------------- */

struct lin_memo;

struct lin_memo *lin_memo_new(size_t memory_max_bytes);
void lin_memo_free(struct lin_memo *m);

/* The set of placed operations and the resulting state. Leading words of the known bitmap are
 * omitted if all their operations are placed. */
struct lin_configuration {
    lin_state state;
    uint32_t known_first; /* word index of known[0] */
    uint32_t known_words;
    uint32_t unknown_words;
    const uint64_t *known;
    const uint64_t *unknown;
};

enum lin_memo_result { LIN_MEMO_NEW, LIN_MEMO_SEEN, LIN_MEMO_FULL };

/* Records a configuration unless it was already visited, possibly with a subset of its unknown
 * operations. Adds the number of comparisons to *steps. */
enum lin_memo_result lin_memo_visit(struct lin_memo *m, const struct lin_configuration *c,
                                    uint64_t *steps);

/* ---- partitions ------------------------------------------------------------------------------ */

/* A subset of a history's operations, truncated at an event. */
struct lin_partition {
    const struct history *history;
    const struct lin_model *model;
    const uint32_t *operations; /* by invocation */
    uint32_t operations_count;
    uint32_t events; /* prefix length */
    /* The operation with index `probe` is treated as a read of probe_value. Set probe to UINT32_MAX
     * to disable this. */
    uint32_t probe, probe_value;
};

struct lin_budget {
    uint64_t steps;
    struct lin_limits limits;
};

struct lin_outcome {
    enum lin_result result;
    /* For LIN_ILLEGAL: the return event beyond which the search could not advance. Shorter prefixes
     * are legal; the prefix ending here is illegal unless the violation depends on later events. */
    uint32_t frontier;
    /* For LIN_LEGAL: operation indexes in linearized order. Release with free(). */
    uint32_t *order;
    uint32_t order_count;
};

/* Searches for a linearization of the partition, and adds the steps taken to the budget. */
void lin_search(const struct lin_partition *part, struct lin_budget *budget,
                struct lin_outcome *out);

/* Explains why a successful read or compare-and-set ends the shortest illegal prefix. */
void lin_explain(const struct lin_partition *part, uint32_t operation, struct lin_budget *budget,
                 struct buffer *text);
/* Describes a failed operation. The caller then removes the operation and explains the rest of the
 * partition. */
void lin_explain_failure(const struct lin_partition *part, uint32_t operation, struct buffer *text);

#endif
