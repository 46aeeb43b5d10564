#include "node/requests/send_windows.h"

#include <stdlib.h>

#include "base/alloc.h"
#include "base/min.h"
#include "node/requests/proposals.h"
#include "wire/view.h"

enum {
    WINDOW_BYTES = 2 << 20,
    COMMAND_OVERHEAD_BYTES = 256,
    /* The instruction limit lets a command take up to 10 ms, whatever its size. */
    UNPREDICTABLE_WEIGHT = WINDOW_BYTES / 64,
};

/* A window exists while its user has pending commands. */
struct send_window {
    TAILQ_ENTRY(send_window) link;
    share_id user;
    uint64_t sent_weight; /* of the admitted commands */
    struct pending_list waiting;
};

/* Returns true if the time to apply a command is proportional to its size. */
static bool has_predictable_cost(const struct machine_request *q)
{
    if (!bytes_is(q->machine, "kv")) {
        return false;
    }
    if (bytes_is(q->name, "set")) {
        return view_get(q->args, "keep_value").size == 0; /* That option copies the old value. */
    }
    return bytes_is(q->name, "create") || bytes_is(q->name, "delete") ||
           bytes_is(q->name, "lease_grant") || bytes_is(q->name, "lease_keep");
}

uint64_t send_window_weigh(const struct machine_request *request, uint64_t bytes)
{
    uint64_t weight = bytes + COMMAND_OVERHEAD_BYTES;
    return has_predictable_cost(request) ? weight : max_u64(weight, UNPREDICTABLE_WEIGHT);
}

/* A window may overshoot by one command, so that a command of any size is eventually sent. */
static bool is_open(const struct send_window *w)
{
    return w->sent_weight < WINDOW_BYTES;
}

bool send_window_enter(struct send_windows *all, share_id user, uint64_t weight, struct pending *x)
{
    struct send_window *w = TAILQ_FIRST(all);
    while (w != NULL && w->user != user) {
        w = TAILQ_NEXT(w, link);
    }
    if (w == NULL) {
        w = NEW(struct send_window);
        w->user = user;
        TAILQ_INIT(&w->waiting);
        TAILQ_INSERT_TAIL(all, w, link);
    }
    bool must_wait = !is_open(w) || !TAILQ_EMPTY(&w->waiting);
    x->slot = (struct window_slot){.window = w, .weight = weight, .is_waiting = must_wait};
    if (must_wait) {
        TAILQ_INSERT_TAIL(&w->waiting, x, link);
    } else {
        w->sent_weight += weight;
    }
    return !must_wait;
}

void send_window_leave(struct send_windows *all, struct pending *x)
{
    struct send_window *w = x->slot.window;
    if (w == NULL) {
        return;
    }
    if (x->slot.is_waiting) {
        TAILQ_REMOVE(&w->waiting, x, link);
    } else {
        w->sent_weight -= x->slot.weight;
    }
    x->slot = (struct window_slot){0};
    if (w->sent_weight == 0 && TAILQ_EMPTY(&w->waiting)) {
        TAILQ_REMOVE(all, w, link);
        free(w);
    }
}

bool send_window_has_backlog(const struct pending *x)
{
    return x->slot.window != NULL && !TAILQ_EMPTY(&x->slot.window->waiting);
}

struct pending *send_windows_admit(struct send_windows *all)
{
    struct send_window *w;
    TAILQ_FOREACH (w, all, link) {
        struct pending *x = TAILQ_FIRST(&w->waiting);
        if (x != NULL && is_open(w)) {
            TAILQ_REMOVE(&w->waiting, x, link);
            x->slot.is_waiting = false;
            w->sent_weight += x->slot.weight;
            return x;
        }
    }
    return NULL;
}

struct pending *send_windows_find_waiting(const struct send_windows *all)
{
    const struct send_window *w;
    TAILQ_FOREACH (w, all, link) {
        if (!TAILQ_EMPTY(&w->waiting)) {
            return TAILQ_FIRST(&w->waiting);
        }
    }
    return NULL;
}
