/* Screens a peer's certificates before OpenSSL parses them.
 *
 * OpenSSL decodes the public key of every certificate before it verifies anything. A key with
 * explicit curve parameters and compressed points can take 200 ms to decode, so one anonymous
 * handshake could block the consensus thread for longer than the election timeout. */
#include <string.h>

#include "net/tls/internal.h"

enum { CHAIN_LENGTH_MAX = 5, RSA_MODULUS_BYTES_MAX = 8192 / 8 + 1, RSA_EXPONENT_BYTES_MAX = 8 };
enum { DER_INTEGER = 0x02, DER_BIT_STRING = 0x03, DER_SEQUENCE = 0x30, DER_VERSION = 0xa0 };
enum { HANDSHAKE_HEADER_BYTES = 4 };

/* Unread input. After an error, reads return empty input that has failed too. */
struct input {
    const uint8_t *at;
    size_t left;
    bool has_failed;
};

static struct input take(struct input *in, size_t size)
{
    if (in->has_failed || size > in->left) {
        *in = (struct input){.has_failed = true};
        return *in;
    }
    const struct input part = {.at = in->at, .left = size};
    in->at += size;
    in->left -= size;
    return part;
}

static size_t take_number(struct input *in, size_t size)
{
    const struct input digits = take(in, size);
    size_t number = 0;
    for (size_t i = 0; i < digits.left; i++) {
        number = number << 8 | digits.at[i];
    }
    return number;
}

/* Returns the contents of a TLS vector (RFC 8446 §3.4). */
static struct input take_vector(struct input *in, size_t length_bytes)
{
    return take(in, take_number(in, length_bytes));
}

/* Returns the contents of a DER value. Rejects the indefinite form, which OpenSSL accepts, so that
 * both parsers find the key at the same position. */
static struct input take_der(struct input *in, uint8_t tag)
{
    bool has_tag = take_number(in, 1) == tag;
    size_t length = take_number(in, 1);
    if (!has_tag || length == 0x80 || length > 0x82) {
        return take(in, SIZE_MAX);
    }
    return length < 0x80 ? take(in, length) : take_vector(in, length - 0x80);
}

static bool starts_with(struct input in, struct bytes prefix)
{
    return in.left >= prefix.size && memcmp(in.at, prefix.data, prefix.size) == 0;
}

/* Verifying a signature takes time in proportion to the size of the exponent. */
static bool is_cheap_rsa_key(struct input bits)
{
    take(&bits, 1); /* number of unused bits */
    struct input key = take_der(&bits, DER_SEQUENCE);
    const struct input modulus = take_der(&key, DER_INTEGER),
                       exponent = take_der(&key, DER_INTEGER);
    return !key.has_failed && modulus.left <= RSA_MODULUS_BYTES_MAX &&
           exponent.left <= RSA_EXPONENT_BYTES_MAX;
}

/* key is a SubjectPublicKeyInfo (RFC 5280 §4.1). */
static bool is_cheap_key(struct input key)
{
#define DER(text)                                 \
    {                                             \
        (const uint8_t *)(text), sizeof(text) - 1 \
    }
    static const struct {
        struct bytes algorithm; /* the identifier and, for ECDSA, the name of the curve */
        bool is_rsa;
    } allowed[] = {
        {DER("\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07"),
         false}, /* P-256 */
        {DER("\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x05\x2b\x81\x04\x00\x22"),
         false}, /* P-384 */
        {DER("\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x05\x2b\x81\x04\x00\x23"),
         false},                                                     /* P-521 */
        {DER("\x06\x03\x2b\x65\x70"), false},                        /* Ed25519 */
        {DER("\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x01"), true}, /* RSA */
        {DER("\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0a"), true}, /* RSA-PSS */
    };
#undef DER
    const struct input algorithm = take_der(&key, DER_SEQUENCE),
                       bits = take_der(&key, DER_BIT_STRING);
    for (size_t i = 0; i < sizeof allowed / sizeof *allowed && !key.has_failed; i++) {
        if (starts_with(algorithm, allowed[i].algorithm)) {
            return !allowed[i].is_rsa || is_cheap_rsa_key(bits);
        }
    }
    return false;
}

static bool is_cheap_certificate(struct input encoded)
{
    struct input certificate = take_der(&encoded, DER_SEQUENCE);
    struct input fields = take_der(&certificate, DER_SEQUENCE);
    if (fields.left > 0 && fields.at[0] == DER_VERSION) {
        take_der(&fields, DER_VERSION);
    }
    take_der(&fields, DER_INTEGER);  /* serial number */
    take_der(&fields, DER_SEQUENCE); /* signature algorithm */
    take_der(&fields, DER_SEQUENCE); /* issuer */
    take_der(&fields, DER_SEQUENCE); /* validity */
    take_der(&fields, DER_SEQUENCE); /* subject */
    return is_cheap_key(take_der(&fields, DER_SEQUENCE));
}

/* body is that of a Certificate message (RFC 5246 §7.4.2, RFC 8446 §4.4.2). */
static bool is_cheap_chain(struct input body, bool is_tls13)
{
    if (is_tls13) {
        take_vector(&body, 1); /* request context */
    }
    struct input chain = take_vector(&body, 3);
    for (int count = 0; chain.left > 0; count++) {
        if (count == CHAIN_LENGTH_MAX || !is_cheap_certificate(take_vector(&chain, 3))) {
            return false;
        }
        if (is_tls13) {
            take_vector(&chain, 2); /* extensions */
        }
    }
    return !chain.has_failed;
}

void tls_screen_message(int is_written, int version, int type, const void *data, size_t size,
                        SSL *ssl, void *ctx)
{
    (void)version, (void)ctx;
    uint8_t *message = (uint8_t *)(uintptr_t)data;
    if (is_written || type != SSL3_RT_HANDSHAKE || size <= HANDSHAKE_HEADER_BYTES ||
        message[0] != SSL3_MT_CERTIFICATE) {
        return;
    }
    const struct input body = {.at = message + HANDSHAKE_HEADER_BYTES,
                               .left = size - HANDSHAKE_HEADER_BYTES};
    if (!is_cheap_chain(body, SSL_version(ssl) == TLS1_3_VERSION)) {
        /* This callback cannot return an error, and no other one runs before the parser. It
         * receives the buffer that OpenSSL is about to parse, so an impossible length makes the
         * handshake fail. */
        memset(message + HANDSHAKE_HEADER_BYTES, 0xff, body.left);
    }
}
