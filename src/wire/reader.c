#include "wire/reader.h"

#include <string.h>

#include "base/assert.h"
#include "wire/extent.h"
#include "wire/head.h"

void reader_fail(struct reader *r, enum err e)
{
    ASSERT(e != ERR_OK);
    if (r->err == ERR_OK) {
        r->err = e;
    }
    r->at = r->end; /* Make later reads fail. */
}

enum err reader_end(struct reader *r)
{
    if (r->err == ERR_OK && r->at != r->end) {
        r->err = ERR_INVALID;
    }
    return r->err;
}

enum wire_type reader_peek(const struct reader *r)
{
    return r->at == r->end ? WIRE_NONE : head_type(*r->at);
}

/* Fast path for the most common headers: positive fixint, fixmap, fixarray and fixstr. */
static inline bool parse_short(uint8_t code, struct head *out)
{
    if (code >= 0xc0) {
        return false;
    }
    if (code < 0x80) {
        *out = (struct head){.type = WIRE_UINT, .argument = code};
    } else if (code < 0x90) {
        *out = (struct head){.type = WIRE_MAP, .argument = code & 0x0f};
    } else if (code < 0xa0) {
        *out = (struct head){.type = WIRE_ARRAY, .argument = code & 0x0f};
    } else {
        *out = (struct head){.type = WIRE_STR, .argument = code & 0x1f};
    }
    out->head_bytes = 1;
    return true;
}

/* Reads a header. Returns false on error. */
static inline bool read_head(struct reader *r, struct head *out)
{
    if (r->at != r->end && parse_short(*r->at, out)) {
        r->at++; /* No error check is needed, because an error empties the input. */
        return true;
    }
    if (r->err != ERR_OK) {
        return false;
    }
    enum err e = head_parse(r->at, r->end, out);
    if (e != ERR_OK) {
        reader_fail(r, e);
        return false;
    }
    r->at += out->head_bytes;
    return true;
}

static inline bool expect_head(struct reader *r, enum wire_type type, struct head *out)
{
    if (!read_head(r, out)) {
        return false;
    }
    if (out->type != type) {
        reader_fail(r, ERR_INVALID);
        return false;
    }
    return true;
}

/* Fast path for a family of `codes` consecutive codes, such as uint 8 to uint 64, in which the code
 * first_code + N is followed by a number of 2^N bytes. Consumes nothing unless it returns true. */
static inline bool read_number_head(struct reader *r, uint8_t first_code, uint32_t codes,
                                    uint64_t *out)
{
    if (r->at == r->end) {
        return false;
    }
    uint32_t n = (uint32_t)*r->at - first_code; /* A lower code wraps around to a large number. */
    if (n >= codes || reader_left(r) <= 1U << n) {
        return false;
    }
    *out = head_read_number(r->at + 1, 1U << n);
    r->at += 1 + (1U << n);
    return true;
}

/* Fast path for a family of `codes` consecutive codes, such as fixstr, in which the code
 * first_code + N stands for the number N. Consumes nothing unless it returns true. */
static inline bool read_fixed_head(struct reader *r, uint8_t first_code, uint32_t codes,
                                   uint64_t *out)
{
    if (r->at == r->end || (uint32_t)*r->at - first_code >= codes) {
        return false;
    }
    *out = (uint32_t)*r->at++ - first_code;
    return true;
}

/* Returns the argument of a header of this type, or 0 after an error. It is not inlined, so that the
 * fast paths of its callers need no stack frame. */
[[gnu::noinline]] static uint64_t read_argument(struct reader *r, enum wire_type type)
{
    struct head h;
    return expect_head(r, type, &h) ? h.argument : 0;
}

void read_nil(struct reader *r)
{
    struct head h;
    expect_head(r, WIRE_NIL, &h);
}

bool read_bool(struct reader *r)
{
    struct head h;
    return expect_head(r, WIRE_BOOL, &h) && h.argument != 0;
}

static inline bool read_uint_head(struct reader *r, uint64_t *out)
{
    enum { FIXINT_CODES = 0x80, CODE_UINT_8 = 0xcc, UINT_CODES = 4 };
    return read_fixed_head(r, 0, FIXINT_CODES, out) ||
           read_number_head(r, CODE_UINT_8, UINT_CODES, out);
}

uint64_t read_u64(struct reader *r)
{
    uint64_t value;
    return read_uint_head(r, &value) ? value : read_argument(r, WIRE_UINT);
}

uint32_t read_u32_max(struct reader *r, uint32_t max)
{
    uint64_t value = read_u64(r);
    if (value > max) {
        reader_fail(r, ERR_INVALID);
        return 0;
    }
    return (uint32_t)value;
}

