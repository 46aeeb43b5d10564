/* Canonicalizes MessagePack as value_encode() would, without using Lua. */
#include <stdlib.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/json_text.h"
#include "lua/value.h"
#include "wire/writer.h"

enum { UNITS_PER_COMPARISON = 3 };

struct canonical {
    struct meter *meter;
    struct reader *r;
    struct buffer *out;
    uint32_t depth_max;
    uint32_t deepest; /* greatest nesting depth so far */
};

static bool copy_value(struct canonical *c, uint32_t depth);

static bool copy_elements(struct canonical *c, uint32_t depth)
{
    uint32_t count = read_array(c->r);
    write_array(c->out, count);
    if (c->r->err != ERR_OK) {
        return false;
    }
    for (uint32_t i = 0; i < count; i++) {
        if (!copy_value(c, depth)) {
            return false;
        }
    }
    return true;
}

struct canonical_pair {
    struct value_key key;
    struct bytes whole; /* key and value */
    struct bytes value;
};

/* Orders by key. Among duplicates, the last occurrence sorts first, so that sort_pairs() keeps it,
 * as decoding into a Lua table would. */
static int compare_pairs(const void *a, const void *b)
{
    const struct canonical_pair *x = a;
    const struct canonical_pair *y = b;
    int order = value_key_compare(&x->key, &y->key);
    if (order != 0) {
        return order;
    }
    return (x->whole.data < y->whole.data) - (x->whole.data > y->whole.data);
}

/* Sorts the pairs and removes duplicate keys. Returns the new count. */
static uint32_t sort_pairs(struct canonical_pair *pairs, uint32_t count)
{
    qsort(pairs, count, sizeof *pairs, compare_pairs);
    uint32_t kept = 0;
    for (uint32_t i = 0; i < count; i++) {
        if (kept == 0 || value_key_compare(&pairs[kept - 1].key, &pairs[i].key) != 0) {
            pairs[kept++] = pairs[i];
        }
    }
    return kept;
}

static bool is_integer(const struct value_key *key, int64_t value)
{
    return key->kind == VALUE_KEY_INTEGER && key->integer == value;
}

/* Returns true if the keys, which must be sorted and distinct, are exactly 1..count. */
static bool is_sequence(const struct canonical_pair *pairs, uint32_t count)
{
    return count > 0 && is_integer(&pairs[0].key, 1) && is_integer(&pairs[count - 1].key, count);
}

/* The largest value in a map, identified by the index of its key-value pair. */
struct largest_value {
    uint32_t pair;
    size_t size;
};

/* Rewrites the map at start in sorted order, or as an array if its keys are 1..n. Avoids parsing
 * the largest value again, because otherwise a nested map would be parsed once for every enclosing
 * level. */
static void canonicalize_map(struct buffer *out, size_t start, size_t pairs_start, uint32_t count,
                             struct largest_value largest)
{
    struct buffer copy = {0};
    buffer_add(&copy, out->data + pairs_start, out->size - pairs_start);
    struct canonical_pair *pairs = alloc_resize(NULL, count, sizeof *pairs);
    struct reader r = reader_of(buffer_bytes(&copy));
    for (uint32_t i = 0; i < count; i++) {
        const uint8_t *at = r.at;
        bool is_key = value_key_read(&r, &pairs[i].key);
        ASSERT(is_key); /* copy_pairs() has validated the key. */
        if (i == largest.pair) {
            pairs[i].value = bytes_of(r.at, largest.size);
            r.at += largest.size;
        } else {
            pairs[i].value = read_raw(&r);
        }
        pairs[i].whole = bytes_of(at, (size_t)(r.at - at));
    }
    count = sort_pairs(pairs, count);
    out->size = start;
    bool array = is_sequence(pairs, count);
    if (array) {
        write_array(out, count);
    } else {
        write_map(out, count);
    }
    for (uint32_t i = 0; i < count; i++) {
        write_raw(out, array ? pairs[i].value : pairs[i].whole);
    }
    free(pairs);
    buffer_close(&copy);
}

