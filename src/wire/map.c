#include "wire/map.h"

#include <string.h>

#include "base/assert.h"
#include "wire/head.h"
#include "wire/writer.h"

enum { HEADER_BYTES_MAX = 5 }; /* A code and a 32-bit count. */

/* Counts the top-level values. Unlike a reader, this function accepts any nesting depth. */
static uint64_t count_values(const uint8_t *at, const uint8_t *end)
{
    uint64_t count = 0;
    uint64_t nested_left = 0; /* Values still to come within the current top-level value. */
    while (at != end) {
        struct head head;
        enum err err = head_parse(at, end, &head);
        ASSERT(err == ERR_OK);
        uint64_t size_bytes = head.head_bytes + head_body_bytes(&head);
        ASSERT(size_bytes <= (uint64_t)(end - at));
        at += size_bytes;
        if (nested_left > 0) {
            nested_left--;
        } else {
            count++;
        }
        nested_left += head_children(&head);
    }
    ASSERT(nested_left == 0);
    return count;
}

struct open_map map_begin(struct buffer *out)
{
    struct open_map map = {.out = out, .header_offset = out->size};
    write_map(out, 0); /* Reserves one byte, which is enough for up to 15 pairs. */
    return map;
}

void map_end(struct open_map map)
{
    struct buffer *out = map.out;
    /* The contents begin after the byte that map_begin() has reserved. */
    const size_t begin = map.header_offset + 1, end = out->size;
    uint64_t values = count_values(out->data + begin, out->data + end);
    ASSERT(values % 2 == 0);

    /* Encode the header after the contents, and then move it in front of them. */
    uint8_t header[HEADER_BYTES_MAX];
    write_map(out, (uint32_t)(values / 2));
    const size_t header_bytes = out->size - end;
    memcpy(header, out->data + end, header_bytes);
    memmove(out->data + map.header_offset + header_bytes, out->data + begin, end - begin);
    memcpy(out->data + map.header_offset, header, header_bytes);
    out->size--; /* The header has replaced the reserved byte. */
}

void write_array_field_take(struct buffer *out, const char *key, uint32_t count,
                            struct buffer *items)
{
    write_text(out, key);
    write_array(out, count);
    write_raw(out, buffer_bytes(items));
    buffer_close(items);
}
