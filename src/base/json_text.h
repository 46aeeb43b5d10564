/* UTF-8 validation, and escaping for JSON and for terminals. */
#ifndef MK_BASE_JSON_TEXT_H
#define MK_BASE_JSON_TEXT_H

#include <stdbool.h>

#include "base/bytes.h"

/* Returns true if text is valid UTF-8. Surrogates and overlong forms are invalid. */
bool text_is_utf8(struct bytes text);

/* Returns the length of the first UTF-8 sequence, or 0 if it is invalid. text must not be empty. */
size_t text_utf8_sequence_size(struct bytes text);

/* Appends text as a JSON string, escaping all control characters and replacing invalid UTF-8 with
 * U+FFFD. */
void json_add_text(struct buffer *out, struct bytes text);
/* Like json_add_text(), but without the quotes. */
void json_add_escaped(struct buffer *out, struct bytes text);

enum text_layout {
    TEXT_ONE_LINE,
    TEXT_MULTILINE, /* Line feeds and tabs count as printable. */
};

/* Returns true if text is UTF-8 without C0 or C1 control characters, so that it cannot send
 * commands to a terminal, and without U+FFFE and U+FFFF, which XML and YAML forbid. */
bool text_is_printable(struct bytes text, enum text_layout layout);
/* Appends text, replacing each byte that is not printable with \xNN. */
void text_add_printable(struct buffer *out, struct bytes text, enum text_layout layout);

#endif
