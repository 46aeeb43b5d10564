/* Screens a peer's handshake before OpenSSL parses it. net/admission.h bounds the total cost of
 * handshakes, but cannot interrupt OpenSSL, and stops counting when the client authenticates. This
 * file therefore bounds the time of one step and the memory that one connection retains.
 *
 * OpenSSL decodes the public key of every certificate before it verifies anything, which can take
 * 200 ms for explicit curve parameters and compressed points. It also allocates up to 200 bytes for
 * a DER value of two bytes. */
#include <pthread.h>
#include <string.h>

#include "base/assert.h"
#include "base/match.h"
#include "net/tls/internal.h"

/* OpenSSL 3.2 introduced this option, and earlier releases ignore its bit. It must be set with any
 * headers, because an upgrade of the system replaces the library. */
#ifndef SSL_OP_NO_RX_CERTIFICATE_COMPRESSION
#define SSL_OP_NO_RX_CERTIFICATE_COMPRESSION SSL_OP_BIT(33)
#endif

enum {
    HANDSHAKE_BYTES_MAX = 32 << 10,
    RECORD_COST_BYTES = 64,        /* added for each record, which limits their number */
    NAME_LIST_BYTES_MAX = 1 << 10, /* see screen_hello() */
    CERTIFICATES_BYTES_MAX = 16 << 10,
    CHAIN_VALUES_MAX = 1500,              /* A typical certificate has 100. */
    RSA_MODULUS_BYTES_MAX = 8192 / 8 + 1, /* DER adds a zero byte to keep the number positive. */
    RSA_EXPONENT_BYTES_MAX = 8,
    DER_DEPTH_MAX = 16,
};
/* Tags (ITU-T X.690 §8.1.2). */
enum {
    DER_INTEGER = 0x02,
    DER_BIT_STRING = 0x03,
    DER_OCTET_STRING = 0x04,
    DER_SEQUENCE = 0x30,
    DER_SET = 0x31,
    DER_VERSION = 0xa0, /* the optional first field of a certificate */
};
/* Parts of a tag. */
enum {
    DER_NUMBER_MASK = 0x1f, /* If all of these bits are set, the tag continues in the next byte. */
    DER_CONSTRUCTED = 0x20, /* The contents are further values. */
    DER_CONTEXT = 0x80,     /* From here on, the type depends on the enclosing structure. */
};
enum { DER_LONG_LENGTH = 0x80 };  /* The other bits give the number of length bytes that follow. */
enum { DER_VALUE_BYTES_MIN = 2 }; /* a tag and a length */
enum { HANDSHAKE_HEADER_BYTES = 4 };

static int received_index; /* Index of the size of the handshake in each connection's ex_data. */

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

/* Reads a big-endian number. Returns 0 on failure. */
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
    bool is_indefinite = length == DER_LONG_LENGTH;
    bool is_too_long = length > DER_LONG_LENGTH + 2; /* Two bytes cover CERTIFICATES_BYTES_MAX. */
    if (!has_tag || is_indefinite || is_too_long) {
        return take(in, SIZE_MAX); /* This marks the input as failed. */
    }
    return length < DER_LONG_LENGTH ? take(in, length) : take_vector(in, length - DER_LONG_LENGTH);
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

/* Returns true if OpenSSL can decode and use the key quickly. key is the contents of a
 * SubjectPublicKeyInfo (RFC 5280 §4.1). */
