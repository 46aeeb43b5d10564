/* Explains linearizability violations. Writes and appends are legal anywhere, so a shortest illegal
 * prefix ends with a read, a compare-and-set, or the failure of an operation whose effect was
 * already observed. */
#include <ctype.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "checker/linearizability_internal.h"

enum { SHOWN_MAX_BYTES = 48, CANDIDATES_MAX = 16 };

struct explanation {
    const struct lin_partition *part;
    const struct history_operation *operations; /* all operations in the history */
    const struct history_operation *suspect;    /* the operation whose return ends the prefix */
    uint32_t suspect_number;
    struct lin_budget *budget;
    struct buffer *text;
    bool appends; /* The partition contains an append. */
};

/* ---- formatting ------------------------------------------------------------------------------ */

static void format_bytes(struct buffer *text, struct bytes v)
{
    for (size_t i = 0; i < v.size; i++) {
        if (isprint(v.data[i]) && v.data[i] != '"' && v.data[i] != '\\') {
            buffer_add_u8(text, v.data[i]);
        } else {
            buffer_add_format(text, "\\x%02x", (unsigned)v.data[i]);
        }
    }
}

/* Appends a quoted excerpt of up to SHOWN_MAX_BYTES, starting at from. */
static void format_excerpt(struct buffer *text, struct bytes v, size_t from)
{
    if (v.data == NULL) {
        buffer_add_format(text, "nil");
        return;
    }
    size_t size = v.size - from > SHOWN_MAX_BYTES ? SHOWN_MAX_BYTES : v.size - from;
    buffer_add_format(text, from > 0 ? "...\"" : "\"");
    format_bytes(text, bytes_of(v.data + from, size));
    buffer_add_format(text, from + size < v.size ? "\"..." : "\"");
}

static void format_value(const struct explanation *e, uint32_t number)
{
    format_excerpt(e->text, history_value(e->part->history, number), 0);
}

static unsigned long long event_position(const struct explanation *e, uint32_t event)
{
    uint32_t count;
    return history_events(e->part->history, &count)[event].position;
}

/* Returns true if the operation has not returned by the end of the prefix. */
static bool is_pending(const struct explanation *e, const struct history_operation *o)
{
    return o->returned >= e->part->events;
}

/* An operation's outcome as known at the end of the prefix. */
enum tense { DID, MAY_HAVE, DID_NOT, TENSES };

static enum tense operation_tense(const struct explanation *e, const struct history_operation *o)
{
    if (is_pending(e, o)) {
        return MAY_HAVE;
    }
    return o->outcome == HISTORY_FAILED ? DID_NOT : DID;
}

/* "client 3 wrote "4" (line 10 to 12)" */
static void format_operation(const struct explanation *e, const struct history_operation *o)
{
    static const char *const verbs[][TENSES] = {
        [HISTORY_READ] = {[DID] = "read", [MAY_HAVE] = "may have read", [DID_NOT] = "did not read"},
        [HISTORY_WRITE] = {[DID] = "wrote",
                           [MAY_HAVE] = "may have written",
                           [DID_NOT] = "did not write"},
        [HISTORY_APPEND] = {[DID] = "appended",
                            [MAY_HAVE] = "may have appended",
                            [DID_NOT] = "did not append"},
        [HISTORY_CAS] = {[DID] = "replaced",
                         [MAY_HAVE] = "may have replaced",
                         [DID_NOT] = "did not replace"},
    };
    enum tense tense = operation_tense(e, o);
    buffer_add_format(e->text, "client %llu %s ", (unsigned long long)o->client,
                      verbs[o->function][tense]);
    if (o->function == HISTORY_CAS) {
        format_value(e, o->expected);
        buffer_add_format(e->text, " with ");
    }
    format_value(e, o->value);
    buffer_add_format(e->text, " (%s %llu", history_position_label(e->part->history),
                      event_position(e, o->invoked));
    if (tense == MAY_HAVE) {
        buffer_add_format(e->text, " onward");
    } else {
        buffer_add_format(e->text, " to %llu", event_position(e, o->returned));
    }
    buffer_add_format(e->text, ")");
}

/* ---- finding writers ------------------------------------------------------------------------- */

/* Returns the value that the suspect operation read or expected. */
static uint32_t required_value(const struct explanation *e)
{
    return e->suspect->function == HISTORY_CAS ? e->suspect->expected : e->suspect->value;
}

static const struct history_operation *operation_at(const struct explanation *e, uint32_t i)
{
    return &e->operations[e->part->operations[i]];
}

/* Returns true if o may have set the value before the suspect operation returned. */
static bool is_possible_writer(const struct explanation *e, const struct history_operation *o)
{
    return (o->function == HISTORY_WRITE || o->function == HISTORY_CAS) &&
           operation_tense(e, o) != DID_NOT && o->invoked < e->suspect->returned && o != e->suspect;
}

