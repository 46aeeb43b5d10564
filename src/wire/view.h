/* Accessors for encoded MessagePack values. Missing or mistyped values read as empty, 0 or
 * false. */
#ifndef MK_WIRE_VIEW_H
#define MK_WIRE_VIEW_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"

/* Returns the value of key in a map, or empty bytes if it is absent. */
struct bytes view_get(struct bytes map, const char *key);
bool view_is_nil(struct bytes value);

uint64_t view_u64(struct bytes map, const char *key);
/* Decodes a value as an unsigned integer. Also accepts a float, and drops its fraction. */
uint64_t view_as_u64(struct bytes value);
bool view_bool(struct bytes map, const char *key);
/* Copies a string field into out, truncating if necessary. Returns out. */
const char *view_text(struct bytes map, const char *key, char *out, size_t capacity);
/* Like view_text(), but takes the value directly. */
const char *view_as_text(struct bytes value, char *out, size_t capacity);

/* Returns the length of an array or map. */
uint32_t view_count(struct bytes array);
/* Returns element i, or empty bytes if it is out of range. */
struct bytes view_at(struct bytes array, uint32_t i);

#endif
