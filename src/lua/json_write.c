/* MessagePack to JSON. */
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/base64.h"
#include "lua/json.h"

/* Size of the parts in which a string is written. Base64 requires a multiple of 3. */
enum { TEXT_PART_BYTES = 3 << 12 };

static enum err reject(struct errmsg *errmsg, const char *what)
{
    return err_format(errmsg, ERR_INVALID, "JSON cannot represent %s", what);
}

static enum err malformed(struct errmsg *errmsg)
{
    return err_format(errmsg, ERR_INVALID, "malformed MessagePack");
}

static void add_text(struct buffer *out, const char *text)
{
    buffer_add(out, text, strlen(text));
}

static void new_line(const struct json_writer *w, struct buffer *out)
{
    if (w->style.indent > 0) {
        buffer_add_format(out, "\n%*s", (int)(w->style.indent * w->depth), "");
    }
}

/* Returns true if the byte at offset exists and continues a UTF-8 character. */
static bool has_continuation_at(struct bytes text, size_t offset)
{
    return offset < text.size && (text.data[offset] & 0xc0) == 0x80;
}

/* Writes the next part of the current string, and closes the string after the last part. */
static void continue_string(struct json_writer *w, struct buffer *out)
{
    size_t size = w->text.size < TEXT_PART_BYTES ? w->text.size : TEXT_PART_BYTES;
    if (w->is_base64) {
        base64_add(out, bytes_of(w->text.data, size));
    } else {
        /* Do not split a character, which has at most three continuation bytes. */
        for (int i = 0; i < 3 && has_continuation_at(w->text, size); i++) {
            size++;
        }
        json_add_escaped(out, bytes_of(w->text.data, size));
    }
    w->text = size < w->text.size ? bytes_of(w->text.data + size, w->text.size - size)
                                  : (struct bytes){0};
    if (w->text.size == 0) {
        add_text(out, w->is_base64 ? "\"}" : "\"");
    }
}

static enum err begin_string(struct json_writer *w, bool is_key, struct buffer *out,
                             struct errmsg *errmsg)
{
    bool is_binary = reader_peek(&w->reader) == WIRE_BIN;
    w->text = read_str_or_bin(&w->reader, SIZE_MAX);
    bool is_valid = w->text.size == 0 || text_is_utf8(w->text);
    if (!is_valid && !w->style.lenient) {
        return reject(errmsg, "a string that is not UTF-8");
    }
    /* A key cannot be a {"base64": ...} object, so its invalid bytes are replaced instead. */
    w->is_base64 = !is_valid && is_binary && !is_key;
    add_text(out, w->is_base64 ? "{\"base64\":\"" : "\"");
    continue_string(w, out);
    return ERR_OK;
}

static enum err write_float(struct json_writer *w, struct buffer *out, struct errmsg *errmsg)
{
    double number = read_f64(&w->reader);
    if (!isfinite(number)) {
        add_text(out, "null");
        return w->style.lenient ? ERR_OK : reject(errmsg, "NaN and infinities");
    }
    char text[40];
    /* Use the fewest digits that parse back to the same value. Seventeen always do. */
    for (int digits = 15; digits <= 17; digits++) {
        snprintf(text, sizeof text, "%.*g", digits, number);
        if (digits == 17 || strtod(text, NULL) == number) {
            break;
        }
    }
    add_text(out, text);
    if (strpbrk(text, ".e") == NULL) {
        add_text(out, ".0"); /* Ensure that the value parses back as a float. */
    }
    return ERR_OK;
}

static enum err write_key(struct json_writer *w, struct buffer *out, struct errmsg *errmsg)
{
    enum wire_type type = reader_peek(&w->reader);
    if (type == WIRE_STR || type == WIRE_BIN) {
        return begin_string(w, true, out, errmsg);
    }
    if (!w->style.lenient) {
        return reject(errmsg, "non-string keys");
    }
    struct buffer text = {0};
    enum err e = json_from_msgpack(read_raw(&w->reader), &(struct json_style){.lenient = true},
                                   &text, errmsg);
    json_add_text(out, buffer_bytes(&text));
    buffer_close(&text);
    return e;
}

