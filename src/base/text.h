/* Bounded string copy, about 20 times faster than snprintf("%s"). */
#ifndef MK_BASE_TEXT_H
#define MK_BASE_TEXT_H

#include <string.h>

#include "base/assert.h"

/* Copies text to out, truncating if necessary. The result is always NUL-terminated. The buffers
 * must not overlap. */
static inline void text_copy(char *out, size_t capacity, const char *text)
{
    ASSERT(capacity > 0);
    size_t size = strnlen(text, capacity - 1);
    memcpy(out, text, size);
    out[size] = 0;
}

#endif
