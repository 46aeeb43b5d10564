/* The register and kv models.
 *
 * The observed values of a partition are those returned by reads or expected by compare-and-sets,
 * in sorted order. A value gets its own state only if it is a prefix of an observed value (or
 * equals one, without appends). All other values are LIN_DEAD. A state is encoded as the first
 * observed value with that prefix and the prefix length, so the number of states does not depend on
 * the number of append orders. */
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/match.h"
#include "checker/linearizability_internal.h"
#include "checker/linearizability_list.h"

#define NOTHING UINT32_MAX /* in place of the index of an observed value */
#define NEVER   UINT32_MAX /* in place of an event; later than all of them */

struct register_part {
    const struct history *history;
    const struct lin_operation *operations;
    uint32_t count;
    bool nil_is_empty;
    bool appends; /* The partition contains an append. */

    struct bytes *observed; /* sorted, distinct; nil first */
    uint32_t observed_count;

    /* The remaining fields track unplaced operations. */
    uint32_t *reader_counts; /* number of known readers per observed value */
    /* known_readers, writers and readers have one list per observed value; see value_head(). With
     * appends, known_readers and writers are single lists, as overwriters always is. */
    struct lin_list known_readers; /* known readers, by return */
    /* Operations that write observable values, sorted by invocation time. */
    struct lin_list writers;
    struct lin_list readers;     /* all readers, by invocation */
    struct lin_list overwriters; /* known writers, by return */
    uint32_t *visible_until;     /* per operation: last event at which its write can be visible */
};

/* ---- values and states ----------------------------------------------------------------------- */

static int compare_values(const void *a, const void *b)
{
    const struct bytes *x = a, *y = b;
    if ((x->data == NULL) != (y->data == NULL)) {
        return x->data == NULL ? -1 : 1;
    }
    return bytes_compare(*x, *y);
}

static struct bytes value_of(const struct register_part *p, uint32_t number)
{
    struct bytes v = history_value(p->history, number);
    return v.data == NULL && p->nil_is_empty ? bytes_of("", 0) : v;
}

/* Returns the state for the first `size` bytes of an observed value. A state other than LIN_DEAD
 * is called live. */
static lin_state state_at(uint32_t observed, size_t size)
{
    return (uint64_t)observed << 32 | size;
}

static uint32_t state_index(lin_state s)
{
    return (uint32_t)(s >> 32);
}

static uint32_t state_size(lin_state s)
{
    return (uint32_t)s;
}

/* Returns the value of a live state. */
static struct bytes bytes_of_state(const struct register_part *p, lin_state s)
{
    return bytes_of(p->observed[state_index(s)].data, state_size(s));
}

/* Returns the index of the observed value equal to the state, or NOTHING. */
static uint32_t observed_at(const struct register_part *p, lin_state s)
{
    if (s == LIN_DEAD || p->observed[state_index(s)].size != state_size(s)) {
        return NOTHING;
    }
    return state_index(s);
}

/* Compares v with the concatenation of prefix and rest. */
static int compare_joined(struct bytes v, struct bytes prefix, struct bytes rest)
{
    if (v.size <= prefix.size) {
        int order = memcmp(v.data, prefix.data, v.size);
        if (order != 0) {
            return order;
        }
        return v.size < prefix.size + rest.size ? -1 : 0;
    }
    int order = memcmp(v.data, prefix.data, prefix.size);
    struct bytes tail = bytes_of(v.data + prefix.size, v.size - prefix.size);
    return order != 0 ? order : bytes_compare(tail, rest);
}

/* Returns the state for prefix + rest, searching the observed values starting at index lo. */
static lin_state find_concatenated_state(const struct register_part *p, uint32_t lo,
                                         struct bytes prefix, struct bytes rest)
{
    size_t size = prefix.size + rest.size;
    uint32_t hi = p->observed_count;
    while (lo < hi) {
        uint32_t middle = lo + (hi - lo) / 2;
        if (compare_joined(p->observed[middle], prefix, rest) < 0) {
            lo = middle + 1;
        } else {
            hi = middle;
        }
    }
    /* If any observed value starts with the concatenation, the first one not below it does. */
    if (lo == p->observed_count || p->observed[lo].size < size ||
        memcmp(p->observed[lo].data, prefix.data, prefix.size) != 0 ||
        memcmp(p->observed[lo].data + prefix.size, rest.data, rest.size) != 0) {
        return LIN_DEAD;
    }
    return state_at(lo, size);
}

