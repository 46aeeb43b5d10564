/* Where HTTP/1.1 requests begin and end, strictly (RFC 9112). libevent's evhttp guesses where a
 * request is ambiguous, and so may a proxy before us: guessing differently, they would see
 * different requests in the same bytes (request smuggling). So all bytes pass here before evhttp
 * sees them, and what has more than one reading is refused.
 *
 * Refused are, besides what the RFC forbids: a body with a method that has none, codings other than
 * "chunked", extensions and trailers of chunks. A GET may have a body, which says nothing: Patroni
 * sends one. */
#ifndef MK_WIRE_HTTP_FRAMING_H
#define MK_WIRE_HTTP_FRAMING_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"

/* Of one connection. Zeroed: before its first byte. */
struct http_framing {
    enum {
        FRAMING_REQUEST_LINE,
        FRAMING_HEADER,
        FRAMING_BODY,
        FRAMING_CHUNK_SIZE,
        FRAMING_CHUNK,
        FRAMING_CHUNK_END,
        FRAMING_TRAILER,
    } state;
    uint64_t left;          /* bytes of the body or chunk */
    uint64_t request_bytes; /* of the request that is arriving */
    /* The line that is arriving; only its beginning is kept. */
    char line[64];
    uint32_t line_bytes; /* so far, without its CR */
    uint32_t spaces;
    uint64_t last_word; /* its last eight bytes */
    uint32_t last_word_bytes;
    bool has_cr;
    bool has_name; /* a header's: its colon was there */
    /* The request. */
    bool is_1_0, may_have_body, has_length, is_chunked, has_host;
    /* Optional, owned by the caller. Receives the value of the latest request's Authorization
     * header, so that it is available before the body arrives. */
    struct buffer *authorization;
    bool in_authorization; /* the current line is that header */
};

/* Take the next bytes. NULL, or what is wrong with them: then nothing may be taken any more. The
 * wrong line begins *line_bytes before the end of in, and the request that it belongs to
 * *request_bytes before it, which may both be before in. */
const char *http_framing_take(struct http_framing *f, struct bytes in, size_t *line_bytes,
                              size_t *request_bytes);

#endif
