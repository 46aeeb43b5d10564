/* The header fields that scripts set in HTTP requests and responses. */
#ifndef MK_SCRIPT_HTTP_FIELDS_H
#define MK_SCRIPT_HTTP_FIELDS_H

#include <lua.h>

#include "base/bytes.h"
#include "port/http.h"

/* Returns true if the text is valid as a header name or a method (RFC 9110 §5.6.2). */
bool fields_is_token(const char *text, size_t size);
/* Validates the HTTP header list {name, value, ...} at an absolute index, and converts it to an
 * array. The array lives in the pushed userdata, and borrows the list's strings. Stack: [-0, +1].
 * Raises: invalid header. */
struct http_field *fields_push(lua_State *L, int index, size_t *count);
/* Encodes headers as a MessagePack array of alternating names and values. */
void fields_write(struct buffer *out, const struct http_field *fields, size_t count);

#endif
