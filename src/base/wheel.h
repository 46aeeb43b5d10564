/* Timer wheel for large numbers of timers that are usually canceled before they expire. Setting and
 * canceling a timer take constant time.
 *
 * Embed a struct wheel_timer in the waiting object; a zeroed timer is inactive. Times are monotonic
 * microseconds. A timer fires at most WHEEL_SLOT_US late. Timers beyond the wheel's range (8 s) are
 * rechecked on each revolution.
 *
 * See Varghese and Lauck, "Hashed and Hierarchical Timing Wheels", scheme 6. */
#ifndef MK_BASE_WHEEL_H
#define MK_BASE_WHEEL_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/queue.h>

enum { WHEEL_SLOTS = 512, WHEEL_SLOT_US = 16384 };

struct wheel_timer {
    LIST_ENTRY(wheel_timer) link;
    uint64_t due_us;
    bool set;
};

/* A tick is a time divided by WHEEL_SLOT_US. Its timers are in the slot tick % WHEEL_SLOTS. */
struct wheel {
    LIST_HEAD(wheel_slot, wheel_timer) slots[WHEEL_SLOTS];
    struct wheel_slot due; /* Expired timers that have not been popped yet. */
    uint64_t next_tick;    /* The next tick whose slot must be scanned. */
    uint64_t wake_tick;    /* No timer in the slots expires before this tick. */
    uint32_t count;        /* Number of timers in the slots and in `due`. */
};

void wheel_init(struct wheel *w, uint64_t now_us);
/* Starts a timer, which must be inactive. */
void wheel_set(struct wheel *w, struct wheel_timer *t, uint64_t due_us);
/* Cancels a timer. Does nothing if the timer is inactive. */
void wheel_clear(struct wheel *w, struct wheel_timer *t);
/* Removes and returns an expired timer. Returns NULL if no timer has expired. */
struct wheel_timer *wheel_pop_expired(struct wheel *w, uint64_t now_us);
/* Returns the next time to poll the wheel, or UINT64_MAX if it is empty. */
uint64_t wheel_deadline(const struct wheel *w);
/* Like wheel_deadline(), but does not skip empty slots, for callers with other periodic work. */
uint64_t wheel_slot_deadline(const struct wheel *w);

#endif