static uint32_t find_observed(const struct register_part *p, struct bytes v)
{
    if (p->observed_count == 0) {
        return NOTHING;
    }
    const struct bytes *found =
        bsearch(&v, p->observed, p->observed_count, sizeof v, compare_values);
    return found == NULL ? NOTHING : (uint32_t)(found - p->observed);
}

static lin_state state_of(const struct register_part *p, struct bytes v)
{
    if (p->appends) {
        return find_concatenated_state(p, 0, bytes_of("", 0), v);
    }
    uint32_t found = find_observed(p, v);
    return found == NOTHING ? LIN_DEAD : state_at(found, v.size);
}

/* ---- preparation ----------------------------------------------------------------------------- */

static void collect_observed(struct register_part *p)
{
    p->observed = lin_alloc_array(p->count, sizeof *p->observed);
    for (uint32_t i = 0; i < p->count; i++) {
        const struct lin_operation *o = &p->operations[i];
        p->appends |= o->function == HISTORY_APPEND;
        if (o->function == HISTORY_READ) {
            p->observed[p->observed_count++] = value_of(p, o->value);
        } else if (o->function == HISTORY_CAS) {
            p->observed[p->observed_count++] = value_of(p, o->expected);
        }
    }
    qsort(p->observed, p->observed_count, sizeof *p->observed, compare_values);
    uint32_t kept = 0;
    for (uint32_t i = 0; i < p->observed_count; i++) {
        if (kept == 0 || compare_values(&p->observed[kept - 1], &p->observed[i]) != 0) {
            p->observed[kept++] = p->observed[i];
        }
    }
    p->observed_count = kept;
}

static void compute_effect(const struct register_part *p, struct lin_operation *o)
{
    o->reads = NOTHING;
    o->writes = LIN_NO_STATE;
    o->pure = false;
    switch (o->function) {
    case HISTORY_READ:
        o->reads = find_observed(p, value_of(p, o->value));
        o->pure = true;
        break;
    case HISTORY_WRITE:
        o->writes = state_of(p, value_of(p, o->value));
        break;
    case HISTORY_CAS:
        o->reads = find_observed(p, value_of(p, o->expected));
        o->writes = state_of(p, value_of(p, o->value));
        /* A compare-and-set that writes the value that it expects changes nothing. */
        o->pure = o->reads == observed_at(p, o->writes);
        break;
    case HISTORY_APPEND:
        break; /* The result depends on the previous state. */
    }
}

/* The fields before `operation` determine the equivalence class. They are compared as bytes, so
 * there must be no padding between them. */
struct effect {
    uint32_t function, reads;
    lin_state writes;
    uint32_t appended;
    uint32_t operation;
};

static int compare_effects(const void *a, const void *b)
{
    return memcmp(a, b, offsetof(struct effect, operation));
}

static void assign_kinds(struct lin_operation *operations, uint32_t count)
{
    struct effect *all = lin_alloc_array(count, sizeof *all);
    for (uint32_t i = 0; i < count; i++) {
        const struct lin_operation *o = &operations[i];
        all[i] = (struct effect){.function = o->function,
                                 .reads = o->reads,
                                 .writes = o->writes,
                                 .appended = o->function == HISTORY_APPEND ? o->value : 0,
                                 .operation = i};
    }
    qsort(all, count, sizeof *all, compare_effects);
    uint32_t kind = 0;
    for (uint32_t i = 0; i < count; i++) {
        if (i > 0 && compare_effects(&all[i - 1], &all[i]) != 0) {
            kind++;
        }
        operations[all[i].operation].kind = kind;
    }
    free(all);
}

struct by_event {
    uint32_t event, operation;
};

static int compare_events(const void *a, const void *b)
{
    const struct by_event *x = a, *y = b;
    return x->event < y->event ? -1 : x->event > y->event;
}

