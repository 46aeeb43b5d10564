/* Parser for http and https URLs (RFC 3986 §3, RFC 9110 §4.2). */
#ifndef MK_BASE_URL_H
#define MK_BASE_URL_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"

enum { URL_HOST_MAX = 253, URL_TARGET_MAX = 8000, URL_TEXT_MAX = URL_TARGET_MAX + 300 };

struct url {
    bool tls;
    char host[URL_HOST_MAX + 1]; /* Lowercase; IPv6 literals have no brackets. */
    uint16_t port;
    char target[URL_TARGET_MAX + 1]; /* Percent-encoded path and query; never empty. */
};

/* Parses a URL and discards its fragment. Non-ASCII characters must be percent-encoded. Errors:
 * INVALID, with a message that quotes at most the scheme and the host. */
enum err url_parse(const char *text, struct url *out, struct errmsg *errmsg);
/* Formats the Host header value, such as "[::1]:8080". Omits the default port. */
const char *url_host_text(const struct url *u, char out[URL_TEXT_MAX]);
/* Formats the URL in canonical form. Returns out. */
const char *url_text(const struct url *u, char out[URL_TEXT_MAX]);
/* Appends data, and percent-encodes all bytes but the unreserved characters (RFC 3986 §2.3). */
void url_encode(struct buffer *out, struct bytes data);
/* Appends percent-decoded text. Returns false if a percent sign is not followed by two hexadecimal
 * digits; such a sign is copied. */
bool url_decode(struct bytes text, struct buffer *out);
/* Appends the percent-decoded path to out. Returns false if the path lacks a leading slash or
 * contains a NUL byte. */
bool url_decode_path(struct bytes path, struct buffer *out);

#endif
