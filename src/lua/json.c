/* Converts JSON (RFC 8259) to MessagePack in one pass, without building a tree. */
#include "lua/json.h"

#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "wire/writer.h"

/* Costs in units of about 10 ns. They include the creation of the corresponding Lua values. */
enum {
    UNITS_PER_VALUE = 6,
    UNITS_PER_STRING = 14,
    UNITS_PER_FLOAT = 40,
    UNITS_PER_CONTAINER = 24,
    UNITS_PER_KEY = 40,
    UNITS_PER_ESCAPE = 2,
    UNITS_PER_CODE_POINT = 3,
    BYTES_PER_UNIT = 4,
    MOVED_BYTES_PER_UNIT = 128,
};

/* An object key as encoded in the output. */
struct key {
    size_t offset, size;
    const uint8_t *data; /* Set only while the keys are compared, because the output can move. */
};

struct parser {
    const uint8_t *start, *at, *end;
    struct buffer *out;
    struct buffer scratch;
    struct buffer keys; /* Stack of the struct key of all open objects. */
    unsigned depth;
    size_t containers;
    struct meter *meter;
    enum err err;
    struct errmsg *errmsg;
};

/* Records an error at the current position. Returns false. */
static bool fail_with(struct parser *p, enum err err, const char *reason)
{
    size_t line = 1, column = 1;
    for (const uint8_t *c = p->start; c < p->at; c++) {
        line += *c == '\n';
        column = *c == '\n' ? 1 : column + ((*c & 0xc0) != 0x80);
    }
    p->err = err_format(p->errmsg, err, "JSON, line %zu, column %zu: %s", line, column, reason);
    return false;
}

static bool fail(struct parser *p, const char *reason)
{
    return fail_with(p, ERR_INVALID, reason);
}

static bool spend(struct parser *p, uint64_t units)
{
    return p->meter == NULL || meter_spend(p->meter, units) ||
           fail_with(p, ERR_TOO_LARGE, "the document is too large to decode within the time limit");
}

/* Returns the next byte without consuming it, or 0 at the end. */
static uint8_t peek(const struct parser *p)
{
    return p->at < p->end ? *p->at : 0;
}

static bool take(struct parser *p, char c)
{
    bool found = peek(p) == (uint8_t)c;
    p->at += found;
    return found;
}

static bool take_word(struct parser *p, const char *word)
{
    size_t size = strlen(word);
    bool found = (size_t)(p->end - p->at) >= size && memcmp(p->at, word, size) == 0;
    p->at += found ? size : 0;
    return found;
}

static void skip_space(struct parser *p)
{
    const uint8_t *at = p->at;
    while (at < p->end && (*at == ' ' || *at == '\n' || *at == '\t' || *at == '\r')) {
        at++;
    }
    p->at = at;
}

/* ---- numbers --------------------------------------------------------------------------------- */

static bool take_digits(struct parser *p)
{
    const uint8_t *first = p->at;
    while (peek(p) >= '0' && peek(p) <= '9') {
        p->at++;
    }
    return p->at > first;
}

/* Returns false if the number is outside the range of int64_t. */
static bool to_integer(struct bytes text, int64_t *out)
{
    bool is_negative = text.data[0] == '-';
    *out = 0;
    for (size_t i = is_negative; i < text.size; i++) {
        int digit = text.data[i] - '0';
        if (__builtin_mul_overflow(*out, 10, out) ||
            __builtin_add_overflow(*out, is_negative ? -digit : digit, out)) {
            return false;
        }
    }
    return true;
}

static bool parse_number(struct parser *p)
{
    const uint8_t *first = p->at;
    take(p, '-');
    if (!take(p, '0') && !take_digits(p)) {
        return fail(p, "value expected");
    }
    const uint8_t *integer_end = p->at;
    if (take(p, '.') && !take_digits(p)) {
        return fail(p, "digit expected");
    }
    if (take(p, 'e') || take(p, 'E')) {
        (void)(take(p, '+') || take(p, '-'));
        if (!take_digits(p)) {
            return fail(p, "digit expected");
        }
    }
    struct bytes text = bytes_of(first, (size_t)(p->at - first));
    int64_t integer;
    if (p->at == integer_end && to_integer(text, &integer)) {
        write_i64(p->out, integer);
        return true;
    }
    if (!spend(p, UNITS_PER_FLOAT + text.size)) {
        return false;
    }
    buffer_clear(&p->scratch);
    buffer_add_bytes(&p->scratch, text);
    double number = strtod(buffer_text(&p->scratch), NULL);
    write_f64(p->out, number);
    return isfinite(number) || fail(p, "number overflows a float");
}

/* ---- strings --------------------------------------------------------------------------------- */

