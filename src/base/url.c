#include "base/url.h"

#include <stdio.h>
#include <string.h>

#include "base/hex.h"

enum { HTTP_PORT = 80, HTTPS_PORT = 443 };

static bool is_digit(char c)
{
    return c >= '0' && c <= '9';
}

static char lower(char c)
{
    return c >= 'A' && c <= 'Z' ? (char)(c - 'A' + 'a') : c;
}

static bool is_name_char(char c)
{
    return is_digit(c) || (c >= 'a' && c <= 'z') || c == '.' || c == '-' || c == '_';
}

static bool is_ipv6_char(char c)
{
    return is_digit(c) || (c >= 'a' && c <= 'f') || c == ':' || c == '.';
}

/* Skips "http://" or "https://", ignoring case. Returns NULL for any other prefix. */
static const char *parse_scheme(const char *text, bool *tls)
{
    static const char scheme[] = "http";
    size_t i = 0;
    while (scheme[i] != 0 && lower(text[i]) == scheme[i]) {
        i++;
    }
    if (scheme[i] != 0) {
        return NULL;
    }
    *tls = lower(text[i]) == 's';
    if (*tls) {
        i++;
    }
    return strncmp(text + i, "://", 3) == 0 ? text + i + 3 : NULL;
}

/* Parses the host. Returns a pointer past it, or NULL if it is empty or lacks its closing bracket.
 * A name that is too long or has an invalid character ends early, and parse_port() rejects the
 * rest. */
static const char *parse_host(const char *text, const char *end, struct url *out)
{
    bool is_ipv6 = text < end && *text == '[';
    size_t size = 0;
    if (is_ipv6) {
        text++;
    }
    bool (*is_host_char)(char c) = is_ipv6 ? is_ipv6_char : is_name_char;
    while (text < end && size < URL_HOST_MAX && is_host_char(lower(*text))) {
        out->host[size++] = lower(*text++);
    }
    out->host[size] = 0;
    if (is_ipv6) {
        if (text == end || *text != ']') {
            return NULL;
        }
        text++;
    }
    return size > 0 ? text : NULL;
}

/* Parses an optional ":PORT" suffix. */
static bool parse_port(const char *text, const char *end, struct url *out)
{
    out->port = out->tls ? HTTPS_PORT : HTTP_PORT;
    if (text == end) {
        return true;
    }
    uint32_t port = 0;
    const char *at = text + 1;
    while (at < end && is_digit(*at) && port <= UINT16_MAX) {
        port = port * 10 + (uint32_t)(*at++ - '0');
    }
    out->port = (uint16_t)port;
    return *text == ':' && at == end && port >= 1 && port <= UINT16_MAX;
}

/* Parses the path and query, rejecting characters that are unsafe in a request line. */
static enum err parse_target(const char *text, struct url *out, struct errmsg *errmsg)
{
    const size_t size = strcspn(text, "#");
    const size_t slash = *text == '/' ? 0 : 1; /* A missing leading slash is added. */
    for (size_t i = 0; i < size; i++) {
        if (text[i] <= ' ' || text[i] > '~') {
            return err_format(errmsg, ERR_INVALID,
                              "spaces, control characters and non-ASCII characters in a URL path "
                              "must be percent-encoded");
        }
    }
    if (size + slash > URL_TARGET_MAX) {
        return err_format(errmsg, ERR_INVALID, "URL is longer than %d bytes", URL_TARGET_MAX);
    }
    out->target[0] = '/';
    memcpy(out->target + slash, text, size);
    out->target[size + slash] = 0;
    return ERR_OK;
}

/* Returns the length of the prefix that an error may quote: the scheme and the host. The rest could
 * contain a secret. If the text has an @ sign, what looks like the host could be a password. */
