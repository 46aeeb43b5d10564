/* Depth-first search for a linearization (Wing & Gong 1993) with memoization (Lowe 2017, "Testing
 * for linearizability"). Any operation invoked before the earliest pending return may be placed
 * next.
 *
 * These pruning rules preserve completeness:
 * - A legal pure operation is placed immediately.
 * - Among equivalent operations, the first to return is placed first.
 * - An unknown operation is placed only if it affects the next operation.
 * - A configuration is skipped if one with a subset of its unknown operations was visited.
 * - An unobservable write and its reads between two dead states need no alternatives.
 * - The model merges indistinguishable states and detects dead ends.
 *
 * Update the correctness argument of a rule together with the rule. test_linearizability_exact.c
 * compares the checker with an exhaustive search. */
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "checker/linearizability_internal.h"
#include "checker/linearizability_list.h"

/* A search step: one operation and the pure operations placed after it. */
struct frame {
    uint32_t operation;
    uint32_t order_count_before;
    lin_state state_before;
    lin_state pre_unknown_before; /* see struct search */
    bool is_final;                /* skip alternatives when backtracking */
};

struct search {
    const struct lin_model *model;
    void *model_data; /* the result of model->prepare() */
    /* Operations with known outcomes precede those with unknown outcomes. Each group is sorted by
     * invocation time. */
    struct lin_operation *operations;
    uint32_t known_count, count;

    /* The unplaced operations. List heads are numbered from count upward, so a node below count is
     * an operation. */
    struct lin_list waiting; /* sorted by invocation time; one list per outcome (known, unknown) */
    struct lin_list returns; /* operations with known outcomes, sorted by return time */
    struct lin_list kinds;   /* one list per kind, sorted by return time; unknown outcomes last */
    uint32_t known_left;

    /* Per known operation, the number of operations invoked before it returned. */
    uint32_t *known_before, *unknown_before;
    uint64_t *placed_known;   /* one bit per operation with a known outcome */
    uint64_t *placed_unknown; /* one bit per operation with an unknown outcome, numbered from 0 */

    lin_state state;
    /* If the last operation placed has an unknown outcome and has not been observed yet, this is
     * the state before that operation; otherwise it is LIN_NO_STATE. The next operation must behave
     * differently in this state than in the current one. */
    lin_state pre_unknown;

    uint32_t *order; /* the placed operations */
    uint32_t order_count;
    struct frame *frames;
    uint32_t depth;

    struct lin_memo *memo;
    struct lin_budget *budget;
    bool gave_up;
    uint32_t frontier; /* the highest deadline() of any visited configuration */
};

/* These return the heads of the two lists in `waiting`. */
static uint32_t known_head(const struct search *s)
{
    return s->count;
}

static uint32_t unknown_head(const struct search *s)
{
    return s->count + 1;
}

static uint32_t returns_head(const struct search *s)
{
    return s->count;
}

static uint32_t kind_head(const struct search *s, uint32_t kind)
{
    return s->count + kind;
}

static bool is_head(const struct search *s, uint32_t node)
{
    return node >= s->count;
}

static bool is_known(const struct search *s, uint32_t operation)
{
    return operation < s->known_count;
}

/* ---- preparing ------------------------------------------------------------------------------- */

/* Converts a history operation for the search. Returns false if it can be omitted. */
static bool convert_operation(const struct lin_partition *part, uint32_t number,
                              struct lin_operation *out)
{
    uint32_t count;
    const struct history_operation *o = &history_operations(part->history, &count)[number];
    bool returned = o->returned < part->events;
    *out = (struct lin_operation){
        .number = number,
        .function = o->function,
        .known = returned,
        .value = o->value,
        .expected = o->expected,
        .invoked = o->invoked,
        .returned = returned ? o->returned : UINT32_MAX,
    };
    if (number == part->probe) {
        ASSERT(returned);
        out->function = HISTORY_READ;
        out->value = part->probe_value;
        return true;
    }
    if (o->invoked >= part->events || (returned && o->outcome == HISTORY_FAILED)) {
        return false;
    }
    /* A read without a result neither changes nor constrains the state. */
    return returned || o->function != HISTORY_READ;
}

