/* Reversible conversion of arbitrary strings to UTF-8, so that the dashboard can exchange binary keys
 * as JSON strings. A byte B that is not part of a UTF-8 sequence becomes the private-use character
 * U+10FF00 + B. If the input contains such a character, each of its four bytes is escaped.
 *
 * Both functions append a copy of a MessagePack value in which all strings are converted, and in
 * which binary data has become a string. Errors: see wire/reader.h. */
#ifndef MK_DAEMON_BYTE_ESCAPES_H
#define MK_DAEMON_BYTE_ESCAPES_H

#include "base/bytes.h"
#include "base/err.h"

enum err byte_escapes_encode(struct bytes value, struct buffer *out);
enum err byte_escapes_decode(struct bytes value, struct buffer *out);

#endif