/* Returns a write that definitely occurred between o and the suspect operation, or NULL. */
static const struct history_operation *find_overwriter(const struct explanation *e,
                                                       const struct history_operation *o)
{
    for (uint32_t i = e->part->operations_count; i-- > 0;) {
        const struct history_operation *later = operation_at(e, i);
        if (is_possible_writer(e, later) && later->outcome == HISTORY_OK &&
            later->invoked > o->returned && later->returned < e->suspect->invoked) {
            return later;
        }
    }
    return NULL;
}

/* Returns true unless o was definitely overwritten before the suspect operation. */
static bool may_be_visible(const struct explanation *e, const struct history_operation *o)
{
    return is_pending(e, o) || find_overwriter(e, o) == NULL;
}

/* In the kv model, which is the one with keys, the empty string equals nil. */
static bool is_initial(const struct explanation *e, uint32_t value)
{
    return value == HISTORY_NIL ||
           (e->part->model->by_key && history_value(e->part->history, value).size == 0);
}

static bool values_equal(const struct explanation *e, uint32_t a, uint32_t b)
{
    return a == b || (e->part->model->by_key && is_initial(e, a) && is_initial(e, b));
}

/* Reports a required value that was never written or was always overwritten. */
static void explain_required_value(const struct explanation *e)
{
    const struct history_operation *last = NULL;
    for (uint32_t i = 0; i < e->part->operations_count; i++) {
        const struct history_operation *o = operation_at(e, i);
        if (is_possible_writer(e, o) && values_equal(e, o->value, required_value(e))) {
            last = o;
            if (may_be_visible(e, o)) {
                return;
            }
        }
    }
    buffer_add_format(e->text, "  ");
    if (last != NULL) {
        format_operation(e, last);
        buffer_add_format(e->text, ", but afterward ");
        format_operation(e, find_overwriter(e, last));
    } else if (is_initial(e, required_value(e))) {
        buffer_add_format(e->text, "that was only the initial value");
    } else {
        format_value(e, required_value(e));
        buffer_add_format(e->text, " had never been written");
    }
    buffer_add_format(e->text, "\n");
}

/* ---- possible values ------------------------------------------------------------------------- */

/* Returns true if the prefix would be legal had the suspect operation read this value. */
static bool is_possible_value(const struct explanation *e, uint32_t value)
{
    struct lin_partition part = *e->part;
    struct lin_outcome outcome;
    part.probe = e->suspect_number;
    part.probe_value = value;
    lin_search(&part, e->budget, &outcome);
    free(outcome.order);
    return outcome.result == LIN_LEGAL;
}

struct candidates {
    uint32_t values[CANDIDATES_MAX];
    uint32_t count;
    bool is_complete; /* No value was dropped for lack of room. */
};

static void add_candidate(const struct explanation *e, struct candidates *c, uint32_t value)
{
    for (uint32_t i = 0; i < c->count; i++) {
        if (values_equal(e, c->values[i], value)) {
            return;
        }
    }
    if (c->count == CANDIDATES_MAX) {
        c->is_complete = false;
    } else if (!values_equal(e, value, required_value(e))) {
        c->values[c->count++] = value;
    }
}

/* Returns the values other than the required one that the suspect operation could have read. Each
 * needs a search, so only the latest writes that may be visible, and the initial value, are tried. */
static struct candidates find_possible_values(const struct explanation *e)
{
    struct candidates c = {.is_complete = true};
    for (uint32_t i = e->part->operations_count; i-- > 0;) {
        const struct history_operation *o = operation_at(e, i);
        if (is_possible_writer(e, o) && may_be_visible(e, o)) {
            add_candidate(e, &c, o->value);
        }
    }
    add_candidate(e, &c, HISTORY_NIL);
    uint32_t possible = 0;
    for (uint32_t i = 0; i < c.count; i++) {
        if (is_possible_value(e, c.values[i])) {
            c.values[possible++] = c.values[i];
        }
    }
    c.count = possible;
    return c;
}

static void explain_possible_values(const struct explanation *e)
{
    const struct candidates c = find_possible_values(e);
    if (c.count == 0) {
        return;
    }
    buffer_add_format(e->text, "  possible values: ");
    for (uint32_t i = 0; i < c.count; i++) {
        if (i > 0) {
            buffer_add_format(e->text, i + 1 < c.count ? ", " : " or ");
        }
        format_value(e, c.values[i]);
    }
    buffer_add_format(e->text, c.is_complete ? "\n" : ", and perhaps more\n");
}

/* ---- appends --------------------------------------------------------------------------------- */

/* Computes the value that results from applying the operations in the given order. */
static void replay(const struct explanation *e, const struct lin_outcome *order,
                   struct buffer *value)
{
    for (uint32_t i = 0; i < order->order_count; i++) {
        const struct history_operation *o = &e->operations[order->order[i]];
        if (o->function == HISTORY_WRITE || o->function == HISTORY_CAS) {
            buffer_clear(value);
        }
        if (o->function != HISTORY_READ) {
            buffer_add_bytes(value, history_value(e->part->history, o->value));
        }
    }
}