static enum err open_level(struct json_writer *w, struct buffer *out, struct errmsg *errmsg)
{
    if (w->depth == READER_DEPTH_MAX) {
        return reject(errmsg, "values nested this deeply");
    }
    bool is_map = reader_peek(&w->reader) == WIRE_MAP;
    uint64_t count = is_map ? 2 * (uint64_t)read_map(&w->reader) : read_array(&w->reader);
    w->levels[w->depth++] = (struct json_level){.count = count, .is_map = is_map};
    buffer_add_u8(out, is_map ? '{' : '[');
    return ERR_OK;
}

static void close_level(struct json_writer *w, struct buffer *out)
{
    const struct json_level *level = &w->levels[--w->depth];
    if (level->count > 0) {
        new_line(w, out);
    }
    buffer_add_u8(out, level->is_map ? '}' : ']');
}

/* Writes a scalar, or the start of a string or container. */
static enum err begin_value(struct json_writer *w, struct buffer *out, struct errmsg *errmsg)
{
    switch (reader_peek(&w->reader)) {
    case WIRE_NIL:
        read_nil(&w->reader);
        add_text(out, "null");
        return ERR_OK;
    case WIRE_BOOL:
        add_text(out, read_bool(&w->reader) ? "true" : "false");
        return ERR_OK;
    case WIRE_UINT:
        buffer_add_format(out, "%llu", (unsigned long long)read_u64(&w->reader));
        return ERR_OK;
    case WIRE_INT:
        buffer_add_format(out, "%lld", (long long)read_i64(&w->reader));
        return ERR_OK;
    case WIRE_FLOAT:
        return write_float(w, out, errmsg);
    case WIRE_STR:
    case WIRE_BIN:
        return begin_string(w, false, out, errmsg);
    case WIRE_ARRAY:
    case WIRE_MAP:
        return open_level(w, out, errmsg);
    case WIRE_EXT:
        read_skip(&w->reader);
        add_text(out, "null");
        return w->style.lenient ? ERR_OK : reject(errmsg, "MessagePack extensions");
    default:
        return malformed(errmsg);
    }
}

/* Writes one token and the punctuation before it. */
static enum err advance(struct json_writer *w, struct buffer *out, struct errmsg *errmsg)
{
    if (w->text.size > 0) {
        continue_string(w, out);
        return ERR_OK;
    }
    if (w->depth == 0) {
        return begin_value(w, out, errmsg);
    }
    struct json_level *level = &w->levels[w->depth - 1];
    if (level->written == level->count) {
        close_level(w, out);
        return ERR_OK;
    }
    uint64_t position = level->written++;
    const bool follows_key = level->is_map && position % 2 == 1;
    if (follows_key) {
        add_text(out, w->style.indent > 0 ? ": " : ":");
        return begin_value(w, out, errmsg);
    }
    if (position > 0) {
        buffer_add_u8(out, ',');
    }
    new_line(w, out);
    return level->is_map ? write_key(w, out, errmsg) : begin_value(w, out, errmsg);
}

static size_t unconverted_bytes(const struct json_writer *w)
{
    return reader_left(&w->reader) + w->text.size;
}

enum err json_writer_step(struct json_writer *w, size_t input_bytes, struct buffer *out,
                          bool *is_done, struct errmsg *errmsg)
{
    size_t initial_bytes = unconverted_bytes(w);
    do {
        enum err e = advance(w, out, errmsg);
        if (e != ERR_OK) {
            return e;
        }
        if (w->reader.err != ERR_OK) {
            return malformed(errmsg);
        }
        *is_done = w->depth == 0 && w->text.size == 0;
    } while (!*is_done && initial_bytes - unconverted_bytes(w) < input_bytes);
    if (*is_done && reader_end(&w->reader) != ERR_OK) {
        return err_format(errmsg, ERR_INVALID, "trailing bytes after the MessagePack value");
    }
    return ERR_OK;
}

enum err json_from_msgpack(struct bytes value, const struct json_style *style, struct buffer *out,
                           struct errmsg *errmsg)
{
    size_t start = out->size;
    struct json_writer w = {.reader = reader_of(value),
                            .style = style != NULL ? *style : (struct json_style){0}};
    bool is_done;
    enum err e = json_writer_step(&w, SIZE_MAX, out, &is_done, errmsg);
    if (e != ERR_OK) {
        out->size = start;
    }
    return e;
}