int64_t read_i64(struct reader *r)
{
    struct head h = {.type = WIRE_UINT};
    if (!read_uint_head(r, &h.argument) && !read_head(r, &h)) {
        return 0;
    }
    const bool fits = h.type == WIRE_INT || (h.type == WIRE_UINT && h.argument <= INT64_MAX);
    if (!fits) {
        reader_fail(r, ERR_INVALID);
        return 0;
    }
    return (int64_t)h.argument;
}

double read_f64(struct reader *r)
{
    struct head h;
    if (!read_head(r, &h)) {
        return 0;
    }
    switch (h.type) {
    case WIRE_UINT:
        return (double)h.argument;
    case WIRE_INT:
        return (double)(int64_t)h.argument;
    case WIRE_FLOAT: {
        double value;
        memcpy(&value, &h.argument, sizeof value);
        return value;
    }
    default:
        reader_fail(r, ERR_INVALID);
        return 0;
    }
}

static inline struct bytes read_body(struct reader *r, uint64_t size_bytes, size_t max_bytes)
{
    if (size_bytes > max_bytes) {
        reader_fail(r, ERR_TOO_LARGE);
        return (struct bytes){0};
    }
    if (size_bytes > reader_left(r)) {
        reader_fail(r, ERR_TRUNCATED);
        return (struct bytes){0};
    }
    struct bytes body = bytes_of(r->at, (size_t)size_bytes);
    r->at += size_bytes;
    return body;
}

struct bytes read_str(struct reader *r, size_t max_bytes)
{
    enum { CODE_FIXSTR = 0xa0, FIXSTR_CODES = 32, CODE_STR_8 = 0xd9, STR_CODES = 3 };
    uint64_t size_bytes;
    if (read_fixed_head(r, CODE_FIXSTR, FIXSTR_CODES, &size_bytes) ||
        read_number_head(r, CODE_STR_8, STR_CODES, &size_bytes)) {
        return read_body(r, size_bytes, max_bytes);
    }
    size_bytes = read_argument(r, WIRE_STR);
    return r->err == ERR_OK ? read_body(r, size_bytes, max_bytes) : (struct bytes){0};
}

struct bytes read_bin(struct reader *r, size_t max_bytes)
{
    enum { CODE_BIN_8 = 0xc4, BIN_CODES = 3 };
    uint64_t size_bytes;
    if (read_number_head(r, CODE_BIN_8, BIN_CODES, &size_bytes)) {
        return read_body(r, size_bytes, max_bytes);
    }
    struct head h;
    return expect_head(r, WIRE_BIN, &h) ? read_body(r, h.argument, max_bytes) : (struct bytes){0};
}

struct bytes read_str_or_bin(struct reader *r, size_t max_bytes)
{
    return reader_peek(r) == WIRE_BIN ? read_bin(r, max_bytes) : read_str(r, max_bytes);
}

void read_text(struct reader *r, char *out, size_t capacity)
{
    ASSERT(capacity > 0);
    struct bytes text = read_str(r, capacity - 1);
    if (text.size > 0 && memchr(text.data, 0, text.size) != NULL) {
        reader_fail(r, ERR_INVALID);
        text.size = 0;
    }
    if (text.size > 0) {
        memcpy(out, text.data, text.size);
    }
    out[text.size] = 0;
}

void read_fixed_bin(struct reader *r, void *out, size_t size_bytes)
{
    struct bytes data = read_bin(r, SIZE_MAX);
    if (r->err == ERR_OK && data.size == size_bytes) {
        memcpy(out, data.data, size_bytes);
        return;
    }
    memset(out, 0, size_bytes);
    reader_fail(r, ERR_INVALID);
}

/* Reads an element count and checks that the remaining input can hold that many elements of
 * min_bytes each. */
static uint32_t read_count(struct reader *r, enum wire_type type, uint32_t min_bytes)
{
    struct head h;
    if (!expect_head(r, type, &h)) {
        return 0;
    }
    if (h.argument > reader_left(r) / min_bytes) {
        reader_fail(r, ERR_TRUNCATED);
        return 0;
    }
    return (uint32_t)h.argument;
}

uint32_t read_array(struct reader *r)
{
    return read_count(r, WIRE_ARRAY, 1);
}

uint32_t read_map(struct reader *r)
{
    return read_count(r, WIRE_MAP, 2);
}

void read_array_of(struct reader *r, uint32_t count)
{
    struct head h;
    if (expect_head(r, WIRE_ARRAY, &h) && h.argument != count) {
        reader_fail(r, ERR_INVALID);
    }
}

uint64_t read_skip(struct reader *r)
{
    return read_extent(r).values;
}

struct bytes read_raw(struct reader *r)
{
    const uint8_t *start = r->at;
    read_skip(r);
    return r->err == ERR_OK ? bytes_of(start, (size_t)(r->at - start)) : (struct bytes){0};
}