static bool contains(struct bytes whole, struct bytes part)
{
    return part.size == 0 ||
           (whole.size > 0 && memmem(whole.data, whole.size, part.data, part.size) != NULL);
}

/* Reports a missing append that completed before the suspect operation and cannot have been
 * overwritten. */
static void explain_lost_append(const struct explanation *e)
{
    struct bytes read = history_value(e->part->history, required_value(e));
    uint32_t cleared = 0; /* latest event at which a write may have occurred */
    for (uint32_t i = 0; i < e->part->operations_count; i++) {
        const struct history_operation *o = operation_at(e, i);
        if (is_possible_writer(e, o) && o->returned > cleared) {
            cleared = o->returned;
        }
    }
    for (uint32_t i = 0; i < e->part->operations_count; i++) {
        const struct history_operation *o = operation_at(e, i);
        struct bytes v = history_value(e->part->history, o->value);
        bool must_be_visible = o->function == HISTORY_APPEND && o->outcome == HISTORY_OK &&
                               o->invoked >= cleared && o->returned < e->suspect->invoked;
        if (must_be_visible && !contains(read, v)) {
            buffer_add_format(e->text, "  missing append: ");
            format_operation(e, o);
            buffer_add_format(e->text, "\n");
            return;
        }
    }
}

/* Shows a value above the one that was read, in excerpts centered on their first difference. */
static void format_difference(const struct explanation *e, struct bytes value)
{
    struct bytes read = history_value(e->part->history, required_value(e));
    size_t same = 0;
    while (same < read.size && same < value.size && read.data[same] == value.data[same]) {
        same++;
    }
    size_t from = same > SHOWN_MAX_BYTES / 2 ? same - SHOWN_MAX_BYTES / 2 : 0;
    buffer_add_format(e->text, "  value in one legal order: ");
    format_excerpt(e->text, value, from);
    buffer_add_format(e->text, "\n"
                               "  value read:               ");
    format_excerpt(e->text, read.data == NULL ? bytes_of("", 0) : read, from);
    buffer_add_format(e->text,
                      "\n"
                      "  (the first %zu bytes match; the lengths are %zu and %zu)\n",
                      same, value.size, read.size);
}

/* Compares the value read with the result of one legal order of the other operations. */
static void explain_by_example(const struct explanation *e)
{
    uint32_t *others = alloc_zeroed(e->part->operations_count, sizeof *others);
    struct lin_partition part = *e->part;
    part.operations = others;
    part.operations_count = 0;
    for (uint32_t i = 0; i < e->part->operations_count; i++) {
        if (operation_at(e, i) != e->suspect) {
            others[part.operations_count++] = e->part->operations[i];
        }
    }
    struct lin_outcome outcome;
    struct buffer value = {0};
    lin_search(&part, e->budget, &outcome);
    if (outcome.result == LIN_LEGAL) {
        replay(e, &outcome, &value);
        format_difference(e, bytes_of(buffer_text(&value), value.size));
    }
    buffer_close(&value);
    free(outcome.order);
    free(others);
}

/* ---- entry points ---------------------------------------------------------------------------- */

/* Prepares an explanation, and starts the text with the key if the model has keys. */
static struct explanation begin_explanation(const struct lin_partition *part, uint32_t operation,
                                            struct lin_budget *budget, struct buffer *text)
{
    uint32_t count;
    struct explanation e = {
        .part = part,
        .operations = history_operations(part->history, &count),
        .suspect_number = operation,
        .budget = budget,
        .text = text,
    };
    e.suspect = &e.operations[operation];
    for (uint32_t i = 0; i < part->operations_count; i++) {
        e.appends |= operation_at(&e, i)->function == HISTORY_APPEND;
    }
    if (part->model->by_key) {
        buffer_add_format(text, "key ");
        format_value(&e, e.suspect->key);
        buffer_add_format(text, ": ");
    }
    return e;
}

void lin_explain(const struct lin_partition *part, uint32_t operation, struct lin_budget *budget,
                 struct buffer *text)
{
    const struct explanation e = begin_explanation(part, operation, budget, text);
    format_operation(&e, e.suspect);
    buffer_add_format(text, ", which is inconsistent with every ordering of the operations\n");
    if (e.appends) {
        explain_lost_append(&e);
        explain_by_example(&e);
    } else {
        explain_required_value(&e);
        explain_possible_values(&e);
    }
}

void lin_explain_failure(const struct lin_partition *part, uint32_t operation, struct buffer *text)
{
    const struct explanation e = begin_explanation(part, operation, NULL, text);
    format_operation(&e, e.suspect);
    buffer_add_format(text, ", according to its response; without that operation:\n");
}
