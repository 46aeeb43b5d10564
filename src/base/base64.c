#include "base/base64.h"

#include <string.h>

static const char digits[] = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

void base64_add(struct buffer *out, struct bytes data)
{
    size_t size = (data.size + 2) / 3 * 4;
    uint8_t *text = size > 0 ? buffer_reserve(out, size) : NULL;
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

static int decode_digit(uint8_t c)
{
    const char *at = c != 0 ? strchr(digits, c) : NULL;
    return at != NULL ? (int)(at - digits) : -1;
}

bool base64_read(struct bytes text, struct buffer *out)
{
    size_t before = out->size, padding = 0;
    while (padding < 2 && padding < text.size && text.data[text.size - 1 - padding] == '=') {
        padding++;
    }
    bool valid = text.size % 4 == 0;
    for (size_t i = 0; i < text.size && valid; i += 4) {
        size_t count = i + 4 == text.size ? 4 - padding : 4;
        uint32_t group = 0;
        for (size_t j = 0; j < 4 && valid; j++) {
            int digit = j < count ? decode_digit(text.data[i + j]) : 0;
            valid = digit >= 0;
            group = group << 6 | (uint32_t)(digit & 63);
        }
        const uint8_t bytes[] = {(uint8_t)(group >> 16), (uint8_t)(group >> 8), (uint8_t)group};
        buffer_add(out, bytes, count - 1);
    }
    if (!valid) {
        out->size = before;
    }
    return valid;
}
