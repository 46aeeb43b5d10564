/* Generates linearizable histories by simulating concurrent clients of an atomic store. A
 * successful operation takes effect between its invocation and its return. A failed operation has
 * no effect, and an operation with an unknown outcome takes effect later or never.
 *
 * Operations are stored in an array so that tests can alter results before running the checker. */
#ifndef MK_TESTS_GENERATED_HISTORY_H
#define MK_TESTS_GENERATED_HISTORY_H

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/rng.h"
#include "checker/history.h"

struct generated_operation {
    uint32_t client;
    uint32_t key;
    enum history_function function;
    enum history_outcome outcome;
    char *value, *expected;     /* NULL represents nil */
    uint32_t invoked, returned; /* event indexes; UINT32_MAX if it never returned */
};

struct generated_history {
    struct generated_operation *operations;
    uint32_t count;
    uint32_t events;
};

struct generator_options {
    uint64_t seed;
    uint32_t clients, operations, keys;
    uint32_t values; /* number of distinct values; 0 makes every value unique */
    /* Operation mix, as fractions. The remainder are writes. */
    double reads, compares, appends;
    double failed, unknown;
    double late; /* per-step probability that an operation with an unknown outcome takes effect */
};

enum generator_phase { GENERATOR_IDLE, GENERATOR_INVOKED, GENERATOR_DONE };

struct generator {
    const struct generator_options *options;
    struct generated_history *h;
    struct rng rng;
    struct buffer *keys; /* current value of each key */
    bool *is_set;
    uint32_t *current; /* current operation of each client */
    enum generator_phase *phase;
    uint32_t *late; /* unknown operations that may still take effect */
    uint32_t late_count;
};

static inline char *generate_value(struct generator *m)
{
    char text[32];
    uint64_t number =
        m->options->values == 0 ? m->h->count : rng_range(&m->rng, 0, m->options->values);
    snprintf(text, sizeof text, "%llu;", (unsigned long long)number);
    return alloc_string(text);
}

static inline void generator_invoke(struct generator *m, uint32_t client)
{
    const struct generator_options *p = m->options;
    struct generated_operation *o = &m->h->operations[m->h->count];
    double kind = rng_unit(&m->rng);
    *o = (struct generated_operation){
        .client = client,
        .key = (uint32_t)rng_range(&m->rng, 0, p->keys),
        .function = kind < p->reads                              ? HISTORY_READ
                    : kind < p->reads + p->compares              ? HISTORY_CAS
                    : kind < p->reads + p->compares + p->appends ? HISTORY_APPEND
                                                                 : HISTORY_WRITE,
        .invoked = m->h->events++,
        .returned = UINT32_MAX,
    };
    if (o->function != HISTORY_READ) {
        o->value = generate_value(m);
    }
    if (o->function == HISTORY_CAS) {
        o->expected = m->is_set[o->key] ? alloc_string(buffer_text(&m->keys[o->key])) : NULL;
    }
    m->current[client] = m->h->count++;
    m->phase[client] = GENERATOR_INVOKED;
}

/* Applies an operation. Returns false on a compare-and-set mismatch. */
static inline bool generator_apply(struct generator *m, struct generated_operation *o)
{
    struct buffer *key = &m->keys[o->key];
    if (o->function == HISTORY_READ) {
        o->value = m->is_set[o->key] ? alloc_string(buffer_text(key)) : NULL;
        return true;
    }
    if (o->function == HISTORY_CAS) {
        bool equal = o->expected == NULL
                         ? !m->is_set[o->key]
                         : m->is_set[o->key] && strcmp(buffer_text(key), o->expected) == 0;
        if (!equal) {
            return false;
        }
    }
    if (o->function != HISTORY_APPEND) {
        buffer_clear(key);
    }
    buffer_add(key, o->value, strlen(o->value));
    m->is_set[o->key] = true;
    return true;
}

static inline void generator_advance(struct generator *m, uint32_t client)
{
    struct generated_operation *o = &m->h->operations[m->current[client]];
    if (m->phase[client] == GENERATOR_DONE) {
        o->returned = m->h->events++;
        m->phase[client] = GENERATOR_IDLE;
    } else if (rng_chance(&m->rng, m->options->unknown)) {
        m->late[m->late_count++] = m->current[client];
        m->phase[client] = GENERATOR_IDLE;
    } else if (rng_chance(&m->rng, m->options->failed) || !generator_apply(m, o)) {
        o->outcome = HISTORY_FAILED;
        m->phase[client] = GENERATOR_DONE;
    } else {
        o->outcome = HISTORY_OK;
        m->phase[client] = GENERATOR_DONE;
    }
}

