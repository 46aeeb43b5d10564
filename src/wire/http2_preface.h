/* Distinguishes HTTP/2 from HTTP/1.1 by the first bytes of a connection.
 *
 * The proxy of `moonkeeper run` cannot add a header to compressed HTTP/2 requests. It sends the line
 * RUN_HEADER ": ID\r\n" once, before the client's connection preface (RFC 9113 §3.4). */
#ifndef MK_WIRE_HTTP2_PREFACE_H
#define MK_WIRE_HTTP2_PREFACE_H

#include "base/bytes.h"

/* This many bytes always determine the protocol. */
enum { HTTP2_PREFACE_BYTES_MAX = 256 };

enum http_protocol { HTTP_PROTOCOL_UNKNOWN, HTTP_PROTOCOL_1, HTTP_PROTOCOL_2 };

struct http2_preface {
    enum http_protocol protocol; /* UNKNOWN: more input is needed, and no line is complete yet */
    struct bytes run;            /* run ID within the input; may be empty */
    size_t offset;               /* start of the HTTP/2 data */
};

/* Examines all bytes that the connection has received so far. */
struct http2_preface http2_preface_detect(struct bytes first);

#endif
