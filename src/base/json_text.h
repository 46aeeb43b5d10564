/* UTF-8 validation and JSON string escaping. */
#ifndef MK_BASE_JSON_TEXT_H
#define MK_BASE_JSON_TEXT_H

#include <stdbool.h>

#include "base/bytes.h"

/* Returns true if text is valid UTF-8. Surrogates and overlong forms are invalid. */
bool text_is_utf8(struct bytes text);

/* Returns the length of the first UTF-8 sequence, or 0 if it is invalid. text must not be empty. */
size_t text_utf8_sequence_size(struct bytes text);

/* Appends text as a JSON string, replacing invalid UTF-8 with U+FFFD. */
void json_add_text(struct buffer *out, struct bytes text);
/* Like json_add_text(), but without the quotes. */
void json_add_escaped(struct buffer *out, struct bytes text);

#endif