static void add_operations(struct search *s, const struct lin_partition *part, bool known)
{
    for (uint32_t i = 0; i < part->operations_count; i++) {
        struct lin_operation o;
        if (convert_operation(part, part->operations[i], &o) && o.known == known) {
            s->operations[s->count++] = o;
        }
    }
}

static void collect(struct search *s, const struct lin_partition *part)
{
    s->operations = lin_alloc_array(part->operations_count, sizeof *s->operations);
    add_operations(s, part, true);
    s->known_count = s->count;
    add_operations(s, part, false);
}

struct by_return {
    uint32_t returned, operation;
};

static int compare_returns(const void *a, const void *b)
{
    const struct by_return *x = a, *y = b;
    return x->returned < y->returned ? -1 : x->returned > y->returned;
}

/* Counts the operations in the sorted range [lo, hi) that were invoked before event. */
static uint32_t count_before(const struct search *s, uint32_t lo, uint32_t hi, uint32_t event)
{
    uint32_t first = lo;
    while (lo < hi) {
        uint32_t middle = lo + (hi - lo) / 2;
        if (s->operations[middle].invoked < event) {
            lo = middle + 1;
        } else {
            hi = middle;
        }
    }
    return lo - first;
}

/* Returns true for an unknown operation with no observable effect. */
static bool is_useless(const struct lin_operation *o)
{
    return !o->known && (o->pure || o->writes == LIN_DEAD);
}

static void make_lists(struct search *s)
{
    uint32_t n = s->count;
    lin_list_init(&s->waiting, n, 2);
    lin_list_init(&s->returns, n, 1);
    lin_list_init(&s->kinds, n, n);
    struct by_return *sorted = lin_alloc_array(n, sizeof *sorted);
    for (uint32_t i = 0; i < n; i++) {
        if (!is_useless(&s->operations[i])) {
            lin_list_add(&s->waiting, is_known(s, i) ? known_head(s) : unknown_head(s), i);
        }
        sorted[i] = (struct by_return){s->operations[i].returned, i};
    }
    qsort(sorted, s->known_count, sizeof *sorted, compare_returns);
    for (uint32_t i = 0; i < n; i++) {
        uint32_t o = sorted[i].operation;
        if (is_known(s, o)) {
            lin_list_add(&s->returns, returns_head(s), o);
        }
        lin_list_add(&s->kinds, kind_head(s, s->operations[o].kind), o);
    }
    free(sorted);
}

static void search_init(struct search *s, const struct lin_partition *part,
                        struct lin_budget *budget)
{
    *s = (struct search){.model = part->model, .budget = budget, .pre_unknown = LIN_NO_STATE};
    collect(s, part);
    s->known_left = s->known_count;
    s->model_data = s->model->prepare(part->history, s->operations, s->count);
    make_lists(s);
    size_t n = s->count, known = s->known_count;
    s->known_before = lin_alloc_array(known, sizeof *s->known_before);
    s->unknown_before = lin_alloc_array(known, sizeof *s->unknown_before);
    for (uint32_t i = 0; i < s->known_count; i++) {
        uint32_t returned = s->operations[i].returned;
        s->known_before[i] = count_before(s, 0, s->known_count, returned);
        s->unknown_before[i] = count_before(s, s->known_count, s->count, returned);
    }
    s->placed_known = alloc_zeroed(known / 64 + 1, sizeof *s->placed_known);
    s->placed_unknown = alloc_zeroed((n - known) / 64 + 1, sizeof *s->placed_unknown);
    s->order = lin_alloc_array(n, sizeof *s->order);
    s->frames = lin_alloc_array(n, sizeof *s->frames);
    s->memo = lin_memo_new(budget->limits.memory_max_bytes);
    s->state = s->model->initial(s->model_data);
}

static void search_close(struct search *s)
{
    lin_memo_free(s->memo);
    s->model->close(s->model_data);
    free(s->operations);
    lin_list_close(&s->waiting);
    lin_list_close(&s->returns);
    lin_list_close(&s->kinds);
    free(s->known_before);
    free(s->unknown_before);
    free(s->placed_known);
    free(s->placed_unknown);
    free(s->order);
    free(s->frames);
}

/* ---- placement ------------------------------------------------------------------------------- */

