#include "auth/token.h"

#include <sha2.h>
#include <stdio.h>
#include <string.h>
#include <strings.h>

#include "base/base64.h"
#include "base/match.h"

static const char prefix[] = "mk_";

void token_make(const uint8_t random[TOKEN_RANDOM_BYTES], char out[TOKEN_SECRET_MAX])
{
    struct buffer digits = {0};
    base64_add_url(&digits, bytes_of(random, TOKEN_RANDOM_BYTES));
    snprintf(out, TOKEN_SECRET_MAX, "%s%.*s", prefix, (int)digits.size, (const char *)digits.data);
    explicit_bzero(digits.data, digits.size);
    buffer_close(&digits);
}

bool token_has_prefix(struct bytes text)
{
    return starts_with(text, prefix);
}

/* Splits text at the first separator. Returns the first part and stores the remainder in rest. */
static struct bytes split_at(struct bytes text, char separator, struct bytes *rest)
{
    const uint8_t *at = text.size > 0 ? memchr(text.data, separator, text.size) : NULL;
    size_t size = at != NULL ? (size_t)(at - text.data) : text.size;
    *rest = at != NULL ? bytes_of(at + 1, text.size - size - 1) : (struct bytes){0};
    return bytes_of(text.data, size);
}

struct bytes token_secret(struct bytes text)
{
    struct bytes rest;
    return split_at(text, '@', &rest);
}

void token_hash(struct bytes text, uint8_t out[TOKEN_HASH_BYTES])
{
    struct bytes secret = token_secret(text);
    SHA2_CTX sha;
    SHA256Init(&sha);
    SHA256Update(&sha, secret.data, secret.size);
    SHA256Final(out, &sha);
}

struct bytes token_nodes(struct bytes text)
{
    struct bytes rest, keys;
    split_at(text, '@', &rest);
    return split_at(rest, '#', &keys);
}

struct bytes token_keys(struct bytes text)
{
    struct bytes keys;
    split_at(text, '#', &keys);
    return keys;
}

/* Returns true if the first word of the header is this scheme, in any case. */
static bool has_scheme(const char *header, const char *scheme)
{
    const size_t size = strlen(scheme);
    return strcspn(header, " ") == size && strncasecmp(header, scheme, size) == 0;
}

/* Appends the password of Basic credentials (RFC 7617). Returns false if they are malformed. */
static bool add_basic_password(const char *credentials, struct buffer *out)
{
    struct buffer pair = {0};
    const uint8_t *colon = NULL;
    if (base64_read_any(bytes_of_string(credentials), &pair) && pair.size > 0) {
        colon = memchr(pair.data, ':', pair.size);
    }
    if (colon != NULL) {
        buffer_add(out, colon + 1, pair.size - (size_t)(colon - pair.data) - 1);
    }
    buffer_close(&pair);
    return colon != NULL;
}

bool token_from_authorization(const char *header, struct buffer *out)
{
    if (strncmp(header, prefix, sizeof prefix - 1) == 0) {
        buffer_add_bytes(out, bytes_of_string(header));
        return true;
    }
    const char *value = header + strcspn(header, " ");
    value += strspn(value, " ");
    if (has_scheme(header, "bearer") && *value != 0) {
        buffer_add_bytes(out, bytes_of_string(value));
        return true;
    }
    return has_scheme(header, "basic") && add_basic_password(value, out);
}

bool token_hash_equal(const uint8_t a[TOKEN_HASH_BYTES], const uint8_t b[TOKEN_HASH_BYTES])
{
    /* volatile keeps the compiler from leaving the loop at the first difference. */
    volatile uint8_t difference = 0;
    for (int i = 0; i < TOKEN_HASH_BYTES; i++) {
        difference |= a[i] ^ b[i];
    }
    return difference == 0;
}
