#include "os/blocked_calls.h"

#include <pthread.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/min.h"

enum {
    BLOCKED_US = 7000000,       /* A wait of this length is reported. */
    UNANSWERED_MIN_US = 800000, /* A quicker failure is an answer, such as "no such host". */
    REMEMBERED_US = 60000000,
    UNANSWERED_MAX = 256,
    STEP_MAX_US = 2000000,
};

/* The calls with one label that have ended without an answer. */
struct unanswered {
    struct call_label label;
    uint64_t waited_us; /* Total time in which any of them was running. */
    uint64_t ended_us;  /* End of the latest one. */
};

struct blocked_calls {
    const struct clock_port *clock;
    pthread_mutex_t lock;
    uint64_t now_us, clock_us;          /* See advance_time(). */
    TAILQ_HEAD(, watched_call) running; /* oldest first */
    struct unanswered *unanswered;
    size_t count, capacity;
};

struct blocked_calls *blocked_calls_new(const struct clock_port *clock)
{
    struct blocked_calls *all = NEW(struct blocked_calls);
    all->clock = clock;
    pthread_mutex_init(&all->lock, NULL);
    TAILQ_INIT(&all->running);
    return all;
}

void blocked_calls_free(struct blocked_calls *all)
{
    if (all != NULL) {
        pthread_mutex_destroy(&all->lock);
        free(all->unanswered);
        free(all);
    }
}

/* Time advances in limited steps, so that a pause of the process is not taken for a blocked call.
 * The periodic health checks keep it going. */
static uint64_t advance_time(struct blocked_calls *all)
{
    const uint64_t clock_us = clock_now_us(all->clock);
    all->now_us += min_u64(clock_us - all->clock_us, STEP_MAX_US);
    all->clock_us = clock_us;
    return all->now_us;
}

static struct unanswered *find_unanswered(const struct blocked_calls *all,
                                          const struct call_label *label)
{
    for (size_t i = 0; i < all->count; i++) {
        const struct call_label *other = &all->unanswered[i].label;
        if (strcmp(other->app, label->app) == 0 && strcmp(other->text, label->text) == 0) {
            return &all->unanswered[i];
        }
    }
    return NULL;
}

/* Moves the last entry into the place of this one. */
static void forget(struct blocked_calls *all, struct unanswered *entry)
{
    *entry = all->unanswered[--all->count];
}

void blocked_calls_begin(struct blocked_calls *all, struct watched_call *call)
{
    if (all == NULL) {
        return;
    }
    pthread_mutex_lock(&all->lock);
    call->is_running = true;
    call->since_us = advance_time(all);
    TAILQ_INSERT_TAIL(&all->running, call, link);
    pthread_mutex_unlock(&all->lock);
}

/* An answer clears the record of the call's label. Otherwise, the wait is added to that record. */
static void record_end(struct blocked_calls *all, const struct watched_call *call, bool is_answered)
{
    const uint64_t now_us = advance_time(all);
    struct unanswered *entry = find_unanswered(all, &call->label);
    if (is_answered || now_us - call->since_us < UNANSWERED_MIN_US) {
        if (entry != NULL) {
            forget(all, entry);
        }
        return;
    }
    if (entry == NULL && all->count < UNANSWERED_MAX) {
        ARRAY_MAKE_ROOM(all->unanswered, all->count, all->capacity, 4);
        entry = &all->unanswered[all->count++];
        *entry = (struct unanswered){.label = call->label};
    }
    if (entry != NULL) { /* The time in which calls overlap counts once. */
        entry->waited_us += now_us - max_u64(call->since_us, entry->ended_us);
        entry->ended_us = now_us;
    }
}

void blocked_calls_end(struct blocked_calls *all, struct watched_call *call, bool is_answered)
{
    if (!call->is_running) {
        return;
    }
    pthread_mutex_lock(&all->lock);
    call->is_running = false;
    TAILQ_REMOVE(&all->running, call, link);
    record_end(all, call, is_answered);
    pthread_mutex_unlock(&all->lock);
}

static void report(const struct call_label *label, struct problems *out)
{
    if (problems_find(out, PROBLEM_CALL_BLOCKED, label->app) == NULL) {
        problems_add(out, PROBLEM_CALL_BLOCKED, label->app, "app \"%s\" is blocked in %s",
                     label->app, label->text);
    }
}

void blocked_calls_check_health(struct blocked_calls *all, struct problems *out)
{
    if (all == NULL) {
        return;
    }
    /* report() searches its list for duplicates, which would be slow in a long `out`. */
    struct problems found = {0};
    pthread_mutex_lock(&all->lock);
    const uint64_t now_us = advance_time(all);
    const struct watched_call *call;
    TAILQ_FOREACH (call, &all->running, link) {
        if (now_us - call->since_us >= BLOCKED_US) {
            report(&call->label, &found);
        }
    }
    for (size_t i = all->count; i-- > 0;) {
        struct unanswered *entry = &all->unanswered[i];
        if (now_us - entry->ended_us >= REMEMBERED_US) {
            forget(all, entry);
        } else if (entry->waited_us >= BLOCKED_US) {
            report(&entry->label, &found);
        }
    }
    pthread_mutex_unlock(&all->lock);
    problems_add_all(out, &found);
    problems_close(&found);
}
