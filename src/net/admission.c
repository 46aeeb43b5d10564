#include "net/admission.h"

#include <netinet/in.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/hash_table.h"
#include "base/min.h"
#include "net/tls/memory.h"

enum {
    TIME_DIVISOR = 2, /* Steps get this fraction of the loop's time. */
    /* Period over which that fraction applies. It must exceed the resolution of the timer. */
    PERIOD_US = 20000,
    /* A slice is the series of steps in one round of the loop. */
    SLICE_US_MIN = 250,
    SLICE_US_MAX = 5000,
    /* Enough for the longest login: TLS, the HTTP/2 settings, etcd's Authenticate and a call with
     * the token. Each read and each completed write of a gRPC connection takes a step. */
    LOGIN_STEPS = 16,
    ORDINARY_BYTES = 50 << 10,    /* the memory per open connection that limits.md states */
    COMPARISON_BYTES = 256 << 10, /* more than any single handshake holds */
    /* The most that a handshake can allocate within the limits of tls/screen.c: 1,500 DER values of
     * 200 bytes, and the buffers. */
    SCREENED_HANDSHAKE_BYTES = 400 << 10,
};

/* The applicants of one listener that come from one IP address. */
struct admission_source {
    struct in6_addr key;
    UT_hash_handle hh; /* iterated in order of creation */
    struct socket_address address;
    struct admission_queue *queue;
    TAILQ_HEAD(, applicant) all;           /* oldest first */
    TAILQ_HEAD(, applicant) waiting;       /* sources that have requested a step */
    TAILQ_ENTRY(admission_source) in_line; /* linked while an applicant is waiting */
    size_t unserved_count; /* applicants that are not being served; see applicant_report() */
    size_t charged_bytes;
};

struct admission_queue {
    struct admission *admission;
    bool owns_admission;
    struct admission_callbacks callbacks;
    struct admission_source *sources;
    TAILQ_HEAD(, admission_source) waiting; /* least recently served first */
    TAILQ_ENTRY(admission_queue) in_line;
};

struct admission {
    size_t assumed_tls_bytes; /* see admission_assume_tls_memory() */
    struct admission_options options;
    struct loop *loop;
    struct clock_port clock;
    struct loop_timer *timer;
    TAILQ_HEAD(, admission_queue) queues; /* least recently served first */
    struct applicant *current;            /* whose step is running; NULL once it has left */
    size_t waiting_count, charged_bytes;
    uint64_t repaid_us;      /* time at which past steps are within their fraction again */
    uint64_t interrupted_us; /* end of the last slice if it left work undone, otherwise 0 */
};

/* ---- applicants ------------------------------------------------------------------------------ */

static struct in6_addr key_of(const struct socket_address *a)
{
    struct in6_addr key = {0};
    const struct sockaddr_in *v4 = (const void *)&a->storage;
    const struct sockaddr_in6 *v6 = (const void *)&a->storage;
    if (a->storage.ss_family == AF_INET6) {
        key = v6->sin6_addr;
    } else if (a->storage.ss_family == AF_INET) {
        memcpy(&key, &v4->sin_addr, sizeof v4->sin_addr);
    }
    return key;
}

void applicant_enter(struct applicant *p, struct admission_queue *q,
                     const struct socket_address *from, void *connection)
{
    ASSERT(p->source == NULL);
    const struct in6_addr key = key_of(from);
    struct admission_source *s;
    HASH_FIND(hh, q->sources, &key, sizeof key, s);
    if (s == NULL) {
        s = NEW(struct admission_source);
        *s = (struct admission_source){.key = key, .address = *from, .queue = q};
        TAILQ_INIT(&s->all);
        TAILQ_INIT(&s->waiting);
        HASH_ADD(hh, q->sources, key, sizeof key, s);
    }
    *p = (struct applicant){.source = s, .connection = connection};
    TAILQ_INSERT_TAIL(&s->all, p, by_age);
    s->unserved_count++;
}

/* Recomputes the charge of an applicant. If that exceeds the capacity, schedules the evictions. */
static void update_charge(struct applicant *p)
{
    struct admission *a = p->source->queue->admission;
    size_t bytes = p->tls_bytes + p->buffer_bytes;
    if (p->is_served) {
        bytes -= min_u64(bytes, ORDINARY_BYTES);
    }
    p->source->charged_bytes = p->source->charged_bytes - p->charged_bytes + bytes;
    a->charged_bytes = a->charged_bytes - p->charged_bytes + bytes;
    p->charged_bytes = bytes;
    if (a->charged_bytes > a->options.capacity_bytes) {
        loop_schedule(a->loop, LOOP_INTAKE);
    }
}

void applicant_report(struct applicant *p, size_t buffer_bytes, bool is_served)
{
    if (p->source == NULL) {
        return;
    }
    if (is_served && !p->is_served) {
        p->source->unserved_count--;
    } else if (!is_served && p->is_served) {
        p->source->unserved_count++;
    }
    p->is_served = is_served;
    p->buffer_bytes = buffer_bytes;
    update_charge(p);
}