/* Charges for n log n comparisons in advance. The actual number depends on the C library. */
static bool charge_sort(struct canonical *c, uint32_t count)
{
    uint64_t comparisons = 0;
    for (uint32_t run = count; run > 0; run /= 2) {
        comparisons += count;
    }
    if (c->meter != NULL && !meter_spend(c->meter, comparisons * UNITS_PER_COMPARISON)) {
        reader_fail(c->r, ERR_TOO_LARGE);
        return false;
    }
    return true;
}

static bool copy_pairs(struct canonical *c, uint32_t depth)
{
    uint32_t count = read_map(c->r);
    size_t start = c->out->size;
    write_map(c->out, count);
    size_t pairs_start = c->out->size;
    struct value_key last;
    struct largest_value largest = {0};
    bool in_order = true;
    bool sequence = count > 0;
    for (uint32_t i = 0; i < count; i++) {
        struct value_key key;
        if (!value_key_read(c->r, &key)) {
            return false;
        }
        value_key_write(c->out, &key);
        size_t value_start = c->out->size;
        if (!copy_value(c, depth)) {
            return false;
        }
        if (c->out->size - value_start > largest.size) {
            largest = (struct largest_value){.pair = i, .size = c->out->size - value_start};
        }
        in_order = in_order && (i == 0 || value_key_compare(&last, &key) < 0);
        sequence = sequence && is_integer(&key, (int64_t)i + 1);
        last = key;
    }
    /* A sequence is in order, but its canonical form is an array. */
    const bool needs_rewrite = !in_order || sequence;
    if (c->r->err == ERR_OK && needs_rewrite && charge_sort(c, count)) {
        canonicalize_map(c->out, start, pairs_start, count, largest);
    }
    return c->r->err == ERR_OK;
}

static bool copy_value(struct canonical *c, uint32_t depth)
{
    struct reader *r = c->r;
    switch (reader_peek(r)) {
    case WIRE_NIL:
        read_nil(r);
        write_nil(c->out);
        break;
    case WIRE_BOOL:
        write_bool(c->out, read_bool(r));
        break;
    case WIRE_UINT:
    case WIRE_INT:
        write_i64(c->out, read_i64(r));
        break;
    case WIRE_FLOAT: {
        double number = read_f64(r);
        /* Canonicalize NaN, whose sign and payload vary between CPUs. */
        write_f64(c->out, number == number ? number : __builtin_nan(""));
        break;
    }
    case WIRE_STR:
    case WIRE_BIN: {
        /* Strings are encoded like keys: as str if they are valid UTF-8, otherwise as bin. */
        struct value_key text = {.kind = VALUE_KEY_STRING, .string = read_str_or_bin(r, SIZE_MAX)};
        value_key_write(c->out, &text);
        break;
    }
    case WIRE_ARRAY:
    case WIRE_MAP:
        if (depth == c->depth_max) {
            reader_fail(r, ERR_INVALID);
            return false;
        }
        if (depth + 1 > c->deepest) {
            c->deepest = depth + 1;
        }
        return reader_peek(r) == WIRE_ARRAY ? copy_elements(c, depth + 1)
                                            : copy_pairs(c, depth + 1);
    default:
        reader_fail(r, reader_left(r) == 0 ? ERR_TRUNCATED : ERR_INVALID);
        return false;
    }
    return r->err == ERR_OK;
}

bool value_copy(struct reader *r, uint32_t depth_max, struct meter *meter, struct buffer *out,
                uint32_t *depth)
{
    struct canonical c = {.meter = meter, .r = r, .out = out, .depth_max = depth_max};
    size_t start = out->size;
    bool ok = copy_value(&c, 0);
    if (!ok) {
        out->size = start;
    }
    *depth = c.deepest;
    return ok;
}
