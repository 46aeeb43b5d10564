/* HTTP client interface for scripts.
 *
 * The caller assigns unique, nonzero call IDs. Each call completes exactly once, on any thread,
 * through the implementation's completion callback; a canceled call may not complete. The reply is
 * [status, [name, value, ...], body] (wire/http_reply.h). Redirects are not followed. Errors:
 *
 *   UNREACHABLE  DNS, connection or certificate failure
 *   TIMEOUT      no complete response within the timeout
 *   TOO_LARGE    the response exceeds the size limit
 *   IO           malformed response
 *   INVALID      unusable CA file, client certificate or key
 *   BUSY         too many requests in progress
 *
 * After UNREACHABLE or TIMEOUT, the server may still have received the request. Closing the port
 * aborts all requests. The functions may be called from the script thread and never invoke the
 * callback directly. */
#ifndef MK_PORT_HTTP_H
#define MK_PORT_HTTP_H

#include <stddef.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/url.h"
#include "port/call_label.h"

struct http_field {
    const char *name;  /* a token (RFC 9110 §5.1) */
    const char *value; /* without control characters */
};

enum { HTTP_FIELDS_MAX = 100, HTTP_FIELD_BYTES_MAX = 16 << 10, HTTP_BODY_BYTES_MAX = 16 << 20 };

/* Requests in progress. An implementation must accept more, so that one app cannot use them all. */
enum { HTTP_REQUESTS_PER_APP_MAX = 256 };

/* Optional paths that affect the connection. The simulator ignores them. */
enum http_path {
    HTTP_UNIX_SOCKET, /* absolute; replaces the URL's host and port, and any proxy */
    HTTP_CA_FILE,     /* replaces the system's CA certificates */
    HTTP_CERT_FILE,   /* client certificate chain */
    HTTP_KEY_FILE,    /* its unencrypted key; defaults to HTTP_CERT_FILE */
    HTTP_PATHS
};

/* Request parameters. All pointers are borrowed for the duration of the call. */
struct http_spec {
    uint64_t owner;     /* Identifies the app, whose abandoned DNS lookups are limited. */
    const char *method; /* Any token, such as GET or PURGE. */
    const struct url *url;
    struct call_label lookup_label;
    const struct http_field *fields;
    size_t fields_count;
    struct bytes body;
    uint64_t timeout_us;    /* Timeout for the entire request. */
    size_t reply_bytes_max; /* Maximum response body size. */
    bool is_probe;          /* Uses no proxy, and ends at reply_bytes_max instead of failing. */
    const char *paths[HTTP_PATHS]; /* NULL if unset. The files are in PEM format. */
    struct bytes pems[HTTP_PATHS]; /* Contents of the TLS files, which the caller has read. */
};

struct http_port {
    void *ctx;
    void (*request)(void *ctx, uint64_t call, const struct http_spec *spec);
    /* Cancels a request and closes its connection. Does nothing if the request has completed. */
    void (*cancel)(void *ctx, uint64_t call);
};

#endif