enum { SURROGATE_HIGH = 0xd800, SURROGATE_LOW = 0xdc00, SURROGATE_MASK = 0xfc00 };

static bool take_hex4(struct parser *p, uint32_t *out)
{
    *out = 0;
    for (int i = 0; i < 4; i++, p->at++) {
        uint32_t c = peek(p), letter = (c | 0x20) - 'a';
        if (c - '0' > 9 && letter > 5) {
            return false;
        }
        *out = *out << 4 | (c - '0' <= 9 ? c - '0' : letter + 10);
    }
    return true;
}

static void add_utf8(struct buffer *out, uint32_t code)
{
    static const uint8_t leads[] = {0x00, 0xc0, 0xe0, 0xf0};
    unsigned more = (unsigned)(code >= 0x80) + (code >= 0x800) + (code >= 0x10000);
    buffer_add_u8(out, (uint8_t)(leads[more] | code >> 6 * more));
    while (more-- > 0) {
        buffer_add_u8(out, (uint8_t)(0x80 | (code >> 6 * more & 0x3f)));
    }
}

/* Parses the digits of a \u escape, and the next escape if the two form a surrogate pair. */
static bool parse_code_point(struct parser *p)
{
    uint32_t code, low;
    if (!take_hex4(p, &code)) {
        return fail(p, "hexadecimal digit expected");
    }
    const uint8_t *after = p->at;
    if ((code & SURROGATE_MASK) == SURROGATE_HIGH && take_word(p, "\\u") && take_hex4(p, &low) &&
        (low & SURROGATE_MASK) == SURROGATE_LOW) {
        add_utf8(&p->scratch, 0x10000 + ((code - SURROGATE_HIGH) << 10) + (low - SURROGATE_LOW));
        return true;
    }
    p->at = after;
    add_utf8(&p->scratch, code >= SURROGATE_HIGH && code <= 0xdfff ? 0xfffd : code);
    return true;
}

/* Parses what follows a backslash and appends the character to scratch. */
static bool parse_escape(struct parser *p)
{
    static const char meanings[UINT8_MAX + 1] = {
        ['"'] = '"',  ['\\'] = '\\', ['/'] = '/',  ['b'] = '\b',
        ['f'] = '\f', ['n'] = '\n',  ['r'] = '\r', ['t'] = '\t'};
    if (take(p, 'u')) {
        return spend(p, UNITS_PER_CODE_POINT) && parse_code_point(p);
    }
    if (meanings[peek(p)] == 0) {
        return fail(p, "invalid escape sequence");
    }
    buffer_add_u8(&p->scratch, (uint8_t)meanings[*p->at++]);
    return true;
}

/* Consumes the characters that stand for themselves. */
static struct bytes take_literal_text(struct parser *p)
{
    const uint8_t *first = p->at, *at = first;
    while (at < p->end && *at >= ' ' && *at != '"' && *at != '\\') {
        at++;
    }
    p->at = at;
    return bytes_of(first, (size_t)(at - first));
}

/* Parses a string after its opening quote. */
static bool parse_string(struct parser *p)
{
    struct bytes text = take_literal_text(p);
    if (peek(p) == '\\') {
        buffer_clear(&p->scratch);
        buffer_add_bytes(&p->scratch, text);
        while (take(p, '\\')) {
            if (!spend(p, UNITS_PER_ESCAPE) || !parse_escape(p)) {
                return false;
            }
            buffer_add_bytes(&p->scratch, take_literal_text(p));
        }
        text = buffer_bytes(&p->scratch);
    }
    if (!text_is_utf8(text)) {
        return fail(p, "string is not valid UTF-8");
    }
    if (!take(p, '"')) {
        return fail(p, p->at == p->end ? "unterminated string" : "control character in a string");
    }
    write_str(p->out, text);
    return spend(p, UNITS_PER_STRING);
}

/* ---- objects and arrays ---------------------------------------------------------------------- */

static bool parse_value(struct parser *p);

static bool parse_key(struct parser *p)
{
    struct key key = {.offset = p->out->size};
    skip_space(p);
    if (!take(p, '"')) {
        return fail(p, "string expected");
    }
    if (!spend(p, UNITS_PER_KEY) || !parse_string(p)) {
        return false;
    }
    key.size = p->out->size - key.offset;
    buffer_add(&p->keys, &key, sizeof key);
    skip_space(p);
    return take(p, ':') || fail(p, "':' expected");
}

static int compare_keys(const void *a, const void *b)
{
    const struct key *left = a, *right = b;
    return bytes_compare(bytes_of(left->data, left->size), bytes_of(right->data, right->size));
}

/* Pops the keys of an object and checks that they are distinct. Unlike a hash table, sorting has no
 * slow case that the sender could choose. */
