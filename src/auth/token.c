#include "auth/token.h"

#include <sha2.h>
#include <stdio.h>
#include <string.h>
#include <strings.h>

static const char prefix[] = "mk_";
static const char digits[] = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";

void token_make(const uint8_t random[TOKEN_RANDOM_BYTES], char out[TOKEN_SECRET_MAX])
{
    uint32_t bits = 0;
    unsigned count = 0;
    char *at = out + snprintf(out, TOKEN_SECRET_MAX, "%s", prefix);
    for (int i = 0; i < TOKEN_RANDOM_BYTES; i++) {
        bits = bits << 8 | random[i];
        for (count += 8; count >= 6; count -= 6) {
            *at++ = digits[bits >> (count - 6) & 63];
        }
    }
    *at++ = digits[bits << (6 - count) & 63];
    *at = 0;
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

/* Decodes base64 or base64url (RFC 4648 §4, §5). Returns false on invalid input. */
static bool decode_base64(const char *text, struct buffer *out)
{
    uint32_t bits = 0;
    unsigned count = 0;
    for (; *text != 0 && *text != '='; text++) {
        char c = *text == '+' ? '-' : *text == '/' ? '_' : *text;
        const char *digit = strchr(digits, c);
        if (digit == NULL) {
            return false;
        }
        bits = bits << 6 | (uint32_t)(digit - digits);
        count += 6;
        if (count >= 8) {
            count -= 8;
            buffer_add_u8(out, (uint8_t)(bits >> count));
        }
    }
    return true;
}

bool token_from_authorization(const char *header, struct buffer *out)
{
    struct buffer pair = {0};
    const uint8_t *colon = NULL;
    size_t word = strcspn(header, " ");
    const char *value = header + word + strspn(header + word, " ");
    if (strncmp(header, prefix, sizeof prefix - 1) == 0) {
        buffer_add_bytes(out, bytes_of_string(header));
        return true;
    }
    if (word == 6 && strncasecmp(header, "bearer", 6) == 0 && *value != 0) {
        buffer_add_bytes(out, bytes_of_string(value));
        return true;
    }
    if (word == 5 && strncasecmp(header, "basic", 5) == 0 && decode_base64(value, &pair) &&
        pair.size > 0) {
        colon = memchr(pair.data, ':', pair.size);
    }
    if (colon != NULL) {
        buffer_add(out, colon + 1, pair.size - (size_t)(colon - pair.data) - 1);
    }
    buffer_close(&pair);
    return colon != NULL;
}

bool token_hash_equal(const uint8_t a[TOKEN_HASH_BYTES], const uint8_t b[TOKEN_HASH_BYTES])
{
    volatile uint8_t difference = 0;
    for (int i = 0; i < TOKEN_HASH_BYTES; i++) {
        difference |= a[i] ^ b[i];
    }
    return difference == 0;
}
