/* Base64 (RFC 4648 §4), with padding. */
#ifndef MK_BASE_BASE64_H
#define MK_BASE_BASE64_H

#include <stdbool.h>

#include "base/bytes.h"

void base64_add(struct buffer *out, struct bytes data);
/* Uses the URL alphabet (RFC 4648 §5) and no padding. */
void base64_add_url(struct buffer *out, struct bytes data);
/* Decodes text and appends the result to out. Returns false and leaves out unchanged if the input
 * is invalid. */
bool base64_read(struct bytes text, struct buffer *out);
/* Like base64_read(), but also accepts the URL alphabet, line breaks and omitted padding. */
bool base64_read_any(struct bytes text, struct buffer *out);

#endif