void applicant_request_step(struct applicant *p)
{
    struct admission_source *s = p->source;
    if (p->is_waiting) {
        return;
    }
    if (TAILQ_EMPTY(&s->waiting)) {
        TAILQ_INSERT_TAIL(&s->queue->waiting, s, in_line);
    }
    /* Logins in progress finish before others start. Otherwise, a burst of honest clients behind
     * one address would hold the memory for all of its handshakes at once. */
    if (p->steps > 0 && p->steps < LOGIN_STEPS) {
        TAILQ_INSERT_HEAD(&s->waiting, p, in_line);
    } else {
        TAILQ_INSERT_TAIL(&s->waiting, p, in_line);
    }
    p->is_waiting = true;
    s->queue->admission->waiting_count++;
    loop_schedule(s->queue->admission->loop, LOOP_INTAKE);
}

static void stop_waiting(struct applicant *p)
{
    struct admission_source *s = p->source;
    p->is_waiting = false;
    s->queue->admission->waiting_count--;
    TAILQ_REMOVE(&s->waiting, p, in_line);
    if (TAILQ_EMPTY(&s->waiting)) {
        TAILQ_REMOVE(&s->queue->waiting, s, in_line);
    }
}

void applicant_leave(struct applicant *p)
{
    struct admission_source *s = p->source;
    if (s == NULL) {
        return;
    }
    if (p->is_waiting) {
        stop_waiting(p);
    }
    if (s->queue->admission->current == p) {
        s->queue->admission->current = NULL;
    }
    p->tls_bytes = p->buffer_bytes = 0;
    update_charge(p);
    if (!p->is_served) {
        s->unserved_count--;
    }
    TAILQ_REMOVE(&s->all, p, by_age);
    p->source = NULL;
    if (TAILQ_EMPTY(&s->all)) {
        HASH_DEL(s->queue->sources, s);
        free(s);
    }
}

/* ---- eviction -------------------------------------------------------------------------------- */

bool admission_queue_evict(struct admission_queue *q)
{
    struct admission_source *largest = q->sources;
    for (struct admission_source *s = q->sources; s != NULL; s = s->hh.next) {
        if (s->unserved_count > largest->unserved_count) {
            largest = s;
        }
    }
    if (largest == NULL || largest->unserved_count == 0) {
        return false;
    }
    struct applicant *p = TAILQ_FIRST(&largest->all);
    while (p->is_served) {
        p = TAILQ_NEXT(p, by_age);
    }
    q->callbacks.on_evict(p->connection);
    return true;
}

/* Returns the source that is charged for the most memory. Sizes are compared in units of
 * COMPARISON_BYTES, and a tie selects the oldest source of the listener that has the most sources.
 * Otherwise, many addresses that each hold slightly less than an honest handshake would displace
 * every such handshake. */
static struct admission_source *find_largest_source(const struct admission *a)
{
    struct admission_source *largest = NULL;
    size_t largest_units = 0;
    const struct admission_queue *q;
    TAILQ_FOREACH (q, &a->queues, in_line) {
        for (struct admission_source *s = q->sources; s != NULL; s = s->hh.next) {
            size_t units = (s->charged_bytes + COMPARISON_BYTES - 1) / COMPARISON_BYTES;
            bool wins_tie = largest != NULL && units == largest_units &&
                            HASH_COUNT(q->sources) > HASH_COUNT(largest->queue->sources);
            if (units > largest_units || wins_tie) {
                largest = s;
                largest_units = units;
            }
        }
    }
    ASSERT(largest != NULL);
    return largest;
}

static void enforce_capacity(struct admission *a)
{
    while (a->charged_bytes > a->options.capacity_bytes) {
        struct admission_source *s = find_largest_source(a);
        struct applicant *p = TAILQ_FIRST(&s->all);
        while (p->charged_bytes == 0) {
            p = TAILQ_NEXT(p, by_age);
        }
        if (a->options.on_eviction != NULL) {
            char text[ADDRESS_TEXT_MAX];
            a->options.on_eviction(a->options.ctx, socket_address_text(&s->address, text));
        }
        s->queue->callbacks.on_evict(p->connection);
    }
}

/* ---- steps ----------------------------------------------------------------------------------- */

/* Dequeues the next applicant, and moves its listener and its address to the back. */
static struct applicant *take_next(struct admission *a)
{
    struct admission_queue *q = TAILQ_FIRST(&a->queues);
    while (TAILQ_EMPTY(&q->waiting)) {
        q = TAILQ_NEXT(q, in_line);
    }
    TAILQ_REMOVE(&a->queues, q, in_line);
    TAILQ_INSERT_TAIL(&a->queues, q, in_line);
    struct admission_source *s = TAILQ_FIRST(&q->waiting);
    TAILQ_REMOVE(&q->waiting, s, in_line);
    TAILQ_INSERT_TAIL(&q->waiting, s, in_line);
    struct applicant *p = TAILQ_FIRST(&s->waiting);
    stop_waiting(p);
    return p;
}

