#include "base/wheel.h"

#include "base/assert.h"

static struct wheel_slot *slot_at(struct wheel *w, uint64_t tick)
{
    return &w->slots[tick % WHEEL_SLOTS];
}

void wheel_init(struct wheel *w, uint64_t now_us)
{
    for (uint32_t i = 0; i < WHEEL_SLOTS; i++) {
        LIST_INIT(&w->slots[i]);
    }
    LIST_INIT(&w->due);
    w->next_tick = now_us / WHEEL_SLOT_US;
    w->wake_tick = w->next_tick;
    w->count = 0;
}

void wheel_set(struct wheel *w, struct wheel_timer *t, uint64_t due_us)
{
    ASSERT(!t->set);
    uint64_t tick = due_us / WHEEL_SLOT_US;
    /* A slot that has been scanned would not be visited again for a whole revolution. */
    if (tick < w->next_tick) {
        tick = w->next_tick;
    }
    if (w->count == 0 || tick < w->wake_tick) {
        w->wake_tick = tick;
    }
    t->due_us = due_us;
    t->set = true;
    w->count++;
    LIST_INSERT_HEAD(slot_at(w, tick), t, link);
}

void wheel_clear(struct wheel *w, struct wheel_timer *t)
{
    if (t->set) {
        LIST_REMOVE(t, link);
        t->set = false;
        w->count--;
    }
}

/* Moves a slot's expired timers to the due list. The remaining timers belong to a later
 * revolution. */
static void collect_expired(struct wheel *w, struct wheel_slot *slot, uint64_t now_us)
{
    struct wheel_timer *next;
    for (struct wheel_timer *t = LIST_FIRST(slot); t != NULL; t = next) {
        next = LIST_NEXT(t, link);
        if (t->due_us <= now_us) {
            LIST_REMOVE(t, link);
            LIST_INSERT_HEAD(&w->due, t, link);
        }
    }
}

/* Returns the tick of the next slot that has a timer. Such a slot must exist. */
static uint64_t find_occupied_tick(struct wheel *w)
{
    uint64_t tick = w->next_tick;
    while (LIST_EMPTY(slot_at(w, tick))) {
        tick++;
    }
    return tick;
}

struct wheel_timer *wheel_pop_expired(struct wheel *w, uint64_t now_us)
{
    uint64_t tick = now_us / WHEEL_SLOT_US;
    if (tick > w->next_tick + WHEEL_SLOTS) { /* One revolution covers every slot. */
        w->next_tick = tick - WHEEL_SLOTS;
    }
    /* Only ticks that have ended are scanned, so that each needs a single scan. */
    while (LIST_EMPTY(&w->due) && w->next_tick < tick) {
        collect_expired(w, slot_at(w, w->next_tick), now_us);
        w->next_tick++;
    }
    struct wheel_timer *t = LIST_FIRST(&w->due);
    if (t != NULL) {
        wheel_clear(w, t);
    } else if (w->count > 0 && w->wake_tick < w->next_tick) {
        w->wake_tick = find_occupied_tick(w);
    }
    return t;
}

/* Returns the end of the tick, when its slot can be scanned, or 0 if a timer is already due. */
static uint64_t deadline_for_tick(const struct wheel *w, uint64_t tick)
{
    if (w->count == 0) {
        return UINT64_MAX;
    }
    return LIST_EMPTY(&w->due) ? (tick + 1) * WHEEL_SLOT_US : 0;
}

uint64_t wheel_deadline(const struct wheel *w)
{
    return deadline_for_tick(w, w->wake_tick);
}

uint64_t wheel_slot_deadline(const struct wheel *w)
{
    return deadline_for_tick(w, w->next_tick);
}
