#include "base/url.h"

#include <stdio.h>
#include <string.h>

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
    i += *tls ? 1 : 0;
    return strncmp(text + i, "://", 3) == 0 ? text + i + 3 : NULL;
}

/* Parses the host. Returns a pointer past it, or NULL if it is invalid. */
static const char *parse_host(const char *text, const char *end, struct url *out)
{
    bool is_ipv6 = text < end && *text == '[';
    size_t size = 0;
    text += is_ipv6 ? 1 : 0;
    while (text < end && size < URL_HOST_MAX &&
           (is_ipv6 ? is_ipv6_char(lower(*text)) : is_name_char(lower(*text)))) {
        out->host[size++] = lower(*text++);
    }
    out->host[size] = 0;
    if (is_ipv6 && (text == end || *text++ != ']')) {
        return NULL;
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
    size_t size = strcspn(text, "#"), slash = *text == '/' ? 0 : 1;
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

enum err url_parse(const char *text, struct url *out, struct errmsg *errmsg)
{
    const char *authority = parse_scheme(text, &out->tls);
    if (authority == NULL) {
        return err_format(errmsg, ERR_INVALID,
                          "invalid URL \"%.100s\": must start with http:// or https://", text);
    }
    const char *end = authority + strcspn(authority, "/?#");
    if (memchr(authority, '@', (size_t)(end - authority)) != NULL) {
        return err_format(
            errmsg, ERR_INVALID,
            "URL must not contain a user name or password; send an authorization header instead");
    }
    const char *port = parse_host(authority, end, out);
    if (port == NULL || !parse_port(port, end, out)) {
        return err_format(errmsg, ERR_INVALID,
                          "invalid URL \"%.100s\": expected host or host:port after ://", text);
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
    /* url_parse() limits the length of both the host and the target. */
    snprintf(out, URL_TEXT_MAX, "%s://%.*s%s", u->tls ? "https" : "http", URL_HOST_MAX + 8, host,
             u->target);
    return out;
}

static int hex_value(uint8_t c)
{
    char l = lower((char)c);
    return is_digit(l) ? l - '0' : l >= 'a' && l <= 'f' ? l - 'a' + 10 : -1;
}

bool url_decode_path(struct bytes path, struct buffer *out)
{
    for (size_t i = 0; i < path.size; i++) {
        uint8_t c = path.data[i];
        if (c == '%' && i + 2 < path.size && hex_value(path.data[i + 1]) >= 0 &&
            hex_value(path.data[i + 2]) >= 0) {
            c = (uint8_t)(hex_value(path.data[i + 1]) * 16 + hex_value(path.data[i + 2]));
            i += 2;
        }
        if (c == 0) {
            return false;
        }
        buffer_add_u8(out, c);
    }
    return path.size > 0 && path.data[0] == '/';
}
