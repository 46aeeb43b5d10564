/* Encodes table paths as state keys whose byte order matches iteration order.
 *
 * A path is a prefix (MACHINES_KEY_DATA, name, 0x00) followed by one component per nesting level:
 *
 *   integer: 0x02, 8 bytes big-endian with the sign bit flipped
 *   float: 0x03, 8 bytes big-endian, transformed to sort numerically
 *   string: 0x04, text, 0x00 0x01; a zero byte is escaped as 0x00 0xff
 *
 * Components are prefix-free and start with a byte <= 0x04. A table's descendants are therefore
 * exactly the keys prefixed by its path, and path + 0xff sorts after all of them. */
#ifndef MK_MACHINE_ST_PATH_H
#define MK_MACHINE_ST_PATH_H

#include <stdbool.h>
#include <stddef.h>

#include "base/bytes.h"
#include "lua/value.h"

/* Appends key to the path. */
void st_path_add(struct buffer *path, const struct value_key *key);
/* Parses the first component of rest and returns its length, or 0 if it is missing or malformed. A
 * string points into rest, or into scratch if it was unescaped. */
size_t st_path_parse(struct bytes rest, struct value_key *out, struct buffer *scratch);
/* Appends components in Lua notation, such as .users.ann[3], and abbreviates long strings. */
void st_path_format(struct bytes components, struct buffer *out);

#endif
