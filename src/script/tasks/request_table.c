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
    s->task = task;
    s->claim = claim;
    s->cost = cost;
    s->generation++;
    task->app->requests_counts[cost.kind]++;
    task->app->requests_bytes += cost.size_bytes;
    all->pending++;
    return (uint64_t)s->generation << 32 | (slot + 1);
}

struct task *request_table_take(struct request_table *all, uint64_t id)
{
    uint32_t slot = (uint32_t)id - 1;
    if (slot >= all->count || all->slots[slot].generation != id >> 32 ||
        all->slots[slot].task == NULL) {
        return NULL;
    }
    struct task *task = all->slots[slot].task;
    task->app->requests_counts[all->slots[slot].cost.kind]--;
    task->app->requests_bytes -= all->slots[slot].cost.size_bytes;
    all->slots[slot].task = NULL;
    share_release(&all->slots[slot].claim);
    all->slots[slot].next_free = all->free;
    all->free = slot + 1;
    all->pending--;
    return task;
}

void request_table_remove(struct request_table *all, uint64_t id)
{
    request_table_take(all, id);
}
