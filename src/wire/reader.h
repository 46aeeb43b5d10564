/* Zero-copy, allocation-free MessagePack reader.
 *
 * Errors are sticky. After the first error, every read returns zero or empty, so a decoder checks
 * only once:
 *
 *   struct reader r = reader_of(bytes);
 *   read_array_of(&r, 3);
 *   out->term = read_u64(&r);
 *   ...
 *   return reader_end(&r);
 *
 * Declared sizes and counts are checked against the remaining input, so allocations based on them
 * are bounded by the input size.
 *
 * Errors: ERR_TRUNCATED (incomplete value), ERR_INVALID (wrong type, value out of range, trailing
 * bytes or excessive nesting), ERR_TOO_LARGE (string over the caller's limit). */
#ifndef MK_WIRE_READER_H
#define MK_WIRE_READER_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"

enum { READER_DEPTH_MAX = 32 };

enum wire_type {
    WIRE_NONE, /* no more bytes, an error, or the unused code 0xc1 */
    WIRE_NIL,
    WIRE_BOOL,
    WIRE_UINT,
    WIRE_INT, /* negative */
    WIRE_FLOAT,
    WIRE_STR,
    WIRE_BIN,
    WIRE_ARRAY,
    WIRE_MAP,
    WIRE_EXT,
};

struct reader {
    const uint8_t *at;
    const uint8_t *end;
    enum err err; /* the first error */
};

static inline struct reader reader_of(struct bytes input)
{
    /* Empty input may have a NULL pointer, on which arithmetic is undefined. */
    const uint8_t *end = input.size == 0 ? input.data : input.data + input.size;
    return (struct reader){.at = input.data, .end = end, .err = ERR_OK};
}
/* Records an error unless one is already set. */
void reader_fail(struct reader *r, enum err e);
/* Returns the first error, or ERR_INVALID if there are trailing bytes. */
enum err reader_end(struct reader *r);
static inline size_t reader_left(const struct reader *r)
{
    return (size_t)(r->end - r->at);
}

/* Returns the type of the next value without consuming it. */
enum wire_type reader_peek(const struct reader *r);

void read_nil(struct reader *r);
bool read_bool(struct reader *r);
uint64_t read_u64(struct reader *r);
/* Fails with ERR_INVALID if the value exceeds max. */
uint32_t read_u32_max(struct reader *r, uint32_t max);
int64_t read_i64(struct reader *r);
/* Also accepts integers. */
double read_f64(struct reader *r);
/* Fails with ERR_TOO_LARGE if the size exceeds max_bytes. */
struct bytes read_str(struct reader *r, size_t max_bytes);
struct bytes read_bin(struct reader *r, size_t max_bytes);
/* Accepts either type, because many clients do not distinguish them. */
struct bytes read_str_or_bin(struct reader *r, size_t max_bytes);
/* Copies a string and NUL-terminates it. Fails with ERR_INVALID on an embedded NUL. */
void read_text(struct reader *r, char *out, size_t capacity);
/* Reads exactly size_bytes of binary data. */
void read_fixed_bin(struct reader *r, void *out, size_t size_bytes);
/* These read a header, and return the number of elements or pairs that follow it. */
uint32_t read_array(struct reader *r);
uint32_t read_map(struct reader *r);
/* Fails with ERR_INVALID unless the array has exactly count elements. */
void read_array_of(struct reader *r, uint32_t count);
/* Returns the next value, including nested values, in encoded form. */
struct bytes read_raw(struct reader *r);
/* Skips the next value. Returns the number of values skipped, including nested ones. */
uint64_t read_skip(struct reader *r);

#endif
