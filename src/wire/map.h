/* Writes a MessagePack map without declaring its size in advance:
 *
 *     struct open_map map = map_begin(out);
 *     write_u64_field(out, "term", term);
 *     map_end(map);
 *
 * write_map() with the correct count would produce the same bytes. Maps may be nested.
 * map_end() scans the contents, so use write_map() for bulk data, such as a page of keys. */
#ifndef MK_WIRE_MAP_H
#define MK_WIRE_MAP_H

#include <stddef.h>

#include "base/bytes.h"

struct open_map {
    struct buffer *out;
    size_t header_offset;
};

struct open_map map_begin(struct buffer *out);
/* Counts the pairs that were appended since map_begin(), which must be complete and well-formed,
 * and writes the header. May move the contents, which invalidates offsets into them. */
void map_end(struct open_map map);

/* Writes a key and an array of `count` encoded items, and closes their buffer. */
void write_array_field_take(struct buffer *out, const char *key, uint32_t count,
                            struct buffer *items);

#endif
