/* Converts JSON to MessagePack using jansson. */
#include "lua/json.h"

#include <ctype.h>
#include <jansson.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#include "wire/writer.h"

struct position {
    unsigned line;
    unsigned column;
};

static struct position position_of(struct bytes text, size_t offset)
{
    struct position p = {.line = 1, .column = 1};
    for (size_t i = 0; i < offset; i++) {
        if (text.data[i] == '\n') {
            p.line++;
            p.column = 1;
        } else {
            p.column += (text.data[i] & 0xc0) != 0x80 ? 1 : 0;
        }
    }
    return p;
}

/* Returns the offset of the closing quote of the string at offset. */
static size_t skip_string(struct bytes text, size_t offset)
{
    for (offset++; offset < text.size && text.data[offset] != '"'; offset++) {
        offset += text.data[offset] == '\\' ? 1 : 0;
    }
    return offset;
}

/* Checks the nesting depth and container count before parsing, to bound memory and stack use. */
static enum err check_containers(struct bytes text, struct errmsg *errmsg)
{
    size_t depth = 0;
    size_t count = 0;
    for (size_t i = 0; i < text.size; i++) {
        uint8_t c = text.data[i];
        if (c == '"') {
            i = skip_string(text, i);
        } else if (c == '[' || c == '{') {
            depth++;
            count++;
        } else if ((c == ']' || c == '}') && depth > 0) {
            depth--;
        }
        if (depth > JSON_DEPTH_MAX || count > JSON_CONTAINERS_MAX) {
            struct position p = position_of(text, i);
            return depth > JSON_DEPTH_MAX
                       ? err_format(errmsg, ERR_INVALID,
                                    "JSON, line %u, column %u: nested deeper than %d levels",
                                    p.line, p.column, (int)JSON_DEPTH_MAX)
                       : err_format(errmsg, ERR_TOO_LARGE,
                                    "JSON, line %u, column %u: more than %d objects and arrays",
                                    p.line, p.column, (int)JSON_CONTAINERS_MAX);
        }
    }
    return ERR_OK;
}

static void add_json(const json_t *json, struct buffer *out)
{
    switch (json_typeof(json)) {
    case JSON_OBJECT: {
        write_map(out, (uint32_t)json_object_size(json));
        /* jansson's iterators are not const-correct. */
        json_t *object = (json_t *)(uintptr_t)json;
        for (void *at = json_object_iter(object); at != NULL;
             at = json_object_iter_next(object, at)) {
            write_str(out, bytes_of(json_object_iter_key(at), json_object_iter_key_len(at)));
            add_json(json_object_iter_value(at), out);
        }
        return;
    }
    case JSON_ARRAY:
        write_array(out, (uint32_t)json_array_size(json));
        for (size_t i = 0; i < json_array_size(json); i++) {
            add_json(json_array_get(json, i), out);
        }
        return;
    case JSON_STRING:
        write_str(out, bytes_of(json_string_value(json), json_string_length(json)));
        return;
    case JSON_INTEGER:
        write_i64(out, json_integer_value(json));
        return;
    case JSON_REAL:
        write_f64(out, json_real_value(json));
        return;
    case JSON_TRUE:
    case JSON_FALSE:
        write_bool(out, json_is_true(json));
        return;
    case JSON_NULL:
        write_nil(out);
        return;
    }
}

/* ---- valid JSON that jansson rejects ---- */

enum { ESCAPE_BYTES = 6, SURROGATE_MASK = 0xfc00, SURROGATE_HIGH = 0xd800, SURROGATE_LOW = 0xdc00 };

/* Returns true if a Unicode escape for a surrogate of the given kind starts at offset. */
static bool is_surrogate(struct bytes text, size_t offset, unsigned kind)
{
    char digits[5] = "";
    if (offset + ESCAPE_BYTES > text.size || memcmp(text.data + offset, "\\u", 2) != 0) {
        return false;
    }
    memcpy(digits, text.data + offset + 2, 4);
    return isxdigit((uint8_t)digits[0]) && (strtoul(digits, NULL, 16) & SURROGATE_MASK) == kind;
}

