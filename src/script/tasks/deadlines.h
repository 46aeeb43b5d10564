/* Min-heap of deadlines. Ties are broken by insertion order for determinism.
 *
 * A struct deadline is embedded in its owner and must be cleared before the owner is freed. */
#ifndef MK_SCRIPT_TASKS_DEADLINES_H
#define MK_SCRIPT_TASKS_DEADLINES_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* A zeroed deadline is unset. */
struct deadline {
    uint64_t at_us; /* keeps its value after the deadline has been cleared or has fired */
    uint64_t order; /* position in the order of insertion */
    size_t slot;    /* 1-based heap position; 0 if unset */
    void (*fire)(struct deadline *d);
};

/* A zeroed heap is empty. */
struct deadlines {
    struct deadline **heap;
    size_t count;
    size_t capacity;
    uint64_t order; /* of the latest insertion */
};

void deadlines_close(struct deadlines *all);
/* Sets or reschedules a deadline. On expiry, deadlines_fire() clears it and calls fire() once. */
void deadline_set(struct deadlines *all, struct deadline *d, uint64_t at_us);
/* Does nothing if the deadline is unset. */
void deadline_clear(struct deadlines *all, struct deadline *d);
static inline bool deadline_is_set(const struct deadline *d)
{
    return d->slot != 0;
}
/* Returns the earliest deadline, or UINT64_MAX if the heap is empty. */
uint64_t deadlines_next(const struct deadlines *all);
/* Fires all expired deadlines, including any set by the callbacks. */
void deadlines_fire(struct deadlines *all, uint64_t now_us);

#endif
