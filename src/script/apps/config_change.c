#include "script/apps/config_change.h"

#include "wire/reader.h"
#include "wire/writer.h"

/* Positions a reader at the first key, and returns the number of entries, or 0 if this is no
 * map. */
static uint32_t open_map(struct reader *r, struct bytes map)
{
    *r = reader_of(map);
    return map.size > 0 && reader_peek(r) == WIRE_MAP ? read_map(r) : 0;
}

/* Returns the value for an encoded key, or empty bytes if not found. */
static struct bytes find_value(struct bytes map, struct bytes key)
{
    struct reader r;
    uint32_t count = open_map(&r, map);
    for (uint32_t i = 0; i < count && r.err == ERR_OK; i++) {
        struct bytes other = read_raw(&r), value = read_raw(&r);
        if (bytes_equal(other, key)) {
            return value;
        }
    }
    return (struct bytes){0};
}

static bool is_hidden(struct bytes key)
{
    struct reader r = reader_of(key);
    struct bytes name = read_str_or_bin(&r, SIZE_MAX);
    return bytes_is(name, "mk.missing") || bytes_is(name, "mk.resolved");
}

uint32_t config_change_keys(struct bytes before, struct bytes after, struct buffer *out)
{
    struct reader r;
    uint32_t keys = 0;

    /* Changed and removed keys. */
    uint32_t count = open_map(&r, before);
    for (uint32_t i = 0; i < count && r.err == ERR_OK; i++) {
        struct bytes key = read_raw(&r), value = read_raw(&r);
        if (r.err == ERR_OK && !is_hidden(key) && !bytes_equal(value, find_value(after, key))) {
            write_raw(out, key);
            keys++;
        }
    }

    /* Added keys. */
    count = open_map(&r, after);
    for (uint32_t i = 0; i < count && r.err == ERR_OK; i++) {
        struct bytes key = read_raw(&r);
        read_skip(&r);
        if (r.err == ERR_OK && !is_hidden(key) && find_value(before, key).size == 0) {
            write_raw(out, key);
            keys++;
        }
    }
    return keys;
}
