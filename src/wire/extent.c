#include "wire/extent.h"

#include "wire/head.h"

/* The first three functions decode common codes without head_parse(), for speed. head.c lists the
 * codes. */

/* Returns the encoded size of a scalar whose first byte determines it, otherwise 0. */
static inline size_t scalar_bytes(uint8_t code)
{
    /* Codes 0xc0 to 0xdf: nil, the unused code and the booleans; then, from 0xca, two floats, four
     * unsigned integers and four signed integers. */
    static const uint8_t sizes[32] = {1, 0, 1, 1, [0x0a] = 5, 9, 2, 3, 5, 9, 2, 3, 5, 9};
    if (code < 0x80 || code >= 0xe0) { /* fixint */
        return 1;
    }
    if (code >= 0xc0) {
        return sizes[code - 0xc0];
    }
    return code >= 0xa0 ? 1 + (size_t)(code & 0x1f) : 0; /* fixstr, or else fixmap or fixarray */
}

/* Skips up to count consecutive fixed-size scalars and returns their number. */
static inline uint64_t skip_scalars(struct reader *r, uint64_t count)
{
    const uint8_t *at = r->at;
    uint64_t skipped = 0;
    for (; skipped < count && at != r->end; skipped++) {
        size_t size = scalar_bytes(*at);
        if (size == 0 || size > (size_t)(r->end - at)) {
            break;
        }
        at += size;
    }
    r->at = at;
    return skipped;
}

/* Skips a header and its payload, but not its nested values. */
static inline enum err skip_head(struct reader *r, struct head *h)
{
    if (r->at != r->end && (*r->at & 0xe0) == 0x80) { /* fixmap or fixarray */
        uint8_t code = *r->at++;
        *h = (struct head){.type = code < 0x90 ? WIRE_MAP : WIRE_ARRAY, .argument = code & 0x0f};
        return ERR_OK;
    }
    /* The codes 0xdc to 0xdf are array 16, array 32, map 16 and map 32. The longer header has five
     * bytes. */
    if (reader_left(r) >= 5 && (*r->at & 0xfc) == 0xdc) {
        const uint8_t *at = r->at;
        bool is_wide = (at[0] & 1) != 0;
        uint32_t count = (uint32_t)at[1] << 8 | at[2];
        *h =
            (struct head){.type = at[0] < 0xde ? WIRE_ARRAY : WIRE_MAP,
                          .argument = is_wide ? count << 16 | (uint32_t)at[3] << 8 | at[4] : count};
        r->at += is_wide ? 5 : 3;
        return ERR_OK;
    }
    enum err e = head_parse(r->at, r->end, h);
    if (e != ERR_OK) {
        return e;
    }
    uint64_t size = h->head_bytes + head_body_bytes(h);
    if (size > reader_left(r)) {
        return ERR_TRUNCATED;
    }
    r->at += size;
    return ERR_OK;
}

uint64_t read_skip_many(struct reader *r, uint64_t count)
{
    uint64_t values = 0;
    while (count > 0) {
        const uint64_t scalars = skip_scalars(r, count);
        values += scalars;
        count -= scalars;
        if (count > 0) {
            values += read_extent(r).values;
            count--;
        }
    }
    return values;
}

struct extent read_extent(struct reader *r)
{
    /* Count the remaining values per level to avoid recursion on untrusted input. */
    uint64_t outer[READER_DEPTH_MAX]; /* Values left in each enclosing level. */
    uint64_t left = 1;                /* Values left in the current level. */
    uint32_t depth = 0;
    const uint8_t *start = r->at;
    struct extent extent = {0};
    while (left > 0 || depth > 0) {
        uint64_t scalars = skip_scalars(r, left);
        extent.values += scalars;
        left -= scalars;
        if (left == 0) {
            left = depth > 0 ? outer[--depth] : 0;
            continue;
        }
        left--;
        extent.values++;
        struct head h;
        enum err e = skip_head(r, &h);
        if (e != ERR_OK) {
            reader_fail(r, e);
            return extent;
        }
        if (depth >= extent.levels && (h.type == WIRE_ARRAY || h.type == WIRE_MAP)) {
            extent.levels = depth + 1;
        }
        uint64_t children = head_children(&h);
        if (children == 0) {
            continue;
        }
        if (depth == READER_DEPTH_MAX) {
            reader_fail(r, ERR_INVALID);
            return extent;
        }
        if (children > reader_left(r)) { /* Each value takes at least one byte. */
            reader_fail(r, ERR_TRUNCATED);
            return extent;
        }
        outer[depth++] = left;
        left = children;
    }
    extent.bytes = bytes_of(start, (size_t)(r->at - start));
    return extent;
}
