/* A client history of a register or key-value store, the input to the linearizability checker.
 * Events are appended in time order; each operation has one invocation and at most one return.
 *
 * A failed operation had no effect. An unknown or pending operation may take effect at most once,
 * at any time after its invocation.
 *
 * Keys and values are byte strings, or nil (NULL data). They are interned, so equal IDs mean equal
 * bytes. HISTORY_NIL is the ID of nil. */
#ifndef MK_CHECKER_HISTORY_H
#define MK_CHECKER_HISTORY_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"

enum {
    HISTORY_NIL = 0,
    HISTORY_OPERATIONS_MAX = 1 << 20,
    HISTORY_VALUES_MAX_BYTES = 256 << 20,
};

enum history_function { HISTORY_READ, HISTORY_WRITE, HISTORY_CAS, HISTORY_APPEND };
enum history_outcome { HISTORY_UNKNOWN, HISTORY_OK, HISTORY_FAILED };

struct history_operation {
    uint64_t client;
    enum history_function function;
    enum history_outcome outcome;
    bool completed; /* a return was recorded, possibly with an unknown outcome */
    uint32_t key;
    uint32_t value;    /* value written, appended or successfully read */
    uint32_t expected; /* expected value for CAS */
    uint32_t invoked;  /* event index */
    uint32_t returned; /* UINT32_MAX unless OK or FAILED */
};

struct history_event {
    uint32_t operation;
    uint64_t position; /* line number or timestamp, used in explanations */
};

struct history;

/* Creates a history. The label, such as "line", describes event positions and must outlive the
 * history. */
struct history *history_new(const char *position_label);
/* Accepts NULL. */
void history_free(struct history *h);

struct history_call {
    uint64_t client;
    enum history_function function;
    struct bytes key;
    struct bytes value; /* unused for reads */
    struct bytes expected;
    uint64_t position;
};

/* Records an invocation and stores its zero-based index in *operation. Errors: ERR_TOO_LARGE if the
 * history would exceed HISTORY_OPERATIONS_MAX or HISTORY_VALUES_MAX_BYTES. */
enum err history_invoke(struct history *h, const struct history_call *call, uint32_t *operation);

/* Records a return. value is used only for successful reads. Errors: ERR_INVALID if the operation
 * already returned, ERR_TOO_LARGE. */
enum err history_return(struct history *h, uint32_t operation, enum history_outcome outcome,
                        struct bytes value, uint64_t position);

/* Returns the operations in invocation order. Valid until the next invocation. */
const struct history_operation *history_operations(const struct history *h, uint32_t *count);
/* Returns the events in time order. Valid until the next event. */
const struct history_event *history_events(const struct history *h, uint32_t *count);
/* Returns a borrowed view of an interned key or value. */
struct bytes history_value(const struct history *h, uint32_t number);
const char *history_position_label(const struct history *h);

#endif
