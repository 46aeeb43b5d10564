/* MessagePack writer (https://github.com/msgpack/msgpack/blob/master/spec.md).
 *
 * A thin wrapper around msgpack-c that appends to a struct buffer. Integers use their shortest
 * encoding. The functions cannot fail. */
#ifndef MK_WIRE_WRITER_H
#define MK_WIRE_WRITER_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"

void write_nil(struct buffer *b);
void write_bool(struct buffer *b, bool value);
void write_u64(struct buffer *b, uint64_t value);
void write_i64(struct buffer *b, int64_t value);
void write_f64(struct buffer *b, double value);
/* text.size must be less than 4 GiB. */
void write_str(struct buffer *b, struct bytes text);
void write_text(struct buffer *b, const char *text);
void write_bin(struct buffer *b, struct bytes data);
/* These write a header, which must be followed by count values or pairs. */
void write_array(struct buffer *b, uint32_t count);
void write_map(struct buffer *b, uint32_t count);
/* These write one key-value pair of a map. */
void write_text_field(struct buffer *b, const char *key, const char *value);
void write_u64_field(struct buffer *b, const char *key, uint64_t value);
void write_bool_field(struct buffer *b, const char *key, bool value);
/* Appends values that are already encoded. */
void write_raw(struct buffer *b, struct bytes values);

#endif
