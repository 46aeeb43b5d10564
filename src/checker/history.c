#include "checker/history.h"

#include <stdlib.h>
#include <string.h>
#include <xxhash.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/pair_map.h"

enum { FIRST_CAPACITY = 64 };

struct value {
    size_t offset;
    size_t size;
};

struct history {
    const char *position_label;
    struct history_operation *operations;
    struct history_event *events;
    struct value *values;
    uint32_t operations_count, operations_capacity;
    uint32_t events_count, events_capacity;
    uint32_t values_count, values_capacity;
    struct buffer bytes;     /* concatenated values */
    struct pair_map numbers; /* value hash -> ID */
};

static void add_value(struct history *h, struct bytes v)
{
    ARRAY_MAKE_ROOM(h->values, h->values_count, h->values_capacity, FIRST_CAPACITY);
    h->values[h->values_count++] = (struct value){.offset = h->bytes.size, .size = v.size};
    if (v.size > 0) {
        buffer_add_bytes(&h->bytes, v);
    }
}

struct history *history_new(const char *position_label)
{
    struct history *h = NEW(struct history);
    h->position_label = position_label;
    add_value(h, bytes_of(NULL, 0)); /* HISTORY_NIL */
    return h;
}

void history_free(struct history *h)
{
    if (h == NULL) {
        return;
    }
    free(h->operations);
    free(h->events);
    free(h->values);
    buffer_close(&h->bytes);
    pair_map_close(&h->numbers);
    free(h);
}

struct bytes history_value(const struct history *h, uint32_t number)
{
    ASSERT(number < h->values_count);
    if (number == HISTORY_NIL) {
        return bytes_of(NULL, 0);
    }
    /* An empty value needs a non-NULL pointer to differ from nil. */
    const struct value *v = &h->values[number];
    return v->size == 0 ? bytes_of("", 0) : bytes_of(h->bytes.data + v->offset, v->size);
}

/* Stores the ID of a value in *number, and adds the value if it is new. Errors: TOO_LARGE. */
static enum err intern_value(struct history *h, struct bytes v, uint32_t *number)
{
    *number = HISTORY_NIL;
    if (v.data == NULL) {
        return ERR_OK;
    }
    /* If another value has the same hash, the following keys of the map are tried in turn. */
    XXH128_hash_t hash = XXH3_128bits(v.data, v.size);
    struct pair_key key = {.a = hash.low64, .b = hash.high64};
    const uint64_t *found;
    while ((found = pair_map_get(&h->numbers, key)) != NULL) {
        if (bytes_equal(history_value(h, (uint32_t)*found), v)) {
            *number = (uint32_t)*found;
            return ERR_OK;
        }
        key.b++;
    }
    if (v.size > HISTORY_VALUES_MAX_BYTES - h->bytes.size) {
        return ERR_TOO_LARGE;
    }
    *number = h->values_count;
    add_value(h, v);
    pair_map_put(&h->numbers, key, *number);
    return ERR_OK;
}

static void add_event(struct history *h, uint32_t operation, uint64_t position)
{
    ARRAY_MAKE_ROOM(h->events, h->events_count, h->events_capacity, FIRST_CAPACITY);
    h->events[h->events_count++] =
        (struct history_event){.operation = operation, .position = position};
}

enum err history_invoke(struct history *h, const struct history_call *call, uint32_t *operation)
{
    struct history_operation o = {
        .client = call->client,
        .function = call->function,
        .outcome = HISTORY_UNKNOWN,
        .invoked = h->events_count,
        .returned = UINT32_MAX,
    };
    if (h->operations_count == HISTORY_OPERATIONS_MAX) {
        return ERR_TOO_LARGE;
    }
    enum err e = intern_value(h, call->key, &o.key);
    if (e == ERR_OK && call->function != HISTORY_READ) {
        e = intern_value(h, call->value, &o.value);
    }
    if (e == ERR_OK && call->function == HISTORY_CAS) {
        e = intern_value(h, call->expected, &o.expected);
    }
    if (e != ERR_OK) {
        return e;
    }
    ARRAY_MAKE_ROOM(h->operations, h->operations_count, h->operations_capacity, FIRST_CAPACITY);
    *operation = h->operations_count++;
    h->operations[*operation] = o;
    add_event(h, *operation, call->position);
    return ERR_OK;
}

enum err history_return(struct history *h, uint32_t operation, enum history_outcome outcome,
                        struct bytes value, uint64_t position)
{
    ASSERT(operation < h->operations_count);
    struct history_operation *o = &h->operations[operation];
    if (o->completed) {
        return ERR_INVALID;
    }
    if (o->function == HISTORY_READ && outcome == HISTORY_OK) {
        enum err e = intern_value(h, value, &o->value);
        if (e != ERR_OK) {
            return e;
        }
    }
    o->completed = true;
    o->outcome = outcome;
    o->returned = outcome == HISTORY_UNKNOWN ? UINT32_MAX : h->events_count;
    add_event(h, operation, position);
    return ERR_OK;
}

const struct history_operation *history_operations(const struct history *h, uint32_t *count)
{
    *count = h->operations_count;
    return h->operations;
}

const struct history_event *history_events(const struct history *h, uint32_t *count)
{
    *count = h->events_count;
    return h->events;
}

const char *history_position_label(const struct history *h)
{
    return h->position_label;
}
