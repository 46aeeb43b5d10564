/* Origin and Host checks that protect against cross-site request forgery and DNS rebinding. */
#ifndef MK_WIRE_HTTP_ORIGIN_H
#define MK_WIRE_HTTP_ORIGIN_H

#include <stdbool.h>

#include "base/bytes.h"

/* Request headers that web pages cannot forge. data is NULL if a header is absent. */
struct http_origin_headers {
    struct bytes fetch_site; /* Sec-Fetch-Site, sent by browsers to HTTPS and loopback URLs. */
    struct bytes origin;     /* Sent for all methods except GET and HEAD (RFC 6454 §7). */
    struct bytes host;
};

/* Returns true for a cross-origin browser request. Returns false if neither Sec-Fetch-Site nor
 * Origin is present. */
bool http_is_cross_origin(const struct http_origin_headers *headers);

/* Accepts a Host that is an IP address, localhost, or in the space-separated list of names. Any
 * other name could be a DNS rebinding attack. */
bool http_host_is_known(struct bytes host, const char *names);

/* Challenge for 401 responses. Browser users enter a token as the password. */
#define HTTP_CHALLENGE "Basic realm=\"moonkeeper: enter a token as the password\""

#endif
