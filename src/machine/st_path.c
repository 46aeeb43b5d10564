#include "machine/st_path.h"

#include <string.h>

enum { TAG_INTEGER = 0x02, TAG_FLOAT = 0x03, TAG_STRING = 0x04 };
enum { NUMBER_BYTES = 1 + 8 };       /* including the tag */
enum { STRING_FRAME_BYTES = 1 + 2 }; /* the tag and the terminator */
/* Escape codes that follow a zero byte in a string. */
enum { END_OF_STRING = 0x01, ESCAPED_ZERO = 0xff };

#define SIGN_BIT (UINT64_C(1) << 63)

static void add_number(struct buffer *path, uint8_t tag, uint64_t sortable)
{
    uint8_t *at = buffer_reserve(path, NUMBER_BYTES);
    at[0] = tag;
    for (int i = 0; i < 8; i++) {
        at[1 + i] = (uint8_t)(sortable >> (56 - 8 * i));
    }
    path->size += NUMBER_BYTES;
}

static uint64_t number_at(const uint8_t *at)
{
    uint64_t sortable = 0;
    for (int i = 0; i < 8; i++) {
        sortable = sortable << 8 | at[i];
    }
    return sortable;
}

/* Returns the end of the copy. */
static uint8_t *copy_escaped(uint8_t *to, struct bytes text)
{
    for (size_t i = 0; i < text.size; i++) {
        *to++ = text.data[i];
        if (text.data[i] == 0) {
            *to++ = ESCAPED_ZERO;
        }
    }
    return to;
}

static void add_string(struct buffer *path, struct bytes text)
{
    const bool is_plain = text.size > 0 && memchr(text.data, 0, text.size) == NULL;
    uint8_t *to = buffer_reserve(path, STRING_FRAME_BYTES + (is_plain ? text.size : 2 * text.size));
    *to++ = TAG_STRING;
    to = is_plain ? mempcpy(to, text.data, text.size) : copy_escaped(to, text);
    *to++ = 0;
    *to++ = END_OF_STRING;
    path->size = (size_t)(to - path->data);
}

void st_path_add(struct buffer *path, const struct value_key *key)
{
    switch (key->kind) {
    case VALUE_KEY_INTEGER:
        add_number(path, TAG_INTEGER, (uint64_t)key->integer ^ SIGN_BIT);
        return;
    case VALUE_KEY_FLOAT: {
        uint64_t bits;
        memcpy(&bits, &key->number, sizeof bits);
        /* The bit patterns of negative floats sort in reverse numeric order. */
        add_number(path, TAG_FLOAT, (bits & SIGN_BIT) != 0 ? ~bits : bits | SIGN_BIT);
        return;
    }
    case VALUE_KEY_STRING:
        add_string(path, key->string);
        return;
    }
}

/* Implements st_path_parse() for a component that begins with TAG_STRING. */
static size_t parse_string(struct bytes rest, struct value_key *out, struct buffer *scratch)
{
    const uint8_t *start = rest.data + 1;
    const uint8_t *end = rest.data + rest.size;
    /* If the first zero byte ends the string, there is nothing to unescape or copy. */
    const uint8_t *zero = memchr(start, 0, (size_t)(end - start));
    if (zero != NULL && zero + 1 < end && zero[1] == END_OF_STRING) {
        out->string = bytes_of(start, (size_t)(zero - start));
        return (size_t)(zero + 2 - rest.data);
    }
    /* Copy up to the first zero byte that is not escaped, which must begin the terminator. */
    buffer_clear(scratch);
    uint8_t *to = buffer_reserve(scratch, rest.size);
    const uint8_t *at = start;
    while (end - at >= 2 && (at[0] != 0 || at[1] == ESCAPED_ZERO)) {
        *to++ = at[0];
        at += at[0] == 0 ? 2 : 1;
    }
    if (end - at < 2 || at[1] != END_OF_STRING) {
        return 0;
    }
    scratch->size = (size_t)(to - scratch->data);
    out->string = buffer_bytes(scratch);
    return (size_t)(at + 2 - rest.data);
}

size_t st_path_parse(struct bytes rest, struct value_key *out, struct buffer *scratch)
{
    if (rest.size == 0) {
        return 0;
    }
    if (rest.data[0] == TAG_STRING) {
        out->kind = VALUE_KEY_STRING;
        return parse_string(rest, out, scratch);
    }
    if (rest.size < NUMBER_BYTES) {
        return 0;
    }
    uint64_t sortable = number_at(rest.data + 1);
    if (rest.data[0] == TAG_INTEGER) {
        out->kind = VALUE_KEY_INTEGER;
        out->integer = (int64_t)(sortable ^ SIGN_BIT);
        return NUMBER_BYTES;
    }
    if (rest.data[0] == TAG_FLOAT) {
        uint64_t bits = (sortable & SIGN_BIT) != 0 ? sortable ^ SIGN_BIT : ~sortable;
        out->kind = VALUE_KEY_FLOAT;
        memcpy(&out->number, &bits, sizeof bits);
        return NUMBER_BYTES;
    }
    return 0;
}

void st_path_format(struct bytes components, struct buffer *out)
{
    enum { SHOWN_BYTES_MAX = 40 };
    struct buffer scratch = {0};
    struct value_key key;
    for (;;) {
        const size_t size = st_path_parse(components, &key, &scratch);
        if (size == 0) {
            break;
        }
        if (key.kind == VALUE_KEY_INTEGER) {
            buffer_add_format(out, "[%lld]", (long long)key.integer);
        } else if (key.kind == VALUE_KEY_FLOAT) {
            buffer_add_format(out, "[%.14g]", key.number);
        } else {
            int shown = key.string.size < SHOWN_BYTES_MAX ? (int)key.string.size : SHOWN_BYTES_MAX;
            buffer_add_format(out, ".%.*s", shown, (const char *)key.string.data);
        }
        components = bytes_of(components.data + size, components.size - size);
    }
    buffer_close(&scratch);
}
