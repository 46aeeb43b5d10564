#include "checker/linearizability.h"

#include <stdlib.h>

#include "base/assert.h"
#include "checker/linearizability_internal.h"

static const struct lin_limits default_limits = {
    .steps_max = 200 * 1000 * 1000,
    .memory_max_bytes = (size_t)1 << 30,
};

struct check {
    const struct history *history;
    const struct history_operation *operations;
    const struct lin_model *model;
    struct lin_budget budget;
    struct lin_verdict *verdict;
    uint32_t *sorted; /* operation indexes, sorted by key and then by invocation */
    bool gave_up;
};

/* ---- prefix minimization --------------------------------------------------------------------- */

/* Truncates the partition to its first `events` events and checks it. The outcome has no order. */
static struct lin_outcome search_prefix(struct check *c, struct lin_partition *part,
                                        uint32_t events)
{
    struct lin_outcome outcome;
    part->events = events;
    lin_search(part, &c->budget, &outcome);
    free(outcome.order);
    outcome.order = NULL;
    return outcome;
}

/* Returns the partition's last operation to return within [0, events), or UINT32_MAX. */
static uint32_t last_return(const struct check *c, const struct lin_partition *part,
                            uint32_t events)
{
    uint32_t found = UINT32_MAX;
    for (uint32_t i = 0; i < part->operations_count; i++) {
        const struct history_operation *o = &c->operations[part->operations[i]];
        if (o->returned < events &&
            (found == UINT32_MAX || o->returned > c->operations[found].returned)) {
            found = part->operations[i];
        }
    }
    return found;
}

/* Truncates a partition to its shortest illegal prefix and returns the operation that ends it.
 * Binary search works because every extension of an illegal prefix is illegal. frontier comes from
 * the search that found the partition illegal; see struct lin_outcome. */
static uint32_t find_shortest(struct check *c, struct lin_partition *part, uint32_t frontier,
                              bool *is_shortest)
{
    uint32_t legal = frontier, illegal = part->events; /* lengths of prefixes */
    bool gave_up = false;
    /* The prefix usually ends at the frontier. */
    uint32_t guess = frontier + 1;
    while (legal + 1 < illegal && !gave_up) {
        struct lin_outcome o = search_prefix(c, part, guess);
        gave_up = o.result == LIN_GAVE_UP;
        if (o.result == LIN_ILLEGAL) {
            illegal = guess;
            legal = o.frontier > legal ? o.frontier : legal;
        } else {
            legal = guess;
        }
        guess = legal + (illegal - legal) / 2;
    }
    /* Only a return in this partition can change the result. */
    uint32_t operation = last_return(c, part, illegal);
    ASSERT(operation != UINT32_MAX);
    part->events = c->operations[operation].returned + 1;
    *is_shortest = !gave_up;
    return operation;
}

/* ---- partitions ------------------------------------------------------------------------------ */

struct by_key {
    uint32_t key, number;
};

static int compare_keys(const void *a, const void *b)
{
    const struct by_key *x = a, *y = b;
    if (x->key != y->key) {
        return x->key < y->key ? -1 : 1;
    }
    return x->number < y->number ? -1 : x->number > y->number;
}

static uint32_t partition_key(const struct check *c, uint32_t operation)
{
    return c->model->by_key ? c->operations[operation].key : 0;
}

static void sort_by_key(struct check *c, uint32_t count)
{
    struct by_key *all = lin_alloc_array(count, sizeof *all);
    for (uint32_t i = 0; i < count; i++) {
        all[i] = (struct by_key){.key = partition_key(c, i), .number = i};
    }
    qsort(all, count, sizeof *all, compare_keys);
    c->sorted = lin_alloc_array(count, sizeof *c->sorted);
    for (uint32_t i = 0; i < count; i++) {
        c->sorted[i] = all[i].number;
    }
    free(all);
}

/* Checks a partition, stopping at the shortest illegal prefix found so far. If it has a shorter
 * one, updates the verdict and stores the truncated partition in *worst. */
static void check_partition(struct check *c, struct lin_partition *part,
                            struct lin_partition *worst)
{
    if (c->verdict->result == LIN_ILLEGAL) {
        part->events = c->verdict->events;
    }
    struct lin_outcome outcome = search_prefix(c, part, part->events);
    if (outcome.result == LIN_GAVE_UP) {
        c->gave_up = true;
    } else if (outcome.result == LIN_ILLEGAL) {
        c->verdict->result = LIN_ILLEGAL;
        c->verdict->operation = find_shortest(c, part, outcome.frontier, &c->verdict->is_shortest);
        c->verdict->events = part->events;
        *worst = *part;
    }
}

