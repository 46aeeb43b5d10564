/* Hexadecimal encoding (RFC 4648 §8). */
#ifndef MK_BASE_HEX_H
#define MK_BASE_HEX_H

#include <stdbool.h>

#include "base/bytes.h"

/* Appends two lowercase digits for each byte. */
void hex_add(struct buffer *out, struct bytes data);
enum { HEX_U64_DIGITS = 16 };
/* Writes the digits of printf("%016" PRIx64) without a terminator, in a fraction of its time. */
void hex_format_u64(uint64_t number, char out[HEX_U64_DIGITS]);
/* Decodes digits of either case and appends the result to out. Returns false and leaves out
 * unchanged if the input is invalid. */
bool hex_read(struct bytes text, struct buffer *out);
/* Returns the byte that two digits represent, or -1 if either is invalid. */
int hex_byte(const uint8_t digits[2]);

#endif
