#include "base/base64.h"

#include <string.h>

static const char digits[] = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

void base64_add(struct buffer *out, struct bytes data)
{
    if (data.size == 0) {
        return;
    }
    size_t size = (data.size + 2) / 3 * 4;
    uint8_t *text = buffer_reserve(out, size);
    out->size += size;
    for (size_t i = 0; i < data.size; i += 3) {
        size_t left = data.size - i;
        uint32_t group = (uint32_t)data.data[i] << 16;
        group |= left > 1 ? (uint32_t)data.data[i + 1] << 8 : 0;
        group |= left > 2 ? data.data[i + 2] : 0;
        const char encoded[] = {digits[group >> 18], digits[group >> 12 & 63],
                                left > 1 ? digits[group >> 6 & 63] : '=',
                                left > 2 ? digits[group & 63] : '='};
        memcpy(text + i / 3 * 4, encoded, sizeof encoded);
    }
}

void base64_add_url(struct buffer *out, struct bytes data)
{
    size_t start = out->size;
    base64_add(out, data);
    out->size = start + (data.size * 4 + 2) / 3; /* Drops the padding. */
    for (size_t i = start; i < out->size; i++) {
        if (out->data[i] == '+') {
            out->data[i] = '-';
        } else if (out->data[i] == '/') {
            out->data[i] = '_';
        }
    }
}

bool base64_read(struct bytes text, struct buffer *out)
{
    enum { INVALID = 0xff };
    if (text.size == 0 || text.size % 4 != 0) {
        return text.size == 0;
    }
    uint8_t values[256];
    memset(values, INVALID, sizeof values);
    for (uint8_t i = 0; i < 64; i++) {
        values[(uint8_t)digits[i]] = i;
    }
    for (int padding = 0; padding < 2 && text.data[text.size - 1] == '='; padding++) {
        text.size--;
    }
    size_t size = text.size * 3 / 4;
    uint8_t *to = buffer_reserve(out, size);
    uint32_t bits = 0;
    for (size_t i = 0; i < text.size; i++) {
        uint8_t value = values[text.data[i]];
        if (value == INVALID) {
            return false;
        }
        bits = bits << 6 | value;
        /* Each digit except the first of its group completes a byte, and leaves 4, 2 or 0 low bits
         * for the next one. */
        if (i % 4 != 0) {
            *to++ = (uint8_t)(bits >> (6 - 2 * (i % 4)));
        }
    }
    out->size += size;
    return true;
}

/* Converts text to the standard form: no line breaks, the standard alphabet, and padding. */
static void normalize(struct bytes text, struct buffer *out)
{
    uint8_t *to = buffer_reserve(out, text.size + 2); /* The padding has at most two characters. */
    size_t size = 0;
    for (size_t i = 0; i < text.size; i++) {
        uint8_t c = text.data[i];
        if (c == '-') {
            to[size++] = '+';
        } else if (c == '_') {
            to[size++] = '/';
        } else if (c != '\n' && c != '\r') {
            to[size++] = c;
        }
    }
    /* A final group of one digit and incomplete padding are left for base64_read() to reject. */
    bool is_unpadded = size % 4 >= 2 && to[size - 1] != '=';
    while (is_unpadded && size % 4 != 0) {
        to[size++] = '=';
    }
    out->size += size;
}

bool base64_read_any(struct bytes text, struct buffer *out)
{
    if (base64_read(text, out)) {
        return true;
    }
    struct buffer standard = {0};
    normalize(text, &standard);
    bool is_valid = base64_read(buffer_bytes(&standard), out);
    buffer_close(&standard);
    return is_valid;
}
