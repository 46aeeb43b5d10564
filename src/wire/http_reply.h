/* MessagePack encoding of the HTTP responses exchanged with scripts. */
#ifndef MK_WIRE_HTTP_REPLY_H
#define MK_WIRE_HTTP_REPLY_H

#include "wire/reader.h"
#include "wire/writer.h"

/* [status, [name, value, name, value, ...], body] */
struct http_reply {
    int status;
    struct bytes fields; /* Encoded header array; may be empty. */
    struct bytes body;
};

void write_http_reply(struct buffer *out, const struct http_reply *reply);
/* Decodes a response. out points into the input. Errors: INVALID, TRUNCATED. */
enum err read_http_reply(struct bytes from, struct http_reply *out);
/* Returns the number of headers and positions *out at the first name-value pair. */
uint32_t http_reply_fields(const struct http_reply *reply, struct reader *out);

#endif
