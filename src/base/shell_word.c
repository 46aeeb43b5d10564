#include "base/shell_word.h"

#include <string.h>

static const char safe_chars[] = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789"
                                 "_-+./:,@%=";

void shell_word_add(struct buffer *out, const char *text)
{
    if (text[0] != 0 && text[strspn(text, safe_chars)] == 0) {
        buffer_add_format(out, "%s", text);
        return;
    }
    buffer_add_u8(out, '\'');
    for (; *text != 0; text++) {
        if (*text == '\'') {
            buffer_add_format(out, "'\\''");
        } else {
            buffer_add_u8(out, (uint8_t)*text);
        }
    }
    buffer_add_u8(out, '\'');
}