/* Returns true if the operation, should it take effect, replaces the state with a live one. */
static bool is_writer(const struct lin_operation *o)
{
    return !o->pure && o->writes != LIN_NO_STATE && o->writes != LIN_DEAD;
}

/* Returns true if the operation definitely overwrites the value. */
static bool is_overwriter(const struct lin_operation *o)
{
    return o->known && !o->pure && o->function != HISTORY_APPEND;
}

/* Returns the head of the list for an observed value. Heads are numbered after the operations. */
static uint32_t value_head(const struct register_part *p, uint32_t observed)
{
    return p->count + observed;
}

/* Returns the head of a list that is not divided by value. */
static uint32_t single_head(const struct register_part *p)
{
    return p->count;
}

/* Returns the operation's list head in known_readers. */
static uint32_t known_readers_head(const struct register_part *p, const struct lin_operation *o)
{
    return p->appends ? single_head(p) : value_head(p, o->reads);
}

static uint32_t writers_head(const struct register_part *p, const struct lin_operation *o)
{
    return p->appends ? single_head(p) : value_head(p, observed_at(p, o->writes));
}

/* Appends an operation to the lists that are ordered by return. */
static void list_by_return(struct register_part *p, uint32_t i)
{
    const struct lin_operation *o = &p->operations[i];
    if (o->known && o->reads != NOTHING) {
        lin_list_add(&p->known_readers, known_readers_head(p, o), i);
    }
    if (is_overwriter(o)) {
        lin_list_add(&p->overwriters, single_head(p), i);
    }
}

static void list_by_invocation(struct register_part *p, uint32_t i)
{
    const struct lin_operation *o = &p->operations[i];
    if (is_writer(o)) {
        lin_list_add(&p->writers, writers_head(p, o), i);
    }
    if (o->reads != NOTHING) {
        lin_list_add(&p->readers, value_head(p, o->reads), i);
    }
}

/* For each operation, finds the earliest return of an overwriter invoked after the operation
 * returned. Both arrays are sorted. The operations are visited from the last return to the first, so
 * the set of such overwriters only grows. It consists of those from invocations[later] on. */
static void compute_visibility(struct register_part *p, const struct by_event *invocations,
                               const struct by_event *returns)
{
    uint32_t earliest = NEVER, later = p->count;
    p->visible_until = lin_alloc_array(p->count, sizeof *p->visible_until);
    for (uint32_t i = p->count; i-- > 0;) {
        for (; later > 0 && invocations[later - 1].event > returns[i].event; later--) {
            const struct lin_operation *o = &p->operations[invocations[later - 1].operation];
            if (is_overwriter(o) && o->returned < earliest) {
                earliest = o->returned;
            }
        }
        p->visible_until[returns[i].operation] = earliest;
    }
}

static void make_lists(struct register_part *p)
{
    const uint32_t n = p->count;
    const uint32_t heads = p->observed_count + 1; /* at least one, for a single list */
    lin_list_init(&p->known_readers, n, heads);
    lin_list_init(&p->writers, n, heads);
    lin_list_init(&p->readers, n, heads);
    lin_list_init(&p->overwriters, n, 1);
    struct by_event *invocations = lin_alloc_array(n, sizeof *invocations);
    struct by_event *returns = lin_alloc_array(n, sizeof *returns);
    for (uint32_t i = 0; i < n; i++) {
        invocations[i] = (struct by_event){.event = p->operations[i].invoked, .operation = i};
        returns[i] = (struct by_event){.event = p->operations[i].returned, .operation = i};
    }
    qsort(invocations, n, sizeof *invocations, compare_events);
    qsort(returns, n, sizeof *returns, compare_events);
    for (uint32_t i = 0; i < n; i++) {
        list_by_invocation(p, invocations[i].operation);
        list_by_return(p, returns[i].operation);
    }
    compute_visibility(p, invocations, returns);
    free(invocations);
    free(returns);
}

