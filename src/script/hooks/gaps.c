#include "script/hooks/gaps.h"

#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/min.h"

/* A script can keep registering hooks with new names. Beyond this limit, they share the last gap. */
enum { GAPS_PER_APP_MAX = 32 };

void gaps_add(struct gaps *all, const struct gap *gap)
{
    uint32_t app_count = 0;
    for (uint32_t i = 0; i < all->count; i++) {
        struct gap *other = &all->at[i];
        if (strcmp(other->app, gap->app) != 0) {
            continue;
        }
        app_count++;
        if (strcmp(other->hook, gap->hook) == 0 || app_count == GAPS_PER_APP_MAX) {
            other->lost.first = min_u64(other->lost.first, gap->lost.first);
            other->lost.last = max_u64(other->lost.last, gap->lost.last);
            return;
        }
    }
    all->at = alloc_resize(all->at, all->count + 1, sizeof *all->at);
    all->at[all->count++] = *gap;
}

uint32_t gaps_remove(struct gaps *all, const char *app, uint64_t index, const char *hook)
{
    const uint32_t old_count = all->count;
    all->count = 0;
    for (uint32_t i = 0; i < old_count; i++) {
        const struct gap gap = all->at[i];
        const bool is_selected = strcmp(gap.app, app) == 0 && gap.lost.last == index &&
                                 (hook[0] == 0 || strcmp(gap.hook, hook) == 0);
        if (!is_selected) {
            all->at[all->count++] = gap;
        }
    }
    return old_count - all->count;
}

uint32_t gaps_remove_app(struct gaps *all, const char *app)
{
    const uint32_t old_count = all->count;
    all->count = 0;
    for (uint32_t i = 0; i < old_count; i++) {
        if (strcmp(all->at[i].app, app) != 0) {
            all->at[all->count++] = all->at[i];
        }
    }
    return old_count - all->count;
}

void gaps_close(struct gaps *all)
{
    free(all->at);
    *all = (struct gaps){0};
}
