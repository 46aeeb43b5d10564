/* Deterministic execution budget for a command. It counts VM instructions and the bytes and entries
 * processed by library functions, and stays exhausted until refilled. */
#ifndef MK_LUA_METER_H
#define MK_LUA_METER_H

#include <stdbool.h>
#include <stdint.h>

struct meter {
    uint64_t left;
    /* Approximate number of removed table elements. Lua keeps their slots, which traversals must
     * still scan. */
    uint64_t removed;
    bool exhausted;
};

static inline void meter_fill(struct meter *m, uint64_t units)
{
    *m = (struct meter){.left = units};
}

/* Charges units. Returns false if the budget is exhausted. */
static inline bool meter_spend(struct meter *m, uint64_t units)
{
    if (units > m->left || m->exhausted) {
        m->exhausted = true;
        m->left = 0;
        return false;
    }
    m->left -= units;
    return true;
}

/* Charges the overhead of a table traversal, excluding its elements. */
static inline bool meter_spend_table(struct meter *m)
{
    enum { REMOVED_SLOTS_PER_UNIT = 32 };
    return meter_spend(m, 1 + m->removed / REMOVED_SLOTS_PER_UNIT);
}

#endif
