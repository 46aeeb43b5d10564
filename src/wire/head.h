/* Parses the header of a MessagePack value: its type and declared size. Private to src/wire. */
#ifndef MK_WIRE_HEAD_H
#define MK_WIRE_HEAD_H

#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"
#include "wire/reader.h"

struct head {
    enum wire_type type;
    uint32_t head_bytes; /* Includes the value itself for numeric types. */
    /* BOOL, UINT: the value. INT, FLOAT (as a double): its bits. STR, BIN, EXT: the byte count.
     * ARRAY, MAP: the element or pair count. */
    uint64_t argument;
};

/* Errors: TRUNCATED (incomplete header), INVALID (reserved code). */
enum err head_parse(const uint8_t *at, const uint8_t *end, struct head *out);
enum wire_type head_type(uint8_t code);

/* Returns the size of the payload that follows the header. */
static inline uint64_t head_body_bytes(const struct head *h)
{
    return h->type == WIRE_STR || h->type == WIRE_BIN || h->type == WIRE_EXT ? h->argument : 0;
}

/* Returns the number of directly nested values. */
static inline uint64_t head_children(const struct head *h)
{
    if (h->type == WIRE_ARRAY) {
        return h->argument;
    }
    return h->type == WIRE_MAP ? 2 * h->argument : 0;
}

#endif