static bool check_keys(struct parser *p, uint32_t count)
{
    p->keys.size -= count * sizeof(struct key);
    struct key *keys = (struct key *)(void *)(p->keys.data + p->keys.size);
    for (uint32_t i = 0; i < count; i++) {
        keys[i].data = p->out->data + keys[i].offset;
    }
    qsort(keys, count, sizeof *keys, compare_keys);
    for (uint32_t i = 1; i < count; i++) {
        if (compare_keys(&keys[i - 1], &keys[i]) == 0) {
            return fail(p, "duplicate key in the object that ends here");
        }
    }
    return true;
}

/* Replaces the one-byte placeholder at offset with the header of the container that follows it. */
static bool set_header(struct parser *p, size_t offset, bool is_object, uint32_t count)
{
    buffer_clear(&p->scratch);
    (is_object ? write_map : write_array)(&p->scratch, count);
    size_t extra = p->scratch.size - 1, size = p->out->size - offset;
    if (extra > 0) {
        if (!spend(p, size / MOVED_BYTES_PER_UNIT)) {
            return false;
        }
        buffer_reserve(p->out, extra);
        memmove(p->out->data + offset + extra, p->out->data + offset, size);
        p->out->size += extra;
    }
    memcpy(p->out->data + offset, p->scratch.data, p->scratch.size);
    return true;
}

static bool parse_elements(struct parser *p, bool is_object, uint32_t *count)
{
    const char closing = is_object ? '}' : ']';
    skip_space(p);
    if (take(p, closing)) {
        return true;
    }
    do {
        if ((is_object && !parse_key(p)) || !parse_value(p)) {
            return false;
        }
        ++*count;
        skip_space(p);
    } while (take(p, ','));
    if (!take(p, closing)) {
        return fail(p, is_object ? "',' or '}' expected" : "',' or ']' expected");
    }
    return !is_object || check_keys(p, *count);
}

static bool parse_container(struct parser *p)
{
    struct errmsg reason;
    if (++p->depth > JSON_DEPTH_MAX) {
        err_format(&reason, ERR_INVALID, "nested deeper than %d levels", (int)JSON_DEPTH_MAX);
        return fail(p, reason.text);
    }
    if (++p->containers > JSON_CONTAINERS_MAX) {
        err_format(&reason, ERR_TOO_LARGE, "more than %d objects and arrays",
                   (int)JSON_CONTAINERS_MAX);
        return fail_with(p, ERR_TOO_LARGE, reason.text);
    }
    bool is_object = *p->at++ == '{';
    size_t offset = p->out->size;
    uint32_t count = 0;
    buffer_add_u8(p->out, 0);
    bool ok = spend(p, UNITS_PER_CONTAINER) && parse_elements(p, is_object, &count) &&
              set_header(p, offset, is_object, count);
    p->depth--;
    return ok;
}

static bool parse_value(struct parser *p)
{
    skip_space(p);
    if (!spend(p, UNITS_PER_VALUE)) {
        return false;
    }
    uint8_t first = peek(p);
    if (first == '{' || first == '[') {
        return parse_container(p);
    }
    if (take(p, '"')) {
        return parse_string(p);
    }
    if (take_word(p, "true") || take_word(p, "false")) {
        write_bool(p->out, first == 't');
        return true;
    }
    if (take_word(p, "null")) {
        write_nil(p->out);
        return true;
    }
    return parse_number(p);
}

enum err json_to_msgpack_metered(struct bytes text, struct meter *meter, struct buffer *out,
                                 struct errmsg *errmsg)
{
    if (text.size > JSON_BYTES_MAX) {
        return err_format(errmsg, ERR_TOO_LARGE,
                          "JSON text is too large (%zu bytes): the limit is %d", text.size,
                          (int)JSON_BYTES_MAX);
    }
    const uint8_t *start = text.size > 0 ? text.data : (const uint8_t *)"";
    struct parser p = {.start = start,
                       .at = start,
                       .end = start + text.size,
                       .out = out,
                       .meter = meter,
                       .errmsg = errmsg};
    size_t initial_size = out->size;
    if (spend(&p, text.size / BYTES_PER_UNIT) && parse_value(&p)) {
        skip_space(&p);
        if (p.at != p.end) {
            fail(&p, "end of file expected");
        }
    }
    if (p.err != ERR_OK) {
        out->size = initial_size;
    }
    buffer_close(&p.scratch);
    buffer_close(&p.keys);
    return p.err;
}

enum err json_to_msgpack(struct bytes text, struct buffer *out, struct errmsg *errmsg)
{
    return json_to_msgpack_metered(text, NULL, out, errmsg);
}
