#include "wire/http_framing.h"

#include <stdlib.h>
#include <string.h>
#include <strings.h>

/* These numbers of decimal and hexadecimal digits cannot overflow a signed 64-bit integer. */
enum { LENGTH_DIGITS_MAX = 18, CHUNK_DIGITS_MAX = 15 };
enum { HEADERS_MAX = 100 };

/* Returns true for a token character (RFC 9110 §5.6.2). */
static bool is_token(char c)
{
    return (c >= '0' && c <= '9') || (c >= 'A' && c <= 'Z') || (c >= 'a' && c <= 'z') ||
           (c != 0 && strchr("!#$%&'*+-.^_`|~", c) != NULL);
}

/* ---- lines ---------------------------------------------------------------------------------- */

/* Returns true if the last word of the line is "HTTP/1." and a digit. */
static bool ends_with_version(const struct http_framing *f)
{
    static const uint64_t http_1_x = UINT64_C(0x485454502f312e00); /* "HTTP/1." */
    /* The word fills last_word exactly, and its last character is the lowest byte. */
    char minor = (char)f->last_word;
    return f->last_word_bytes == 8 && (f->last_word & ~UINT64_C(0xff)) == http_1_x &&
           minor >= '0' && minor <= '9';
}

/* Like the other end_ and parse_ functions, returns NULL or a description of the invalid input. */
static const char *end_request_line(struct http_framing *f)
{
    if (f->line_bytes == 0) {
        return "an empty line in place of a request line";
    }
    if (f->spaces != 2 || !ends_with_version(f)) {
        return "a malformed request line";
    }
    f->is_1_0 = (char)f->last_word == '0';
    f->may_have_body = strncmp(f->line, "POST ", 5) == 0 || strncmp(f->line, "PUT ", 4) == 0 ||
                       strncmp(f->line, "PATCH ", 6) == 0 || strncmp(f->line, "GET ", 4) == 0;
    f->has_length = f->is_chunked = f->has_host = false;
    f->headers_count = 0;
    if (f->authorization != NULL) {
        buffer_clear(f->authorization);
    }
    f->left = 0;
    f->state = FRAMING_HEADER;
    return NULL;
}

/* Returns the trimmed value if the line is the named header, otherwise NULL. An overlong value
 * yields "?", which is invalid for every framing header. */
static const char *header_value(struct http_framing *f, const char *name)
{
    size_t size = strlen(name);
    if (strncasecmp(f->line, name, size) != 0 || f->line[size] != ':') {
        return NULL;
    }
    if (f->line_bytes >= sizeof f->line) {
        return "?";
    }
    char *end = f->line + strlen(f->line);
    /* The colon ends this loop at the latest. */
    while (end[-1] == ' ') {
        *--end = 0;
    }
    return f->line + size + 1 + strspn(f->line + size + 1, " ");
}

static const char *parse_content_length(struct http_framing *f, const char *value)
{
    size_t digits = strspn(value, "0123456789");
    if (digits == 0 || digits > LENGTH_DIGITS_MAX || value[digits] != 0) {
        return "an invalid Content-Length";
    }
    if (f->has_length) {
        return "more than one Content-Length";
    }
    f->has_length = true;
    for (; *value != 0; value++) {
        f->left = f->left * 10 + (uint64_t)(*value - '0');
    }
    return NULL;
}

static const char *parse_transfer_encoding(struct http_framing *f, const char *value)
{
    if (f->is_chunked || strcasecmp(value, "chunked") != 0) {
        return "a Transfer-Encoding other than \"chunked\"";
    }
    f->is_chunked = true;
    return NULL;
}

static const char *end_headers(struct http_framing *f)
{
    if (f->is_chunked && f->has_length) {
        return "Content-Length and Transfer-Encoding";
    }
    if (f->is_chunked && f->is_1_0) {
        return "a Transfer-Encoding in HTTP/1.0";
    }
    if ((f->is_chunked || f->left > 0) && !f->may_have_body) {
        return "a body with a method that does not allow one";
    }
    if (!f->has_host && !f->is_1_0) {
        return "no Host";
    }
    if (f->is_chunked) {
        f->state = FRAMING_CHUNK_SIZE;
    } else {
        f->state = f->left > 0 ? FRAMING_BODY : FRAMING_REQUEST_LINE;
    }
    return NULL;
}

static const char *end_header(struct http_framing *f)
{
    if (f->line_bytes == 0) {
        return end_headers(f);
    }
    if (!f->has_name) {
        return "a header without a colon";
    }
    f->headers_count++;
    if (f->headers_count > HEADERS_MAX) {
        return "too many headers";
    }
    const char *value = header_value(f, "content-length");
    if (value != NULL) {
        return parse_content_length(f, value);
    }
    value = header_value(f, "transfer-encoding");
    if (value != NULL) {
        return parse_transfer_encoding(f, value);
    }
    if (header_value(f, "host") != NULL) {
        if (f->has_host) {
            return "more than one Host";
        }
        f->has_host = true;
    }
    return NULL;
}

