#include "base/json_text.h"

#include <string.h>

/* The high bit of each byte in a word. None of them is set in ASCII text. */
#define HIGH_BITS UINT64_C(0x8080808080808080)

/* Returns the length of the ASCII prefix. For speed, it tests 32 bytes at a time, then 8, then
 * 1. */
static size_t ascii_prefix_size(const uint8_t *at, const uint8_t *end)
{
    const uint8_t *start = at;
    uint64_t words[4];
    while ((size_t)(end - at) >= sizeof words) {
        memcpy(words, at, sizeof words);
        if (((words[0] | words[1] | words[2] | words[3]) & HIGH_BITS) != 0) {
            break;
        }
        at += sizeof words;
    }
    while ((size_t)(end - at) >= sizeof words[0]) {
        memcpy(words, at, sizeof words[0]);
        if ((words[0] & HIGH_BITS) != 0) {
            break;
        }
        at += sizeof words[0];
    }
    while (at < end && *at < 0x80) {
        at++;
    }
    return (size_t)(at - start);
}

/* Returns the length of the sequence that begins with this byte, if the sequence is valid. */
static size_t size_from_lead(uint8_t lead)
{
    if (lead < 0x80) {
        return 1;
    }
    if (lead < 0xe0) {
        return 2;
    }
    return lead < 0xf0 ? 3 : 4;
}

/* Restricting the second byte rejects overlong forms, surrogates and code points above U+10FFFF. */
static bool is_valid_second_byte(uint8_t lead, uint8_t second)
{
    switch (lead) {
    case 0xe0:
        return second >= 0xa0 && second <= 0xbf;
    case 0xed:
        return second >= 0x80 && second <= 0x9f;
    case 0xf0:
        return second >= 0x90 && second <= 0xbf;
    case 0xf4:
        return second >= 0x80 && second <= 0x8f;
    default:
        return second >= 0x80 && second <= 0xbf;
    }
}

bool text_is_utf8(struct bytes text)
{
    if (text.size == 0) {
        return true; /* text.data may be NULL, to which C forbids adding even 0. */
    }
    const uint8_t *at = text.data;
    const uint8_t *end = text.data + text.size;
    while (at < end) {
        at += ascii_prefix_size(at, end);
        if (at == end) {
            return true;
        }
        const uint8_t lead = at[0];
        const size_t size = size_from_lead(lead);
        const bool is_valid_lead = lead >= 0xc2 && lead <= 0xf4; /* RFC 3629 §4 */
        if (!is_valid_lead || (size_t)(end - at) < size || !is_valid_second_byte(lead, at[1])) {
            return false;
        }
        for (size_t i = 2; i < size; i++) {
            if ((at[i] & 0xc0) != 0x80) { /* A continuation byte is 10xxxxxx. */
                return false;
            }
        }
        at += size;
    }
    return true;
}

static void add_escaped(struct buffer *out, uint8_t c)
{
    static const char shorts[] = {['\b'] = 'b', ['\t'] = 't', ['\n'] = 'n', ['\f'] = 'f',
                                  ['\r'] = 'r', ['"'] = '"',  ['\\'] = '\\'};
    if (c < sizeof shorts && shorts[c] != 0) {
        buffer_add_u8(out, '\\');
        buffer_add_u8(out, (uint8_t)shorts[c]);
    } else {
        static const char digits[] = "0123456789abcdef";
        const char escape[] = {'\\', 'u', '0', '0', digits[c >> 4], digits[c & 0xf]};
        buffer_add(out, escape, sizeof escape);
    }
}

size_t text_utf8_sequence_size(struct bytes text)
{
    size_t size = size_from_lead(text.data[0]);
    return size <= text.size && text_is_utf8(bytes_of(text.data, size)) ? size : 0;
}

/* Returns true if a control character from U+0080 to U+009F starts at offset. */
static bool is_c1_control(struct bytes text, size_t offset)
{
    return text.data[offset] == 0xc2 && offset + 1 < text.size &&
           (text.data[offset + 1] & 0xe0) == 0x80;
}

/* Returns the length of the prefix that needs no escaping. Unless text is known to be valid UTF-8,
 * the prefix ends at the first non-ASCII byte, so that the caller can check that sequence. */
static size_t unescaped_prefix_size(struct bytes text, bool valid)
{
    size_t size = 0;
    while (size < text.size) {
        uint8_t c = text.data[size];
        if (c < 0x20 || c == '"' || c == '\\' || c == 0x7f ||
            (c >= 0x80 && (!valid || is_c1_control(text, size)))) {
            break;
        }
        size++;
    }
    return size;
}

/* Appends the first character, or U+FFFD for an invalid byte. Returns the number of bytes used. */
static size_t add_character(struct buffer *out, struct bytes text)
{
    const size_t size = text_utf8_sequence_size(text);
    if (size == 0) {
        buffer_add_bytes(out, bytes_of_string("\\ufffd"));
        return 1;
    }
    buffer_add(out, text.data, size);
    return size;
}

void json_add_escaped(struct buffer *out, struct bytes text)
{
    bool valid = text_is_utf8(text);
    while (text.size > 0) {
        size_t size = unescaped_prefix_size(text, valid);
        if (size > 0) {
            buffer_add(out, text.data, size);
        } else if (text.data[0] < 0x80) {
            size = 1;
            add_escaped(out, text.data[0]);
        } else if (is_c1_control(text, 0)) { /* Its second byte equals its code point. */
            size = 2;
            add_escaped(out, text.data[1]);
        } else {
            size = add_character(out, text);
        }
        text = bytes_of(text.data + size, text.size - size);
    }
}

void json_add_text(struct buffer *out, struct bytes text)
{
    buffer_add_u8(out, '"');
    json_add_escaped(out, text);
    buffer_add_u8(out, '"');
}

/* Returns true if U+FFFE or U+FFFF starts at offset. */
static bool is_noncharacter(struct bytes text, size_t offset)
{
    const uint8_t *at = text.data + offset;
    return at[0] == 0xef && offset + 2 < text.size && at[1] == 0xbf && at[2] >= 0xbe;
}

static size_t printable_prefix_size(struct bytes text, enum text_layout layout)
{
    size_t at = 0;
    while (at < text.size) {
        uint8_t c = text.data[at];
        bool is_layout = layout == TEXT_MULTILINE && (c == '\n' || c == '\t');
        size_t size =
            c < 0x80 ? 1 : text_utf8_sequence_size(bytes_of(text.data + at, text.size - at));
        if (size == 0 || (c < ' ' && !is_layout) || c == 0x7f || is_c1_control(text, at) ||
            is_noncharacter(text, at)) {
            break;
        }
        at += size;
    }
    return at;
}

bool text_is_printable(struct bytes text, enum text_layout layout)
{
    return printable_prefix_size(text, layout) == text.size;
}

void text_add_printable(struct buffer *out, struct bytes text, enum text_layout layout)
{
    while (text.size > 0) {
        size_t size = printable_prefix_size(text, layout);
        buffer_add(out, text.data, size);
        if (size < text.size) {
            buffer_add_format(out, "\\x%02x", text.data[size++]);
        }
        text = bytes_of(text.data + size, text.size - size);
    }
}
