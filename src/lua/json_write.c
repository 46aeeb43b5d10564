/* MessagePack to JSON. */
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/base64.h"
#include "lua/json.h"
#include "lua/value.h"
#include "wire/reader.h"

struct json_writer {
    struct reader reader;
    struct buffer *out;
    unsigned indent;
    bool lenient;
    unsigned depth;
    struct errmsg *errmsg;
};

static enum err write_value(struct json_writer *w);

static enum err reject(struct json_writer *w, const char *what)
{
    return err_format(w->errmsg, ERR_INVALID, "JSON cannot represent %s", what);
}

static enum err malformed(struct json_writer *w)
{
    return err_format(w->errmsg, ERR_INVALID, "malformed MessagePack");
}

static void add_text(struct json_writer *w, const char *text)
{
    buffer_add(w->out, text, strlen(text));
}

static void new_line(struct json_writer *w)
{
    if (w->indent > 0) {
        buffer_add_format(w->out, "\n%*s", (int)(w->indent * w->depth), "");
    }
}

static enum err write_string(struct json_writer *w, bool is_key)
{
    bool binary = reader_peek(&w->reader) == WIRE_BIN;
    struct bytes text = read_str_or_bin(&w->reader, SIZE_MAX);
    if (w->reader.err != ERR_OK) {
        return malformed(w);
    }
    bool valid = text_is_utf8(text);
    if (!valid && !w->lenient) {
        return reject(w, "a string that is not UTF-8");
    }
    if (valid || !binary || is_key) {
        json_add_text(w->out, text);
    } else {
        buffer_add_format(w->out, "{\"base64\":\"");
        base64_add(w->out, text);
        buffer_add_format(w->out, "\"}");
    }
    return ERR_OK;
}

static enum err write_float(struct json_writer *w)
{
    double number = read_f64(&w->reader);
    if (w->reader.err != ERR_OK) {
        return malformed(w);
    }
    if (!isfinite(number) && w->lenient) {
        add_text(w, "null");
        return ERR_OK;
    }
    if (!isfinite(number)) {
        return reject(w, "NaN and infinities");
    }
    char text[40];
    for (int digits = 15; digits <= 17; digits++) {
        snprintf(text, sizeof text, "%.*g", digits, number);
        if (strtod(text, NULL) == number) {
            break;
        }
    }
    add_text(w, text);
    if (strpbrk(text, ".e") == NULL) {
        add_text(w, ".0"); /* Ensure that the value parses back as a float. */
    }
    return ERR_OK;
}

static enum err write_key(struct json_writer *w)
{
    enum wire_type type = reader_peek(&w->reader);
    if (type == WIRE_STR || type == WIRE_BIN) {
        return write_string(w, true);
    }
    if (!w->lenient) {
        return reject(w, "non-string keys");
    }
    struct bytes raw = read_raw(&w->reader);
    struct buffer text = {0};
    struct json_writer key = {
        .reader = reader_of(raw), .out = &text, .lenient = true, .errmsg = w->errmsg};
    enum err e = w->reader.err != ERR_OK ? malformed(w) : write_value(&key);
    json_add_text(w->out, buffer_bytes(&text));
    buffer_close(&text);
    return e;
}

/* Writes count array elements or map pairs. */
static enum err write_elements(struct json_writer *w, uint32_t count, bool pairs)
{
    if (w->depth >= READER_DEPTH_MAX) {
        return reject(w, "values nested this deeply");
    }
    if (w->reader.err != ERR_OK) {
        return malformed(w);
    }
    buffer_add_u8(w->out, pairs ? '{' : '[');
    w->depth++;
    for (uint32_t i = 0; i < count; i++) {
        if (i > 0) {
            buffer_add_u8(w->out, ',');
        }
        new_line(w);
        if (pairs) {
            enum err e = write_key(w);
            if (e != ERR_OK) {
                return e;
            }
            add_text(w, w->indent > 0 ? ": " : ":");
        }
        enum err e = write_value(w);
        if (e != ERR_OK) {
            return e;
        }
    }
    w->depth--;
    if (count > 0) {
        new_line(w);
    }
    buffer_add_u8(w->out, pairs ? '}' : ']');
    return ERR_OK;
}

static enum err write_value(struct json_writer *w)
{
    switch (reader_peek(&w->reader)) {
    case WIRE_NIL:
        read_nil(&w->reader);
        add_text(w, "null");
        return ERR_OK;
    case WIRE_BOOL:
        add_text(w, read_bool(&w->reader) ? "true" : "false");
        return ERR_OK;
    case WIRE_UINT:
        buffer_add_format(w->out, "%llu", (unsigned long long)read_u64(&w->reader));
        break;
    case WIRE_INT:
        buffer_add_format(w->out, "%lld", (long long)read_i64(&w->reader));
        break;
    case WIRE_FLOAT:
        return write_float(w);
    case WIRE_STR:
    case WIRE_BIN:
        return write_string(w, false);
    case WIRE_ARRAY:
        return write_elements(w, read_array(&w->reader), false);
    case WIRE_MAP:
        return write_elements(w, read_map(&w->reader), true);
    case WIRE_EXT:
        if (!w->lenient) {
            return reject(w, "MessagePack extensions");
        }
        read_skip(&w->reader);
        add_text(w, "null");
        break;
    default:
        return malformed(w);
    }
    return w->reader.err == ERR_OK ? ERR_OK : malformed(w);
}

enum err json_from_msgpack(struct bytes value, const struct json_style *style, struct buffer *out,
                           struct errmsg *errmsg)
{
    size_t start = out->size;
    struct json_writer w = {
        .reader = reader_of(value),
        .out = out,
        .indent = style != NULL ? style->indent : 0,
        .lenient = style != NULL && style->lenient,
        .errmsg = errmsg,
    };
    enum err e = write_value(&w);
    if (e == ERR_OK && reader_end(&w.reader) != ERR_OK) {
        e = err_format(errmsg, ERR_INVALID, "trailing bytes after the MessagePack value");
    }
    if (e != ERR_OK) {
        out->size = start;
    }
    return e;
}
