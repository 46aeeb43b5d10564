#include "guardian/cleanups.h"

#include <stdlib.h>

#include "base/alloc.h"
#include "base/min.h"
#include "os/process/proc.h"
#include "port/process.h"

void cleanups_close(struct cleanups *all)
{
    free(all->items);
    *all = (struct cleanups){0};
}

void cleanups_adopt(struct cleanups *all, struct guardian_page *page, uint64_t now_us)
{
    for (size_t i = 0; i < GUARDIAN_CLEANUPS_MAX; i++) {
        struct guardian_cleanup *c = &page->cleanups[i];
        if (c->state == GUARDIAN_CLEANUP_PENDING && !process_is_child(c->pid)) {
            /* The node reaped the supervisor but did not record the result. */
            c->state = GUARDIAN_CLEANUP_FAILED;
        }
        if (c->state == GUARDIAN_CLEANUP_PENDING) {
            all->until_us = max_u64(all->until_us,
                                    process_cleanup_end_us(now_us, c->deadline_us, c->timeout_us));
        }
        if (c->state != GUARDIAN_CLEANUP_UNUSED) {
            all->items = alloc_resize(all->items, all->count + 1, sizeof *all->items);
            all->items[all->count++] = *c;
            c->state = GUARDIAN_CLEANUP_UNUSED;
        }
    }
}

static struct guardian_cleanup *find_pending(const struct cleanups *all, pid_t pid)
{
    for (size_t i = 0; i < all->count; i++) {
        if (all->items[i].pid == pid && all->items[i].state == GUARDIAN_CLEANUP_PENDING) {
            return &all->items[i];
        }
    }
    return NULL;
}

bool cleanups_has_supervisor(const struct cleanups *all, pid_t pid)
{
    return find_pending(all, pid) != NULL;
}

void cleanups_on_exit(struct cleanups *all, pid_t pid, int status)
{
    struct guardian_cleanup *c = find_pending(all, pid);
    if (c != NULL) {
        c->state = status == 0 ? GUARDIAN_CLEANUP_SUCCEEDED : GUARDIAN_CLEANUP_FAILED;
    }
}

static bool has_secret(const struct guardian_cleanup *c, const uint8_t secret[16])
{
    return memcmp(c->secret, secret, sizeof c->secret) == 0;
}

/* Returns true if no command of the lease with this secret is still pending. */
static bool is_finished(const struct cleanups *all, const uint8_t secret[16])
{
    for (size_t i = 0; i < all->count; i++) {
        if (has_secret(&all->items[i], secret) && all->items[i].state == GUARDIAN_CLEANUP_PENDING) {
            return false;
        }
    }
    return true;
}

bool cleanups_pop_finished(struct cleanups *all, uint8_t secret[16], bool *succeeded)
{
    size_t first = 0;
    while (first < all->count && !is_finished(all, all->items[first].secret)) {
        first++;
    }
    if (first == all->count) {
        return false;
    }
    memcpy(secret, all->items[first].secret, sizeof all->items[first].secret);
    *succeeded = true;
    /* Iterate backward, because a removal moves the last item into the gap. */
    for (size_t i = all->count; i-- > first;) {
        if (has_secret(&all->items[i], secret)) {
            if (all->items[i].state != GUARDIAN_CLEANUP_SUCCEEDED) {
                *succeeded = false;
            }
            all->items[i] = all->items[--all->count];
        }
    }
    return true;
}
