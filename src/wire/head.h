/* Parses the header of a MessagePack value: its type and declared size. Private to src/wire. */
#ifndef MK_WIRE_HEAD_H
#define MK_WIRE_HEAD_H

#include <endian.h>
#include <stdint.h>
#include <string.h>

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

/* Parses the header at the start of [at, end). Does not check that the payload is present. Errors:
 * TRUNCATED (incomplete header), INVALID (reserved code). */
enum err head_parse(const uint8_t *at, const uint8_t *end, struct head *out);
/* Returns the type that the first byte of a value declares. Unlike head_parse(), reports WIRE_INT
 * for any signed encoding, even if the value is not negative. */
enum wire_type head_type(uint8_t code);

/* Reads a big-endian integer of 1, 2, 4 or 8 bytes. */
static inline uint64_t head_read_number(const uint8_t *at, uint32_t size_bytes)
{
    uint16_t u16;
    uint32_t u32;
    uint64_t u64;
    switch (size_bytes) {
    case 1:
        return *at;
    case 2:
        memcpy(&u16, at, sizeof u16);
        return be16toh(u16);
    case 4:
        memcpy(&u32, at, sizeof u32);
        return be32toh(u32);
    default:
        memcpy(&u64, at, sizeof u64);
        return be64toh(u64);
    }
}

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
