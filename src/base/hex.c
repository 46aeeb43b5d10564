#include "base/hex.h"

static const uint8_t lowercase_digits[] = "0123456789abcdef";

void hex_add(struct buffer *out, struct bytes data)
{
    if (data.size == 0) {
        return;
    }
    uint8_t *text = buffer_reserve(out, 2 * data.size);
    for (size_t i = 0; i < data.size; i++) {
        text[2 * i] = lowercase_digits[data.data[i] >> 4];
        text[2 * i + 1] = lowercase_digits[data.data[i] & 15];
    }
    out->size += 2 * data.size;
}

void hex_format_u64(uint64_t number, char out[HEX_U64_DIGITS])
{
    for (int i = HEX_U64_DIGITS - 1; i >= 0; i--) {
        out[i] = (char)lowercase_digits[number & 15];
        number >>= 4;
    }
}

static int digit_value(uint8_t c)
{
    if (c >= '0' && c <= '9') {
        return c - '0';
    }
    int lowercase = c | ('a' - 'A');
    return lowercase >= 'a' && lowercase <= 'f' ? lowercase - 'a' + 10 : -1;
}

int hex_byte(const uint8_t digits[2])
{
    int high = digit_value(digits[0]), low = digit_value(digits[1]);
    return high >= 0 && low >= 0 ? high * 16 + low : -1;
}

bool hex_read(struct bytes text, struct buffer *out)
{
    if (text.size == 0 || text.size % 2 != 0) {
        return text.size == 0;
    }
    uint8_t *to = buffer_reserve(out, text.size / 2);
    for (size_t i = 0; i < text.size / 2; i++) {
        int byte = hex_byte(text.data + 2 * i);
        if (byte < 0) {
            return false;
        }
        to[i] = (uint8_t)byte;
    }
    out->size += text.size / 2;
    return true;
}