static const char *end_chunk_size(struct http_framing *f)
{
    size_t digits = strspn(f->line, "0123456789abcdefABCDEF");
    if (digits == 0 || digits > CHUNK_DIGITS_MAX || f->line[digits] != 0) {
        return "an invalid chunk size";
    }
    f->left = strtoull(f->line, NULL, 16);
    f->state = f->left > 0 ? FRAMING_CHUNK : FRAMING_TRAILER;
    return NULL;
}

static const char *end_line(struct http_framing *f)
{
    switch (f->state) {
    case FRAMING_REQUEST_LINE:
        return end_request_line(f);
    case FRAMING_HEADER:
        return end_header(f);
    case FRAMING_CHUNK_SIZE:
        return end_chunk_size(f);
    case FRAMING_CHUNK_END:
        if (f->line_bytes > 0) {
            return "a chunk longer than its declared size";
        }
        f->state = FRAMING_CHUNK_SIZE;
        return NULL;
    case FRAMING_TRAILER:
        if (f->line_bytes > 0) {
            return "a trailer";
        }
        f->state = FRAMING_REQUEST_LINE;
        return NULL;
    default:
        return NULL;
    }
}

/* ---- bytes ----------------------------------------------------------------------------------- */

/* Validates and records a byte of a line, other than its CRLF. Also copies the value of the first
 * Authorization header, without its leading spaces. */
static const char *add_to_line(struct http_framing *f, char c)
{
    uint8_t byte = (uint8_t)c;
    if ((byte < ' ' && c != '\t') || byte == 0x7f) {
        return c == '\n' ? "a line that ends without CR" : "a control character";
    }
    bool in_method = f->state == FRAMING_REQUEST_LINE && f->spaces == 0;
    bool in_name = f->state == FRAMING_HEADER && !f->has_name;
    if ((in_method || in_name) && !is_token(c)) {
        /* Only the delimiter may end the method or name, which must not be empty. */
        const char delimiter = in_method ? ' ' : ':';
        if (f->line_bytes == 0 || c != delimiter) {
            return in_method ? "an invalid method" : "an invalid header name";
        }
        f->has_name = in_name;
        f->in_authorization = in_name && f->authorization != NULL && f->authorization->size == 0 &&
                              strcasecmp(f->line, "authorization") == 0;
    } else if (f->in_authorization && (c != ' ' || f->authorization->size > 0)) {
        buffer_add_u8(f->authorization, byte);
    }
    if (f->line_bytes < sizeof f->line - 1) {
        f->line[f->line_bytes] = c;
    }
    if (f->line_bytes < UINT32_MAX) {
        f->line_bytes++;
    }
    f->last_word = f->last_word << 8 | byte;
    if (c == ' ') {
        f->spaces++;
        f->last_word_bytes = 0;
    } else {
        f->last_word_bytes++;
    }
    return NULL;
}

static void begin_line(struct http_framing *f)
{
    memset(f->line, 0, sizeof f->line);
    f->line_bytes = f->spaces = f->last_word_bytes = 0;
    f->last_word = 0;
    f->has_cr = f->has_name = f->in_authorization = false;
}

/* Processes one byte outside a body or chunk. A CR is held back until the next byte arrives. */
static const char *feed_byte(struct http_framing *f, char c)
{
    if (!f->has_cr) {
        f->has_cr = c == '\r';
        return f->has_cr ? NULL : add_to_line(f, c);
    }
    const char *error = c == '\n' ? end_line(f) : "a CR within a line";
    if (error == NULL) {
        begin_line(f);
    }
    return error;
}

const char *http_framing_feed(struct http_framing *f, struct bytes in, size_t *line_bytes,
                              size_t *request_bytes)
{
    while (in.size > 0) {
        size_t size = 1;
        if (f->state == FRAMING_BODY || f->state == FRAMING_CHUNK) {
            size = f->left < in.size ? (size_t)f->left : in.size;
            f->left -= size;
            if (f->left == 0) {
                f->state = f->state == FRAMING_BODY ? FRAMING_REQUEST_LINE : FRAMING_CHUNK_END;
            }
        } else {
            const char *error = feed_byte(f, (char)in.data[0]);
            if (error != NULL) {
                *line_bytes = in.size + f->line_bytes + f->has_cr;
                *request_bytes = in.size + (size_t)f->request_bytes;
                return error;
            }
        }
        bool is_between_requests =
            f->state == FRAMING_REQUEST_LINE && f->line_bytes == 0 && !f->has_cr;
        f->request_bytes = is_between_requests ? 0 : f->request_bytes + size;
        in = bytes_of(in.data + size, in.size - size);
    }
    return NULL;
}