static int quotable_size(const char *text)
{
    enum { QUOTED_BYTES_MAX = 100 };
    const size_t scheme_size = strcspn(text, ":/?#@");
    const bool has_scheme = strncmp(text + scheme_size, "://", 3) == 0;
    size_t size = has_scheme ? scheme_size + 3 : 0;
    if (strchr(text, '@') == NULL) {
        size += strcspn(text + size, "/?#");
    }
    return size < QUOTED_BYTES_MAX ? (int)size : QUOTED_BYTES_MAX;
}

static enum err reject_url(const char *text, const char *reason, struct errmsg *errmsg)
{
    int size = quotable_size(text);
    return err_format(errmsg, ERR_INVALID, "invalid URL \"%.*s%s\": %s", size, text,
                      text[size] != 0 ? "..." : "", reason);
}

enum err url_parse(const char *text, struct url *out, struct errmsg *errmsg)
{
    const char *authority = parse_scheme(text, &out->tls);
    if (authority == NULL) {
        return reject_url(text, "must start with http:// or https://", errmsg);
    }
    const char *end = authority + strcspn(authority, "/?#");
    if (memchr(authority, '@', (size_t)(end - authority)) != NULL) {
        return err_format(
            errmsg, ERR_INVALID,
            "URL must not contain a user name or password; send an authorization header instead");
    }
    const char *port = parse_host(authority, end, out);
    if (port == NULL || !parse_port(port, end, out)) {
        return reject_url(text, "expected host or host:port after ://", errmsg);
    }
    return parse_target(end, out, errmsg);
}

const char *url_host_text(const struct url *u, char out[URL_TEXT_MAX])
{
    bool is_ipv6 = strchr(u->host, ':') != NULL;
    int size = snprintf(out, URL_TEXT_MAX, is_ipv6 ? "[%s]" : "%s", u->host);
    if (u->port != (u->tls ? HTTPS_PORT : HTTP_PORT)) {
        snprintf(out + size, URL_TEXT_MAX - (size_t)size, ":%u", u->port);
    }
    return out;
}

const char *url_text(const struct url *u, char out[URL_TEXT_MAX])
{
    char host[URL_TEXT_MAX];
    url_host_text(u, host);
    /* url_parse() limits the length of both the host and the target, so nothing is truncated. */
    enum { AUTHORITY_MAX = URL_HOST_MAX + sizeof "[]:65535" - 1 };
    snprintf(out, URL_TEXT_MAX, "%s://%.*s%s", u->tls ? "https" : "http", AUTHORITY_MAX, host,
             u->target);
    return out;
}

void url_encode(struct buffer *out, struct bytes data)
{
    static const uint8_t digits[] = "0123456789ABCDEF";
    if (data.size == 0) {
        return;
    }
    uint8_t *text = buffer_reserve(out, 3 * data.size);
    size_t size = 0;
    for (size_t i = 0; i < data.size; i++) {
        uint8_t c = data.data[i];
        if (is_name_char(lower((char)c)) || c == '~') {
            text[size++] = c;
        } else {
            text[size++] = '%';
            text[size++] = digits[c >> 4];
            text[size++] = digits[c & 15];
        }
    }
    out->size += size;
}

bool url_decode(struct bytes text, struct buffer *out)
{
    if (text.size == 0) {
        return true;
    }
    uint8_t *to = buffer_reserve(out, text.size);
    size_t size = 0;
    bool is_valid = true;
    for (size_t i = 0; i < text.size; i++) {
        uint8_t c = text.data[i];
        int byte = c == '%' && i + 2 < text.size ? hex_byte(text.data + i + 1) : -1;
        if (byte >= 0) {
            c = (uint8_t)byte;
            i += 2;
        } else if (c == '%') {
            is_valid = false;
        }
        to[size++] = c;
    }
    out->size += size;
    return is_valid;
}

bool url_decode_path(struct bytes path, struct buffer *out)
{
    if (path.size == 0 || path.data[0] != '/') {
        return false;
    }
    size_t start = out->size;
    url_decode(path, out); /* A stray percent sign is tolerated. */
    return memchr(out->data + start, 0, out->size - start) == NULL;
}