static void flip_bit(struct search *s, uint32_t operation)
{
    bool known = is_known(s, operation);
    uint32_t bit = known ? operation : operation - s->known_count;
    uint64_t *bitmap = known ? s->placed_known : s->placed_unknown;
    bitmap[bit / 64] ^= UINT64_C(1) << bit % 64;
}

static void place(struct search *s, uint32_t operation)
{
    lin_list_remove(&s->waiting, operation);
    lin_list_remove(&s->kinds, operation);
    if (is_known(s, operation)) {
        lin_list_remove(&s->returns, operation);
        s->known_left--;
    }
    flip_bit(s, operation);
    s->model->place(s->model_data, operation);
    s->order[s->order_count++] = operation;
}

static void unplace_last(struct search *s)
{
    uint32_t operation = s->order[--s->order_count];
    s->model->unplace(s->model_data, operation);
    flip_bit(s, operation);
    if (is_known(s, operation)) {
        lin_list_restore(&s->returns, operation);
        s->known_left++;
    }
    lin_list_restore(&s->kinds, operation);
    lin_list_restore(&s->waiting, operation);
}

/* Returns the earliest pending return. The next operation must be invoked before it. */
static uint32_t deadline(const struct search *s)
{
    uint32_t first = s->returns.next[returns_head(s)];
    return first == returns_head(s) ? UINT32_MAX : s->operations[first].returned;
}

/* Places all currently legal pure operations, and then normalizes the state. Returns true if it
 * placed any. */
static bool place_pure(struct search *s)
{
    uint32_t before = s->order_count, next;
    lin_state same;
    for (uint32_t i = s->waiting.next[known_head(s)]; !is_head(s, i); i = next) {
        const struct lin_operation *o = &s->operations[i];
        next = s->waiting.next[i];
        if (o->invoked > deadline(s)) {
            break;
        }
        s->budget->steps++;
        if (o->pure && s->model->step(s->model_data, s->state, o, &same)) {
            place(s, i);
        }
    }
    s->state = s->model->normalize(s->model_data, s->state);
    return s->order_count > before;
}

/* ---- candidate selection --------------------------------------------------------------------- */

/* Returns true if an equivalent candidate returns earlier. */
static bool has_earlier_equivalent(const struct search *s, uint32_t operation)
{
    uint32_t limit = deadline(s);
    for (uint32_t i = s->kinds.prev[operation]; !is_head(s, i); i = s->kinds.prev[i]) {
        if (s->operations[i].invoked < limit) {
            return true;
        }
    }
    return false;
}

/* Returns true if o has the same result without the preceding unknown operation. */
static bool is_unknown_redundant(const struct search *s, const struct lin_operation *o,
                                 lin_state to)
{
    lin_state without;
    return s->pre_unknown != LIN_NO_STATE &&
           s->model->step(s->model_data, s->pre_unknown, o, &without) && without == to;
}

/* Tries to place an operation next. Returns false if it is illegal or pruned. */
static bool try_operation(struct search *s, uint32_t operation)
{
    const struct lin_operation *o = &s->operations[operation];
    struct frame f = {.operation = operation,
                      .order_count_before = s->order_count,
                      .state_before = s->state,
                      .pre_unknown_before = s->pre_unknown};
    lin_state to;
    s->budget->steps++;
    if (!s->model->step(s->model_data, s->state, o, &to)) {
        return false;
    }
    const bool can_be_omitted = !o->known && to == s->state;
    if (can_be_omitted || is_unknown_redundant(s, o, to) || has_earlier_equivalent(s, operation)) {
        return false;
    }
    /* The model judges a state by the operations that remain, so this one is placed first. An
     * unknown operation whose result nothing can observe is better left out. */
    place(s, operation);
    if (s->model->is_dead_end(s->model_data, f.state_before, to) ||
        (!o->known && s->model->normalize(s->model_data, to) == LIN_DEAD)) {
        unplace_last(s);
        return false;
    }
    s->state = to;
    const bool is_observed = place_pure(s);
    s->pre_unknown = o->known || is_observed ? LIN_NO_STATE : f.state_before;
    /* Between two dead states, an operation that nothing else can observe cannot affect the rest of
     * the order, so no other choice here would succeed where this one fails. */
    f.is_final = f.state_before == LIN_DEAD && s->state == LIN_DEAD &&
                 s->model->is_unobservable(s->model_data, operation);
    s->frames[s->depth++] = f;
    return true;
}

