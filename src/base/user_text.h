/* Text as people save and paste it: with a byte order mark, in UTF-16, or with characters that are
 * invisible or that look like ASCII. moonkeeper reads only UTF-8, and converts no other encoding. */
#ifndef MK_BASE_USER_TEXT_H
#define MK_BASE_USER_TEXT_H

#include "base/bytes.h"
#include "base/err.h"

/* Returns the text without leading UTF-8 byte order marks. */
struct bytes user_text_skip_mark(struct bytes text);
/* Like user_text_skip_mark(), but also removes the surrounding ASCII white space. */
struct bytes user_text_trim(struct bytes text);

/* Explains why a parser has stopped at the offset, if the cause is the encoding, an invisible or
 * non-ASCII character at the offset, or a typographic quote on its line. Otherwise, returns false.
 * The explanation quotes nothing from the text, and contains no apostrophe. */
bool user_text_explain(struct bytes text, size_t offset, struct errmsg *out);

#endif