static void *prepare(const struct history *h, bool nil_is_empty, struct lin_operation *operations,
                     uint32_t count)
{
    struct register_part *p = NEW(struct register_part);
    *p = (struct register_part){
        .history = h, .operations = operations, .count = count, .nil_is_empty = nil_is_empty};
    collect_observed(p);
    for (uint32_t i = 0; i < count; i++) {
        compute_effect(p, &operations[i]);
    }
    assign_kinds(operations, count);
    p->reader_counts = lin_alloc_array(p->observed_count, sizeof *p->reader_counts);
    for (uint32_t i = 0; i < count; i++) {
        if (operations[i].known && operations[i].reads != NOTHING) {
            p->reader_counts[operations[i].reads]++;
        }
    }
    make_lists(p);
    return p;
}

static void *prepare_register(const struct history *h, struct lin_operation *operations,
                              uint32_t count)
{
    return prepare(h, false, operations, count);
}

static void *prepare_kv(const struct history *h, struct lin_operation *operations, uint32_t count)
{
    return prepare(h, true, operations, count);
}

static void close_part(void *part)
{
    struct register_part *p = part;
    free(p->observed);
    free(p->reader_counts);
    free(p->visible_until);
    lin_list_close(&p->known_readers);
    lin_list_close(&p->writers);
    lin_list_close(&p->readers);
    lin_list_close(&p->overwriters);
    free(p);
}

/* ---- model callbacks ------------------------------------------------------------------------- */

static lin_state initial(const void *part)
{
    const struct register_part *p = part;
    return state_of(p, value_of(p, HISTORY_NIL));
}

static lin_state append(const struct register_part *p, lin_state from, uint32_t value)
{
    if (from == LIN_DEAD) {
        return LIN_DEAD;
    }
    struct bytes rest = value_of(p, value), before = bytes_of_state(p, from);
    /* The first observed value with the old prefix is also the first candidate for the new one. */
    uint32_t lo = state_index(from);
    struct bytes first = p->observed[lo];
    if (first.size >= before.size + rest.size &&
        memcmp(first.data + before.size, rest.data, rest.size) == 0) {
        return state_at(lo, before.size + rest.size);
    }
    return find_concatenated_state(p, lo, before, rest);
}

static bool step(const void *part, lin_state from, const struct lin_operation *o, lin_state *to)
{
    const struct register_part *p = part;
    if (o->reads != NOTHING && o->reads != observed_at(p, from)) {
        return false;
    }
    if (o->function == HISTORY_READ) {
        *to = from;
    } else if (o->function == HISTORY_APPEND) {
        *to = append(p, from, o->value);
    } else {
        *to = o->writes;
    }
    return true;
}

static void place(void *part, uint32_t operation)
{
    struct register_part *p = part;
    const struct lin_operation *o = &p->operations[operation];
    if (o->reads != NOTHING) {
        lin_list_remove(&p->readers, operation);
        if (o->known) {
            p->reader_counts[o->reads]--;
            lin_list_remove(&p->known_readers, operation);
        }
    }
    if (is_writer(o)) {
        lin_list_remove(&p->writers, operation);
    }
    if (is_overwriter(o)) {
        lin_list_remove(&p->overwriters, operation);
    }
}

static void unplace(void *part, uint32_t operation)
{
    struct register_part *p = part;
    const struct lin_operation *o = &p->operations[operation];
    if (o->reads != NOTHING) {
        lin_list_restore(&p->readers, operation);
        if (o->known) {
            p->reader_counts[o->reads]++;
            lin_list_restore(&p->known_readers, operation);
        }
    }
    if (is_writer(o)) {
        lin_list_restore(&p->writers, operation);
    }
    if (is_overwriter(o)) {
        lin_list_restore(&p->overwriters, operation);
    }
}

/* Returns the invocation event of a list's first operation, or NEVER if the list is empty. */
static uint32_t first_invoked(const struct register_part *p, const struct lin_list *l,
                              uint32_t head)
{
    uint32_t first = l->next[head];
    return first == head ? NEVER : p->operations[first].invoked;
}

static uint32_t first_returned(const struct register_part *p, const struct lin_list *l,
                               uint32_t head)
{
    uint32_t first = l->next[head];
    return first == head ? NEVER : p->operations[first].returned;
}

/* Returns true if the value must be read before any operation can write it again. */
static bool is_unreachable(const struct register_part *p, uint32_t observed)
{
    uint32_t head = value_head(p, observed);
    return first_invoked(p, &p->writers, head) > first_returned(p, &p->known_readers, head);
}