/* Places the first viable candidate that follows a node in its `waiting` list. */
static bool try_following(struct search *s, uint32_t node)
{
    const uint32_t limit = deadline(s);
    for (uint32_t i = s->waiting.next[node]; !is_head(s, i) && s->operations[i].invoked < limit;
         i = s->waiting.next[i]) {
        if (try_operation(s, i)) {
            return true;
        }
    }
    return false;
}

/* Places the first viable candidate. Known operations are tried before unknown ones. Returns false
 * if there is none. */
static bool try_first(struct search *s)
{
    return try_following(s, known_head(s)) || try_following(s, unknown_head(s));
}

/* Like try_first(), but continues after a candidate that has failed. */
static bool try_next(struct search *s, uint32_t failed)
{
    if (try_following(s, failed)) {
        return true;
    }
    return is_known(s, failed) && try_following(s, unknown_head(s));
}

/* Backtracks to the next alternative. Returns false if the search is exhausted. */
static bool backtrack(struct search *s)
{
    while (s->depth > 0) {
        const struct frame f = s->frames[--s->depth];
        while (s->order_count > f.order_count_before) {
            unplace_last(s);
        }
        s->state = f.state_before;
        s->pre_unknown = f.pre_unknown_before;
        if (!f.is_final && try_next(s, f.operation)) {
            return true;
        }
    }
    return false;
}

/* ---- the search ------------------------------------------------------------------------------ */

/* Returns the key of the current configuration in the memo. It points into the bitmaps. */
static struct lin_configuration current_configuration(const struct search *s)
{
    uint32_t first = s->waiting.next[known_head(s)];
    uint32_t due = s->returns.next[returns_head(s)];
    /* The known operations before `first` are all placed, and no operation that was invoked after
     * the return of `due` is. Only the words of the bitmaps between those bounds are recorded. */
    ASSERT(first < s->known_before[due]);
    uint32_t word = first / 64, unknown = s->unknown_before[due];
    return (struct lin_configuration){
        .state = s->state,
        .known_first = word,
        .known_words = (s->known_before[due] - 1) / 64 - word + 1,
        .known = s->placed_known + word,
        .unknown_words = (unknown + 63) / 64,
        .unknown = s->placed_unknown,
    };
}

/* Records the current configuration, advances the frontier, and sets gave_up at a limit. Returns
 * false if the configuration was already explored or does not fit. */
static bool visit(struct search *s)
{
    uint32_t limit = deadline(s);
    if (limit > s->frontier) {
        s->frontier = limit;
    }
    struct lin_configuration c = current_configuration(s);
    enum lin_memo_result result = lin_memo_visit(s->memo, &c, &s->budget->steps);
    if (result == LIN_MEMO_FULL || s->budget->steps > s->budget->limits.steps_max) {
        s->gave_up = true;
    }
    return result == LIN_MEMO_NEW;
}

static enum lin_result run(struct search *s)
{
    place_pure(s);
    if (s->known_left > 0 && s->model->is_dead_end(s->model_data, LIN_NO_STATE, s->state)) {
        return LIN_ILLEGAL;
    }
    while (s->known_left > 0) {
        bool is_new = visit(s);
        if (s->gave_up) {
            return LIN_GAVE_UP;
        }
        if (is_new && try_first(s)) {
            continue;
        }
        if (!backtrack(s)) {
            return LIN_ILLEGAL;
        }
    }
    return LIN_LEGAL;
}

void lin_search(const struct lin_partition *part, struct lin_budget *budget,
                struct lin_outcome *out)
{
    struct search s;
    search_init(&s, part, budget);
    *out = (struct lin_outcome){.result = run(&s), .frontier = s.frontier};
    if (out->result == LIN_LEGAL) {
        out->order_count = s.order_count;
        out->order = lin_alloc_array(s.order_count, sizeof *out->order);
        for (uint32_t i = 0; i < s.order_count; i++) {
            out->order[i] = s.operations[s.order[i]].number;
        }
    }
    search_close(&s);
}