/* Copies the string literal at the start of text, replacing unpaired surrogates with U+FFFD.
 * Returns the number of bytes consumed. */
static size_t normalize_string(struct bytes text, struct buffer *out)
{
    size_t quote = skip_string(text, 0), start = out->size;
    text.size = quote < text.size ? quote + 1 : text.size;
    buffer_add_bytes(out, text);
    for (size_t i = 0; i < text.size; i += text.data[i] == '\\' ? 2 : 1) {
        bool is_high = is_surrogate(text, i, SURROGATE_HIGH);
        if (is_high && is_surrogate(text, i + ESCAPE_BYTES, SURROGATE_LOW)) {
            i += ESCAPE_BYTES;
        } else if (is_high || is_surrogate(text, i, SURROGATE_LOW)) {
            memcpy(out->data + start + i, "\\ufffd", ESCAPE_BYTES);
        }
    }
    return text.size;
}

/* Copies the number at the start of text, turning an integer outside int64_t into a float.
 * Returns the number of bytes consumed. */
static size_t normalize_number(struct bytes text, struct buffer *out)
{
    size_t sign = text.data[0] == '-', size = sign;
    bool is_integer = true;
    while (size < text.size && text.data[size] != 0 &&
           strchr("0123456789+-.eE", text.data[size]) != NULL) {
        is_integer = is_integer && isdigit(text.data[size]);
        size++;
    }
    struct bytes digits = bytes_of(text.data + sign, size - sign);
    struct bytes limit = bytes_of_string(sign ? "9223372036854775808" : "9223372036854775807");
    buffer_add(out, text.data, size);
    if (is_integer && (digits.size > limit.size ||
                       (digits.size == limit.size && bytes_compare(digits, limit) > 0))) {
        buffer_add(out, ".0", 2);
    }
    return size;
}

static void normalize(struct bytes text, struct buffer *out)
{
    while (text.size > 0) {
        size_t size = 1;
        if (text.data[0] == '"') {
            size = normalize_string(text, out);
        } else if (text.data[0] == '-' || isdigit(text.data[0])) {
            size = normalize_number(text, out);
        } else {
            buffer_add_u8(out, text.data[0]);
        }
        text = bytes_of(text.data + size, text.size - size);
    }
}

/* ---- parsing ---- */

static json_t *parse(struct bytes text, json_error_t *error)
{
    return json_loadb(text.size > 0 ? (const char *)text.data : "", text.size,
                      JSON_DECODE_ANY | JSON_REJECT_DUPLICATES | JSON_ALLOW_NUL, error);
}

/* Few documents need normalization, so it is attempted only after parsing has failed. */
static json_t *parse_normalized(struct bytes text, json_error_t *error)
{
    json_t *json = parse(text, error);
    if (json == NULL) {
        struct buffer normalized = {0};
        normalize(text, &normalized);
        if (!bytes_equal(text, buffer_bytes(&normalized))) {
            json = parse(buffer_bytes(&normalized), error);
        }
        buffer_close(&normalized);
    }
    return json;
}

enum err json_to_msgpack(struct bytes text, struct buffer *out, struct errmsg *errmsg)
{
    if (text.size > JSON_BYTES_MAX) {
        return err_format(errmsg, ERR_TOO_LARGE,
                          "JSON text is too large (%zu bytes): the limit is %d", text.size,
                          (int)JSON_BYTES_MAX);
    }
    enum err e = check_containers(text, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    json_error_t error;
    json_t *json = parse_normalized(text, &error);
    if (json == NULL) {
        return err_format(errmsg, ERR_INVALID, "JSON, line %d, column %d: %s", error.line,
                          error.column, error.text);
    }
    add_json(json, out);
    json_decref(json);
    return ERR_OK;
}
