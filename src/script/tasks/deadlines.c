#include "script/tasks/deadlines.h"

#include <stdlib.h>

#include "base/alloc.h"
#include "base/assert.h"

void deadlines_close(struct deadlines *all)
{
    ASSERT(all->count == 0);
    free(all->heap);
    *all = (struct deadlines){0};
}

static bool is_earlier(const struct deadline *a, const struct deadline *b)
{
    return a->at_us != b->at_us ? a->at_us < b->at_us : a->order < b->order;
}

/* Slots count from 1, so the parent of slot n is n / 2, and its children are 2n and 2n + 1. */
static struct deadline *get_slot(const struct deadlines *all, size_t slot)
{
    return all->heap[slot - 1];
}

static void set_slot(struct deadlines *all, struct deadline *d, size_t slot)
{
    all->heap[slot - 1] = d;
    d->slot = slot;
}

static void sift_up(struct deadlines *all, struct deadline *d)
{
    size_t slot = d->slot;
    while (slot > 1 && is_earlier(d, get_slot(all, slot / 2))) {
        set_slot(all, get_slot(all, slot / 2), slot);
        slot /= 2;
    }
    set_slot(all, d, slot);
}

static void sift_down(struct deadlines *all, struct deadline *d)
{
    size_t slot = d->slot;
    for (;;) {
        size_t child = slot * 2;
        if (child > all->count) {
            break;
        }
        if (child < all->count && is_earlier(get_slot(all, child + 1), get_slot(all, child))) {
            child++;
        }
        if (!is_earlier(get_slot(all, child), d)) {
            break;
        }
        set_slot(all, get_slot(all, child), slot);
        slot = child;
    }
    set_slot(all, d, slot);
}

void deadline_clear(struct deadlines *all, struct deadline *d)
{
    if (d->slot == 0) {
        return;
    }
    ASSERT(get_slot(all, d->slot) == d);
    struct deadline *last = get_slot(all, all->count);
    all->count--;
    if (last != d) {
        /* The last deadline fills the hole, and may belong either above or below it. */
        set_slot(all, last, d->slot);
        sift_up(all, last);
        sift_down(all, last);
    }
    d->slot = 0;
}

void deadline_set(struct deadlines *all, struct deadline *d, uint64_t at_us)
{
    ASSERT(d->fire != NULL);
    deadline_clear(all, d);
    ARRAY_MAKE_ROOM(all->heap, all->count, all->capacity, 16);
    d->at_us = at_us;
    d->order = ++all->order;
    all->count++;
    set_slot(all, d, all->count);
    sift_up(all, d);
}

uint64_t deadlines_next(const struct deadlines *all)
{
    return all->count == 0 ? UINT64_MAX : all->heap[0]->at_us;
}

void deadlines_fire(struct deadlines *all, uint64_t now_us)
{
    while (all->count > 0 && all->heap[0]->at_us <= now_us) {
        struct deadline *d = all->heap[0];
        deadline_clear(all, d);
        d->fire(d);
    }
}
