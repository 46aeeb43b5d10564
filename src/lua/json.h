/* Converts between JSON text and MessagePack without a Lua state.
 *
 * Integers in the range of int64_t are exact; larger integers are decoded as floats. Floats keep
 * their type and value through a round trip (1.0 is written as 1.0). null maps to nil. The decoder
 * requires UTF-8 (RFC 8259), replaces an unpaired surrogate escape with U+FFFD, and rejects
 * duplicate keys. It ignores a byte order mark. */
#ifndef MK_LUA_JSON_H
#define MK_LUA_JSON_H

#include <stdbool.h>

#include "base/bytes.h"
#include "base/err.h"
#include "base/json_text.h"
#include "wire/reader.h"

enum {
    JSON_BYTES_MAX = 8 * 1024 * 1024,
    JSON_DEPTH_MAX = 24,           /* as VALUE_DEPTH_MAX */
    JSON_CONTAINERS_MAX = 1 << 18, /* objects and arrays per document */
};

/* Parses one JSON value and appends it to out, which is unchanged on failure. Errors: INVALID,
 * TOO_LARGE, with the line and column in errmsg. */
enum err json_to_msgpack(struct bytes text, struct buffer *out, struct errmsg *errmsg);

struct json_options {
    bool has_any_size;       /* JSON_BYTES_MAX and JSON_CONTAINERS_MAX do not apply. */
    bool has_exact_integers; /* An integer that would become a float is an error. */
};

enum err json_to_msgpack_with(struct bytes text, struct json_options options, struct buffer *out,
                              struct errmsg *errmsg);

/* Performs json_to_msgpack() in steps, without its limits on the size of the document. */
struct json_parser {
    /* Limits that the caller may lower before the first step. */
    size_t values_max, containers_max;
    uint32_t checked_keys_max; /* Larger objects are not checked for duplicate keys. */
    bool has_exact_integers;   /* See struct json_options. */

    /* Private. */
    const uint8_t *start, *at, *end;
    const uint8_t *pause_at; /* End of the current step. */
    enum json_expected {
        JSON_EXPECT_VALUE,
        JSON_EXPECT_KEY,
        JSON_EXPECT_REST_OF_STRING,
        JSON_EXPECT_REST_OF_KEY,
        JSON_EXPECT_SEPARATOR,
        JSON_EXPECT_NOTHING,
    } expected;
    struct json_container {
        size_t offset;  /* position of its header in the output */
        uint32_t count; /* complete elements or pairs so far */
        bool is_object;
    } open[JSON_DEPTH_MAX];
    unsigned depth;
    size_t values, containers;
    struct buffer *out;
    struct buffer scratch; /* Text of a string with escapes or of a float, or a header. */
    struct buffer keys;    /* Stack of the keys of all open objects. */
    enum err err;
    struct errmsg *errmsg;
};

/* text and out must outlive the parser. */
void json_parser_init(struct json_parser *p, struct bytes text, struct buffer *out);
void json_parser_close(struct json_parser *p);
/* Converts about input_bytes of the text, and sets *is_done after the last step. Errors: same as
 * json_to_msgpack(), but out keeps the partial value. */
enum err json_parser_step(struct json_parser *p, size_t input_bytes, bool *is_done,
                          struct errmsg *errmsg);

struct json_style {
    unsigned indent; /* spaces per level; 0: compact */
    /* Approximate values that JSON cannot represent: binary as {"base64": ...}, invalid UTF-8 as
     * U+FFFD, non-string keys as JSON text, and anything else as null. */
    bool lenient;
};

/* Appends value as JSON, leaving out unchanged on failure. style may be NULL. Errors: INVALID for
 * malformed input or, unless lenient, for NaN, infinities, binary strings, non-string keys and
 * extensions. */
enum err json_from_msgpack(struct bytes value, const struct json_style *style, struct buffer *out,
                           struct errmsg *errmsg);

/* Performs json_from_msgpack() in steps. Zero-initialize it and set reader and style. */
struct json_writer {
    struct reader reader;
    struct json_style style;

    /* Private. */
    struct json_level {
        uint64_t written, count; /* Keys and values are counted separately. */
        bool is_map;
    } levels[READER_DEPTH_MAX];
    unsigned depth;
    struct bytes text; /* Unwritten part of the current string. */
    bool is_base64;    /* That string is binary. */
};

/* Converts about input_bytes of the value, and sets *is_done after the last step. Errors: same as
 * json_from_msgpack(), but out keeps the partial text. */
enum err json_writer_step(struct json_writer *w, size_t input_bytes, struct buffer *out,
                          bool *is_done, struct errmsg *errmsg);

#endif