static inline struct generated_history generate_history(const struct generator_options *options)
{
    struct generated_history h = {.operations =
                                      alloc_zeroed(options->operations, sizeof *h.operations)};
    struct generator m = {.options = options,
                          .h = &h,
                          .keys = alloc_zeroed(options->keys, sizeof *m.keys),
                          .is_set = alloc_zeroed(options->keys, sizeof *m.is_set),
                          .current = alloc_zeroed(options->clients, sizeof *m.current),
                          .phase = alloc_zeroed(options->clients, sizeof *m.phase),
                          .late = alloc_zeroed(options->operations, sizeof *m.late)};
    rng_seed(&m.rng, options->seed);
    while (h.count < options->operations) {
        uint32_t client = (uint32_t)rng_range(&m.rng, 0, options->clients);
        if (m.phase[client] == GENERATOR_IDLE) {
            generator_invoke(&m, client);
        } else {
            generator_advance(&m, client);
        }
        if (m.late_count > 0 && rng_chance(&m.rng, options->late)) {
            uint32_t i = (uint32_t)rng_range(&m.rng, 0, m.late_count);
            struct generated_operation *o = &h.operations[m.late[i]];
            m.late[i] = m.late[--m.late_count];
            if (o->function != HISTORY_READ) {
                generator_apply(&m, o);
            }
        }
    }
    for (uint32_t i = 0; i < options->keys; i++) {
        buffer_close(&m.keys[i]);
    }
    free(m.keys);
    free(m.is_set);
    free(m.current);
    free(m.phase);
    free(m.late);
    return h;
}

static inline void generated_history_free(struct generated_history *h)
{
    for (uint32_t i = 0; i < h->count; i++) {
        free(h->operations[i].value);
        free(h->operations[i].expected);
    }
    free(h->operations);
    *h = (struct generated_history){0};
}

/* Returns true if write `old` was definitely overwritten before `read` was invoked. */
static inline bool is_overwritten_before(const struct generated_history *h, uint32_t old,
                                         uint32_t read)
{
    const struct generated_operation *w = &h->operations[old], *r = &h->operations[read];
    if (w->function != HISTORY_WRITE || w->outcome != HISTORY_OK || w->key != r->key) {
        return false;
    }
    for (uint32_t i = old + 1; i < read; i++) {
        const struct generated_operation *o = &h->operations[i];
        if (o->function == HISTORY_WRITE && o->outcome == HISTORY_OK && o->key == r->key &&
            o->invoked > w->returned && o->returned < r->invoked) {
            return true;
        }
    }
    return false;
}

/* Makes a read in the second half return an overwritten value, which violates linearizability if
 * values are unique. Returns the index of the read. */
static inline uint32_t make_read_stale(struct generated_history *h)
{
    for (uint32_t read = h->count / 2; read < h->count; read++) {
        struct generated_operation *r = &h->operations[read];
        for (uint32_t old = read;
             r->function == HISTORY_READ && r->outcome == HISTORY_OK && old-- > 0;) {
            if (is_overwritten_before(h, old, read)) {
                free(r->value);
                r->value = alloc_string(h->operations[old].value);
                return read;
            }
        }
    }
    assert_failed("a read can be made stale", __FILE__, __LINE__);
}

static inline struct bytes nullable_bytes(const char *text)
{
    return text == NULL ? bytes_of(NULL, 0) : bytes_of_string(text);
}

/* Converts the first `events` events to the checker's format. The caller frees the result. */
static inline struct history *convert_history_prefix(const struct generated_history *h,
                                                     uint32_t events)
{
    struct history *out = history_new("event");
    /* Both formats number operations in invocation order. */
    uint32_t *returns = alloc_zeroed((size_t)h->events + 1, sizeof *returns);
    uint32_t *invokes = alloc_zeroed((size_t)h->events + 1, sizeof *invokes);
    for (uint32_t i = 0; i < h->count; i++) {
        invokes[h->operations[i].invoked] = i + 1;
        if (h->operations[i].returned < h->events) {
            returns[h->operations[i].returned] = i + 1;
        }
    }
    for (uint32_t event = 0; event < events; event++) {
        ASSERT((invokes[event] == 0) != (returns[event] == 0));
        uint32_t number = invokes[event] != 0 ? invokes[event] - 1 : returns[event] - 1;
        const struct generated_operation *o = &h->operations[number];
        char key[16];
        snprintf(key, sizeof key, "k%u", o->key);
        if (invokes[event] != 0) {
            const struct history_call call = {.client = o->client,
                                              .function = o->function,
                                              .key = bytes_of_string(key),
                                              .value = nullable_bytes(o->value),
                                              .expected = nullable_bytes(o->expected),
                                              .position = event};
            uint32_t generated;
            enum err e = history_invoke(out, &call, &generated);
            ASSERT(e == ERR_OK);
            ASSERT(generated == number);
        } else {
            enum err e = history_return(out, number, o->outcome, nullable_bytes(o->value), event);
            ASSERT(e == ERR_OK);
        }
    }
    free(returns);
    free(invokes);
    return out;
}

static inline struct history *convert_history(const struct generated_history *h)
{
    return convert_history_prefix(h, h->events);
}

#endif