/* In a partition without appends, a value is dead if it has no readers or is overwritten before any
 * reader can run. However, a value that must be read before it can be written again stays live, so
 * that is_dead_end() can prune the search. */
static lin_state normalize(const void *part, lin_state state)
{
    const struct register_part *p = part;
    uint32_t at = observed_at(p, state);
    if (p->appends || at == NOTHING) {
        return state;
    }
    uint32_t first_read = first_invoked(p, &p->readers, value_head(p, at));
    if (first_read == NEVER) {
        return LIN_DEAD;
    }
    bool is_overwritten = first_returned(p, &p->overwriters, single_head(p)) < first_read;
    return is_overwritten && !is_unreachable(p, at) ? LIN_DEAD : state;
}

static bool is_unobservable(const void *part, uint32_t operation)
{
    const struct register_part *p = part;
    if (p->appends) {
        return false;
    }
    uint32_t at = observed_at(p, p->operations[operation].writes);
    if (at == NOTHING) {
        return true;
    }
    uint32_t first_read = first_invoked(p, &p->readers, value_head(p, at));
    return first_read == NEVER || first_read > p->visible_until[operation];
}

static bool has_unreachable_value(const struct register_part *p, lin_state state)
{
    for (uint32_t i = 0; i < p->observed_count; i++) {
        if (i != observed_at(p, state) && is_unreachable(p, i)) {
            return true;
        }
    }
    return false;
}

/* Returns true if appends can turn the state into the observed value. */
static bool is_prefix_state(const struct register_part *p, lin_state state, uint32_t observed)
{
    return state != LIN_DEAD && has_prefix(p->observed[observed], bytes_of_state(p, state));
}

/* Implements is_dead_end() for a partition with appends. Until the next write, the value can only
 * grow, so it must be a prefix of what a known reader requires. */
static bool has_unsatisfiable_read(const struct register_part *p, lin_state left, lin_state state)
{
    const uint32_t head = single_head(p);
    const uint32_t reader = p->known_readers.next[head]; /* the first to return */
    const uint32_t writer = p->writers.next[head];       /* the first to be invoked */
    if (reader == head) {
        return false;
    }
    if (writer == head) {
        /* No write remains, so the readers of the state that was left depend on appends too. */
        uint32_t at = left == LIN_NO_STATE ? NOTHING : observed_at(p, left);
        if (at != NOTHING && p->reader_counts[at] > 0 && !is_prefix_state(p, state, at)) {
            return true;
        }
    } else if (p->operations[writer].invoked < p->operations[reader].returned) {
        return false; /* The write can still precede the read. */
    }
    return !is_prefix_state(p, state, p->operations[reader].reads);
}

static bool is_dead_end(const void *part, lin_state left, lin_state state)
{
    const struct register_part *p = part;
    if (p->appends) {
        return has_unsatisfiable_read(p, left, state);
    }
    if (left == LIN_NO_STATE) {
        return has_unreachable_value(p, state);
    }
    /* After the check of the initial state, only the value that was just replaced is examined. */
    uint32_t at = observed_at(p, left);
    return at != NOTHING && left != state && is_unreachable(p, at);
}

static bool register_supports(enum history_function function)
{
    return function != HISTORY_APPEND;
}

static bool kv_supports(enum history_function function)
{
    return function <= HISTORY_APPEND;
}

const struct lin_model lin_register = {
    .name = "register",
    .by_key = false,
    .supports = register_supports,
    .prepare = prepare_register,
    .close = close_part,
    .initial = initial,
    .step = step,
    .place = place,
    .unplace = unplace,
    .normalize = normalize,
    .is_dead_end = is_dead_end,
    .is_unobservable = is_unobservable,
};

const struct lin_model lin_kv = {
    .name = "kv",
    .by_key = true,
    .supports = kv_supports,
    .prepare = prepare_kv,
    .close = close_part,
    .initial = initial,
    .step = step,
    .place = place,
    .unplace = unplace,
    .normalize = normalize,
    .is_dead_end = is_dead_end,
    .is_unobservable = is_unobservable,
};