static bool is_cheap_key(struct input key)
{
#define DER(text) {(const uint8_t *)(text), sizeof(text) - 1}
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
        if (has_prefix(bytes_of(algorithm.at, algorithm.left), allowed[i].algorithm)) {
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

/* Returns true if OpenSSL might parse the contents as further values. That is not limited to
 * constructed values: extensions are nested in octet strings, and OpenSSL accepts a list whose tag
 * claims that it is primitive. */
static bool can_contain_values(uint8_t tag, struct input contents)
{
    if (tag >= DER_CONTEXT && (tag & DER_CONSTRUCTED) == 0) {
        /* This may be such a list, or text such as a host name. No element of a list starts with a
         * lowercase letter, so contents that do are text. */
        return contents.left > 0 && (contents.at[0] < 'a' || contents.at[0] > 'z');
    }
    return (tag & DER_CONSTRUCTED) != 0 || tag == DER_OCTET_STRING ||
           (tag | DER_CONSTRUCTED) == DER_SEQUENCE || (tag | DER_CONSTRUCTED) == DER_SET;
}

/* Returns an upper bound on the number of values that OpenSSL can find in the input. Whatever is not
 * plain DER counts as values of the minimum size. */
static size_t count_values(struct input in, int depth)
{
    size_t count = 0;
    while (in.left > 0) {
        const size_t worst_case = count + in.left / DER_VALUE_BYTES_MIN;
        const uint8_t tag = in.at[0];
        const struct input contents = take_der(&in, tag);
        const bool has_long_tag = (tag & DER_NUMBER_MASK) == DER_NUMBER_MASK;
        const bool is_fragmented_string = tag == (DER_OCTET_STRING | DER_CONSTRUCTED);
        if (in.has_failed || depth == DER_DEPTH_MAX || has_long_tag || is_fragmented_string) {
            return worst_case;
        }
        count++;
        if (can_contain_values(tag, contents)) {
            count += count_values(contents, depth + 1);
        }
    }
    return count;
}

/* Checks the body of a Certificate message (RFC 5246 §7.4.2, RFC 8446 §4.4.2). */
static bool is_cheap_chain(struct input body, bool is_tls13)
{
    if (is_tls13) {
        take_vector(&body, 1); /* request context */
    }
    struct input chain = take_vector(&body, 3);
    size_t values = 0;
    for (int count = 0; chain.left > 0; count++) {
        const struct input certificate = take_vector(&chain, 3);
        values += count_values(certificate, 0);
        if (count == TLS_CHAIN_LENGTH_MAX || values > CHAIN_VALUES_MAX ||
            !is_cheap_certificate(certificate)) {
            return false;
        }
        if (is_tls13) {
            take_vector(&chain, 2); /* extensions */
        }
    }
    return !chain.has_failed;
}

/* Adds a record to the size of the handshake. Returns false if that exceeds the limit, or if the
 * record starts a second handshake. OpenSSL would decline to renegotiate TLS 1.2 by itself, but
 * would not return from the call for as long as such attempts keep arriving. */
static bool admit_record(SSL *ssl, struct input header)
{
    uint8_t unused;
    const size_t type = take_number(&header, 1);
    const bool has_peer_finished = SSL_get_peer_finished(ssl, &unused, 0) > 0;
    if (has_peer_finished) {
        return type != SSL3_RT_HANDSHAKE;
    }
    take(&header, 2); /* version */
    uintptr_t bytes = (uintptr_t)SSL_get_ex_data(ssl, received_index);
    bytes += RECORD_COST_BYTES + take_number(&header, 2);
    return SSL_set_ex_data(ssl, received_index, (void *)bytes) == 1 && bytes <= HANDSHAKE_BYTES_MAX;
}

void tls_screen_message(int is_written, int version, int type, const void *data, size_t size,
                        SSL *ssl, void *ctx)
{
    (void)version, (void)ctx;
    if (is_written) {
        return;
    }
    uint8_t *message = (uint8_t *)(uintptr_t)data;
    if (type == SSL3_RT_HEADER && !admit_record(ssl, (struct input){.at = message, .left = size})) {
        /* This callback cannot return an error, but OpenSSL stops reading if it believes that the
         * peer has sent close_notify. */
        SSL_set_shutdown(ssl, SSL_RECEIVED_SHUTDOWN);
    }
    const bool is_certificate = type == SSL3_RT_HANDSHAKE && size > HANDSHAKE_HEADER_BYTES &&
                                message[0] == SSL3_MT_CERTIFICATE;
    if (!is_certificate) {
        return;
    }
    const struct input body = {.at = message + HANDSHAKE_HEADER_BYTES,
                               .left = size - HANDSHAKE_HEADER_BYTES};
    if (!is_cheap_chain(body, SSL_version(ssl) == TLS1_3_VERSION)) {
        /* No callback that could return an error runs before the parser. This one receives the
         * buffer that OpenSSL is about to parse, so an impossible length makes the handshake
         * fail. */
        memset(message + HANDSHAKE_HEADER_BYTES, 0xff, body.left);
    }
}

/* Limits the extensions that contain lists of DER values. The node uses neither of them. */
static int screen_hello(SSL *ssl, int *alert, void *ctx)
{
    (void)ctx;
    static const unsigned lists[] = {TLSEXT_TYPE_certificate_authorities,
                                     TLSEXT_TYPE_status_request};
    for (size_t i = 0; i < sizeof lists / sizeof *lists; i++) {
        const unsigned char *data;
        size_t size;
        if (SSL_client_hello_get0_ext(ssl, lists[i], &data, &size) == 1 &&
            size > NAME_LIST_BYTES_MAX) {
            *alert = SSL_AD_ILLEGAL_PARAMETER;
            return SSL_CLIENT_HELLO_ERROR;
        }
    }
    return SSL_CLIENT_HELLO_SUCCESS;
}

static void allocate_received_index(void)
{
    received_index = SSL_get_ex_new_index(0, NULL, NULL, NULL, NULL);
    ASSERT(received_index > 0);
}

static int accept_any_certificate(X509_STORE_CTX *verification, void *ctx)
{
    (void)verification, (void)ctx;
    return 1;
}

void tls_defer_verification(SSL_CTX *context)
{
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    pthread_once(&once, allocate_received_index);
    SSL_CTX_set_client_hello_cb(context, screen_hello, NULL);
    SSL_CTX_set_cert_verify_callback(context, accept_any_certificate, NULL);
    SSL_CTX_set_max_cert_list(context, CERTIFICATES_BYTES_MAX);
    SSL_CTX_set_msg_callback(context, tls_screen_message);
    /* A compressed chain would evade the size limit and tls_screen_message(). */
    SSL_CTX_set_options(context, SSL_OP_NO_RX_CERTIFICATE_COMPRESSION);
}
