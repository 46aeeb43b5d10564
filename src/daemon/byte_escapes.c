#include "daemon/byte_escapes.h"

#include "base/json_text.h"
#include "wire/reader.h"
#include "wire/writer.h"

/* Only bytes from 0x80 are ever escaped, so the escapes are U+10FF80 to U+10FFFF. In UTF-8, they
 * are f4 8f, then be or bf with the top two bits of the byte, then a continuation byte with its low
 * six bits. */
enum { ESCAPE_BYTES = 4 };

static bool starts_with_escape(struct bytes text)
{
    return text.size >= ESCAPE_BYTES && text.data[0] == 0xf4 && text.data[1] == 0x8f &&
           text.data[2] >= 0xbe;
}

/* Converts the first character or byte of text. Returns the number of bytes consumed. */
typedef size_t convert_fn(struct bytes text, struct buffer *out);

static size_t encode_first(struct bytes text, struct buffer *out)
{
    /* An escape in the input is treated as invalid UTF-8, so that decoding restores it. */
    size_t size = starts_with_escape(text) ? 0 : text_utf8_sequence_size(text);
    if (size > 0) {
        buffer_add(out, text.data, size);
        return size;
    }
    const uint8_t escape[ESCAPE_BYTES] = {0xf4, 0x8f, (uint8_t)(0xbc | text.data[0] >> 6),
                                          (uint8_t)(0x80 | (text.data[0] & 0x3f))};
    buffer_add(out, escape, sizeof escape);
    return 1;
}

static size_t decode_first(struct bytes text, struct buffer *out)
{
    if (!starts_with_escape(text)) {
        buffer_add_u8(out, text.data[0]);
        return 1;
    }
    buffer_add_u8(out, (uint8_t)((text.data[2] & 0x03) << 6 | (text.data[3] & 0x3f)));
    return ESCAPE_BYTES;
}

/* Copies a MessagePack value, and converts its strings. The elements of a container follow its
 * header, so the copy needs no recursion. */
static enum err convert_strings(struct bytes value, convert_fn *convert, struct buffer *out)
{
    struct reader r = reader_of(value);
    struct buffer converted = {0};
    for (enum wire_type type = reader_peek(&r); type != WIRE_NONE; type = reader_peek(&r)) {
        if (type == WIRE_ARRAY) {
            write_array(out, read_array(&r));
        } else if (type == WIRE_MAP) {
            write_map(out, read_map(&r));
        } else if (type == WIRE_STR || type == WIRE_BIN) {
            struct bytes text = read_str_or_bin(&r, SIZE_MAX);
            buffer_clear(&converted);
            for (size_t at = 0; at < text.size;) {
                at += convert(bytes_of(text.data + at, text.size - at), &converted);
            }
            write_str(out, buffer_bytes(&converted));
        } else {
            buffer_add_bytes(out, read_raw(&r));
        }
    }
    buffer_close(&converted);
    return reader_end(&r);
}

enum err byte_escapes_encode(struct bytes value, struct buffer *out)
{
    return convert_strings(value, encode_first, out);
}

enum err byte_escapes_decode(struct bytes value, struct buffer *out)
{
    return convert_strings(value, decode_first, out);
}
