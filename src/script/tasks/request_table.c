#include "script/tasks/request_table.h"

#include <stdlib.h>

#include "base/alloc.h"
#include "script/tasks/task.h"

void request_table_close(struct request_table *all)
{
    free(all->slots);
    *all = (struct request_table){0};
}

uint64_t request_table_add(struct request_table *all, struct task *task, share_id user,
                           struct request_cost cost)
{
    struct share_claim claim = {0};
    if (!share_acquire(&all->users, user, 1, &claim)) {
        return 0;
    }
    uint32_t slot;
    if (all->free != 0) {
        slot = all->free - 1;
        all->free = all->slots[slot].next_free;
    } else {
        ARRAY_MAKE_ROOM(all->slots, all->count, all->capacity, 16);
        slot = all->count++;
        all->slots[slot].generation = 0;
    }
    struct request_slot *s = &all->slots[slot];
    s->app = task->app;
    s->task = task;
    s->claim = claim;
    s->cost = cost;
    s->generation++;
    task->app->requests_counts[cost.kind]++;
    task->app->requests_bytes += cost.size_bytes;
    all->pending++;
    return (uint64_t)s->generation << 32 | (slot + 1);
}

struct request_slot *request_table_find(const struct request_table *all, uint64_t id)
{
    /* For an ID from request_internal_id(), this wraps around and is out of range. */
    const uint32_t slot = (uint32_t)id - 1;
    if (slot >= all->count) {
        return NULL;
    }
    struct request_slot *s = &all->slots[slot];
    return s->generation == id >> 32 && s->app != NULL ? s : NULL;
}

static void free_slot(struct request_table *all, struct request_slot *s)
{
    s->app->requests_counts[s->cost.kind]--;
    s->app->requests_bytes -= s->cost.size_bytes;
    s->app = NULL;
    share_release(&s->claim);
    s->next_free = all->free;
    all->free = (uint32_t)(s - all->slots) + 1;
    all->pending--;
}

struct task *request_table_take(struct request_table *all, uint64_t id)
{
    struct request_slot *s = request_table_find(all, id);
    if (s == NULL) {
        return NULL;
    }
    free_slot(all, s);
    return s->task; /* free_slot() leaves this field intact. */
}

void request_table_abandon(struct request_table *all, uint64_t id)
{
    struct request_slot *s = request_table_find(all, id);
    if (s != NULL && s->cost.kind == REQUEST_FILE) {
        s->task = NULL;
    } else if (s != NULL) {
        free_slot(all, s);
    }
}

void request_table_remove_by_app(struct request_table *all, const struct app *app)
{
    for (uint32_t i = 0; i < all->count; i++) {
        if (all->slots[i].app == app) {
            free_slot(all, &all->slots[i]);
        }
    }
}
