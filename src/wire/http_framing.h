/* Strict HTTP/1.1 request framing (RFC 9112). evhttp and an upstream proxy could interpret an
 * ambiguous request differently, which enables request smuggling. All input is therefore validated
 * here before evhttp parses it.
 *
 * In addition to RFC violations, the parser rejects bodies on methods that take none, transfer
 * codings other than "chunked", chunk extensions and trailers. A GET body is allowed because
 * Patroni sends one. The number of headers is limited, because evhttp needs over 100 bytes for each
 * one, however short it is. */
#ifndef MK_WIRE_HTTP_FRAMING_H
#define MK_WIRE_HTTP_FRAMING_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"

/* Per-connection parser state. Initialize it to zero. */
struct http_framing {
    enum {
        FRAMING_REQUEST_LINE,
        FRAMING_HEADER,
        FRAMING_BODY,
        FRAMING_CHUNK_SIZE,
        FRAMING_CHUNK,
        FRAMING_CHUNK_END, /* The CRLF after the data of a chunk. */
        FRAMING_TRAILER,   /* The line after the last chunk, which must be empty. */
    } state;
    uint64_t left;          /* Bytes remaining in the body or chunk. */
    uint64_t request_bytes; /* Bytes received for the current request. */
    /* The current line, which is never stored in full. */
    char line[64];            /* Its prefix, NUL-terminated. */
    uint32_t line_bytes;      /* Line length so far, excluding CR. */
    uint32_t spaces;          /* Number of spaces in the line. */
    uint64_t last_word;       /* Last eight bytes of the line. */
    uint32_t last_word_bytes; /* Number of bytes since the last space. */
    bool has_cr;              /* The previous byte was a CR. */
    bool has_name;            /* The header's colon has been seen. */
    /* The request. */
    uint32_t headers_count;
    bool is_1_0, may_have_body, has_length, is_chunked, has_host;
    /* Optional, owned by the caller. Receives the value of the latest request's Authorization
     * header, so that it is available before the body arrives. */
    struct buffer *authorization;
    bool in_authorization; /* the current line is that header */
};

/* Validates more input. Returns NULL on success. On error, returns a message, and the parser must
 * not be used again. The offending line then starts *line_bytes before the end of `in`, and its
 * request starts *request_bytes before the end. Either position may lie in earlier input. */
const char *http_framing_feed(struct http_framing *f, struct bytes in, size_t *line_bytes,
                              size_t *request_bytes);

#endif
