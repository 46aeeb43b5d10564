/* Measures a MessagePack value in one pass, without decoding it. */
#ifndef MK_WIRE_EXTENT_H
#define MK_WIRE_EXTENT_H

#include <stdint.h>

#include "base/bytes.h"
#include "wire/reader.h"

struct extent {
    struct bytes bytes; /* borrowed from the input; empty on error */
    uint64_t values;    /* includes the value itself, nested values and map keys */
    uint32_t levels;    /* nesting depth of arrays and maps; 0 for a scalar */
};

/* Consumes one value. Errors, stored in r: TRUNCATED, INVALID (reserved code or too deep). */
struct extent read_extent(struct reader *r);
/* Like `count` calls of read_skip(), but faster. Returns the sum of their results. */
uint64_t read_skip_many(struct reader *r, uint64_t count);

#endif