static void run_step(struct admission *a)
{
    struct applicant *p = take_next(a);
    a->current = p;
    int64_t tls_bytes = (int64_t)p->tls_bytes;
    p->steps++;
    tls_memory_count(&tls_bytes);
    p->source->queue->callbacks.on_step(p->connection);
    tls_memory_count(NULL);
    if (a->current != NULL) { /* Otherwise the applicant has left, and may have been freed. */
        /* The count can be negative, because a step may free what was allocated between steps. */
        p->tls_bytes = max_u64(tls_bytes > 0 ? (size_t)tls_bytes : 0, a->assumed_tls_bytes);
        update_charge(p);
        a->current = NULL;
    }
    enforce_capacity(a);
}

/* Records the time that a slice has used. To stay within their fraction, steps owe the loop's other
 * work TIME_DIVISOR - 1 times as much. That debt is capped, because a process that was suspended
 * during a step must not refuse clients for as long again. */
static void charge_time(struct admission *a, uint64_t start_us, uint64_t used_us)
{
    uint64_t owed_us = (TIME_DIVISOR - 1) * min_u64(used_us, PERIOD_US);
    a->repaid_us = max_u64(a->repaid_us, start_us) + used_us + owed_us;
}

/* Runs steps for as long as the loop's other work has taken since the last slice. A lightly loaded
 * node thus keeps its latency, and a saturated one still accepts clients. */
static void run_slice(struct admission *a, uint64_t start_us)
{
    uint64_t other_work_us = a->interrupted_us != 0 ? start_us - a->interrupted_us : 0;
    uint64_t slice_us = min_u64(max_u64(other_work_us, SLICE_US_MIN), SLICE_US_MAX);
    uint64_t used_us;
    do {
        run_step(a);
        used_us = clock_now_us(&a->clock) - start_us;
    } while (a->waiting_count > 0 && used_us < slice_us);
    charge_time(a, start_us, used_us);
    a->interrupted_us = 0;
    if (a->waiting_count > 0) {
        a->interrupted_us = start_us + used_us;
        loop_skip_wait(a->loop);
    }
}

static void on_intake(void *ctx)
{
    struct admission *a = ctx;
    enforce_capacity(a);
    if (a->waiting_count == 0) {
        return;
    }
    uint64_t now_us = clock_now_us(&a->clock);
    /* Steps may run ahead of their fraction by one period. Beyond that, they pause. */
    if (a->repaid_us <= now_us + PERIOD_US) {
        run_slice(a, now_us);
    } else {
        a->interrupted_us = 0;
        loop_timer_set(a->timer, a->repaid_us - now_us - PERIOD_US);
    }
}

static void on_timer(void *ctx)
{
    const struct admission *a = ctx;
    loop_schedule(a->loop, LOOP_INTAKE);
}

/* ---- lifecycle ------------------------------------------------------------------------------- */

struct admission *admission_new(struct loop *loop, const struct admission_options *options)
{
    struct admission *a = NEW(struct admission);
    a->options = *options;
    a->loop = loop;
    a->clock = loop_clock();
    a->timer = loop_timer_new(loop, on_timer, a);
    TAILQ_INIT(&a->queues);
    loop_at_round_end(loop, LOOP_INTAKE, on_intake, a);
    return a;
}

void admission_assume_tls_memory(struct admission *a)
{
    a->assumed_tls_bytes = SCREENED_HANDSHAKE_BYTES;
}

void admission_free(struct admission *a)
{
    if (a != NULL) {
        ASSERT(TAILQ_EMPTY(&a->queues));
        loop_at_round_end_remove(a->loop, LOOP_INTAKE, on_intake, a);
        loop_timer_free(a->timer);
        free(a);
    }
}

struct admission_queue *admission_queue_new(struct loop *loop, struct admission *shared,
                                            const struct admission_callbacks *callbacks)
{
    static const struct admission_options unlimited = {.capacity_bytes = SIZE_MAX};
    struct admission_queue *q = NEW(struct admission_queue);
    q->owns_admission = shared == NULL;
    q->admission = shared != NULL ? shared : admission_new(loop, &unlimited);
    q->callbacks = *callbacks;
    TAILQ_INIT(&q->waiting);
    TAILQ_INSERT_TAIL(&q->admission->queues, q, in_line);
    return q;
}

void admission_queue_free(struct admission_queue *q)
{
    ASSERT(q->sources == NULL);
    TAILQ_REMOVE(&q->admission->queues, q, in_line);
    if (q->owns_admission) {
        admission_free(q->admission);
    }
    free(q);
}