static void check_partitions(struct check *c, uint32_t count, struct lin_partition *worst)
{
    uint32_t events;
    history_events(c->history, &events);
    for (uint32_t lo = 0, hi; lo < count; lo = hi) {
        hi = lo + 1;
        while (hi < count && partition_key(c, c->sorted[hi]) == partition_key(c, c->sorted[lo])) {
            hi++;
        }
        struct lin_partition part = {
            .history = c->history,
            .model = c->model,
            .operations = c->sorted + lo,
            .operations_count = hi - lo,
            .events = events,
            .probe = UINT32_MAX,
        };
        check_partition(c, &part, worst);
    }
}

/* ---- the verdict ----------------------------------------------------------------------------- */

/* Explains the operation that ends the illegal prefix. If that operation failed, the real anomaly
 * is that another one observed its effect. It is then reported and removed, and the partition is
 * minimized again, until the observer ends the prefix. */
static void explain_operation(struct check *c, const struct lin_partition *worst)
{
    uint32_t *others = lin_alloc_array(worst->operations_count, sizeof *others);
    struct lin_partition part = *worst;
    struct lin_outcome outcome = {.result = LIN_ILLEGAL};
    uint32_t operation = c->verdict->operation;
    while (outcome.result == LIN_ILLEGAL && c->operations[operation].outcome == HISTORY_FAILED) {
        lin_explain_failure(&part, operation, &c->verdict->explanation);
        uint32_t kept = 0;
        for (uint32_t i = 0; i < part.operations_count; i++) {
            if (part.operations[i] != operation) {
                others[kept++] = part.operations[i];
            }
        }
        part.operations = others;
        part.operations_count = kept;
        outcome = search_prefix(c, &part, part.events);
        if (outcome.result == LIN_ILLEGAL) {
            bool is_shortest;
            operation = find_shortest(c, &part, outcome.frontier, &is_shortest);
        }
    }
    if (outcome.result == LIN_ILLEGAL) {
        lin_explain(&part, operation, &c->budget, &c->verdict->explanation);
    }
    free(others);
}

static void explain(struct check *c, const struct lin_partition *worst)
{
    struct lin_verdict *v = c->verdict;
    explain_operation(c, worst);
    uint32_t count;
    const struct history_event *events = history_events(c->history, &count);
    buffer_add_format(
        &v->explanation, "the %sillegal prefix has %u of %u events; it ends at %s %llu\n",
        v->is_shortest ? "shortest " : "", v->events, count, history_position_label(c->history),
        (unsigned long long)events[v->events - 1].position);
}

static enum err reject_unknown_functions(const struct check *c, uint32_t count)
{
    static const char *const names[] = {"read", "write", "cas", "append"};
    uint32_t events_count;
    const struct history_event *events = history_events(c->history, &events_count);
    for (uint32_t i = 0; i < count; i++) {
        const struct history_operation *o = &c->operations[i];
        if (!c->model->supports(o->function)) {
            buffer_add_format(&c->verdict->explanation, "%s %llu: the %s model does not support %s",
                              history_position_label(c->history),
                              (unsigned long long)events[o->invoked].position, c->model->name,
                              names[o->function]);
            return ERR_INVALID;
        }
    }
    return ERR_OK;
}

enum err linearizable_check(const struct history *h, const struct lin_model *m,
                            const struct lin_limits *limits, struct lin_verdict *verdict)
{
    uint32_t count;
    struct check c = {.history = h,
                      .operations = history_operations(h, &count),
                      .model = m,
                      .budget.limits = limits != NULL ? *limits : default_limits,
                      .verdict = verdict};
    struct lin_limits *l = &c.budget.limits;
    if (l->steps_max == 0) {
        l->steps_max = default_limits.steps_max;
    }
    if (l->memory_max_bytes == 0) {
        l->memory_max_bytes = default_limits.memory_max_bytes;
    }
    *verdict = (struct lin_verdict){.result = LIN_LEGAL};
    enum err e = reject_unknown_functions(&c, count);
    if (e != ERR_OK) {
        return e;
    }
    struct lin_partition worst = {0};
    sort_by_key(&c, count);
    check_partitions(&c, count, &worst);
    if (verdict->result == LIN_ILLEGAL) {
        verdict->is_shortest = verdict->is_shortest && !c.gave_up;
        explain(&c, &worst);
    } else if (c.gave_up) {
        verdict->result = LIN_GAVE_UP;
        buffer_add_format(
            &verdict->explanation,
            "no result within %llu steps and %zu MB: too many concurrent operations\n",
            (unsigned long long)l->steps_max, l->memory_max_bytes >> 20);
    }
    verdict->steps = c.budget.steps;
    free(c.sorted);
    return ERR_OK;
}

void lin_verdict_close(struct lin_verdict *v)
{
    buffer_close(&v->explanation);
    *v = (struct lin_verdict){0};
}
