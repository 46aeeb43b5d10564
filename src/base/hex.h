/* Hexadecimal encoding (RFC 4648 §8). */
#ifndef MK_BASE_HEX_H
#define MK_BASE_HEX_H

#include <stdbool.h>

#include "base/bytes.h"

/* Appends two lowercase digits for each byte. */
void hex_add(struct buffer *out, struct bytes data);
/* Decodes digits of either case and appends the result to out. Returns false and leaves out
 * unchanged if the input is invalid. */
bool hex_read(struct bytes text, struct buffer *out);
/* Returns the byte that two digits represent, or -1 if either is invalid. */
int hex_byte(const uint8_t digits[2]);

#endif
