#include "base/hex.h"

void hex_add(struct buffer *out, struct bytes data)
{
    static const uint8_t digits[] = "0123456789abcdef";
    if (data.size == 0) {
        return;
    }
    uint8_t *text = buffer_reserve(out, 2 * data.size);
    for (size_t i = 0; i < data.size; i++) {
        text[2 * i] = digits[data.data[i] >> 4];
        text[2 * i + 1] = digits[data.data[i] & 15];
    }
    out->size += 2 * data.size;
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
