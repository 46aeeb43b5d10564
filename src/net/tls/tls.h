/* TLS 1.3 for peer and CLI connections. Endpoints are identified only by their key hash
 * (key.h), which the caller must check. The exception is tls_new_web_client(), for scripts.
 *
 * A stream wraps a borrowed non-blocking socket. Reads and writes follow the conventions of
 * readv(2) and sendmsg(2). */
#ifndef MK_NET_TLS_TLS_H
#define MK_NET_TLS_TLS_H

#include <stdbool.h>
#include <stdint.h>
#include <sys/types.h>
#include <sys/uio.h>

#include "base/err.h"
#include "net/tls/key.h"
#include "port/sockets.h"

struct tls;
struct tls_stream;

/* Creates a context that presents key, which may be NULL for clients. Errors: IO. */
enum err tls_new(const struct tls_key *key, struct tls **out, struct errmsg *errmsg);
/* Creates a context for TLS 1.2 or later that verifies servers by certificate authority. Ignores
 * server_name; see tls_stream_expect_name(). Unless `trusting` is NULL, the new context shares its
 * authorities instead of loading its own. May read the system's authorities from files.
 * Errors: INVALID (malformed PEM text), BUSY (no file descriptor), IO. */
enum err tls_new_web_client(const struct socket_tls *options, const struct tls *trusting,
                            struct tls **out, struct errmsg *errmsg);
/* Frees the context. Free its streams first. Accepts NULL. */
void tls_free(struct tls *t);

/* The limits on handshakes that do not work with the linked OpenSSL library. */
struct tls_defects {
    bool lacks_memory_count; /* see memory.h */
    bool lacks_screening;    /* see screen.c */
    struct errmsg cause;     /* empty if there is no defect */
};
/* Tests the linked OpenSSL library. Errors: VERSION (it cannot complete a handshake). */
enum err tls_self_test(const struct tls_key *key, struct tls_defects *out, struct errmsg *errmsg);

enum tls_role {
    TLS_ROLE_CLIENT,
    TLS_ROLE_SERVER,        /* client key optional */
    TLS_ROLE_SERVER_MUTUAL, /* client key required */
};

struct tls_stream *tls_stream_new(struct tls *t, int fd, enum tls_role role);
/* Sends close_notify if possible without blocking, and frees the stream. Accepts NULL. */
void tls_stream_free(struct tls_stream *s);

/* Sets the host name or IP address that the server's certificate must contain, and announces a host
 * name to the server (SNI). Errors: INVALID. */
enum err tls_stream_expect_name(struct tls_stream *s, const char *name, struct errmsg *errmsg);
/* Returns the reason why the handshake rejected the server's certificate, or NULL. */
const char *tls_stream_verification_error(const struct tls_stream *s);
/* Appends the peer's certificate in DER format, and returns the static name of its signature
 * algorithm. Returns NULL if there is no certificate. */
const char *tls_stream_peer_certificate(const struct tls_stream *s, struct buffer *der);

/* Breaks the connection if the peer sends more than size_bytes from now on, including handshake
 * messages and record overhead. SIZE_MAX, the default, removes the limit. */
void tls_stream_limit_input(struct tls_stream *s, size_t size_bytes);

/* Advances the handshake, which reads also do implicitly. Errors: BUSY (call again when readable),
 * UNREACHABLE. */
enum err tls_stream_handshake(struct tls_stream *s, struct errmsg *errmsg);
/* Returns the record with which a server declines a handshake that it has not read: the alert
 * user_canceled, which OpenSSL never sends by itself (RFC 8446 §6.1). */
struct bytes tls_refusal(void);
/* Returns true if the stream has failed because it has received that record. */
bool tls_stream_is_refused(const struct tls_stream *s);
bool tls_stream_is_up(const struct tls_stream *s);
/* Copies the peer's key hash after the handshake. Returns false if the peer did not present a
 * key. */
bool tls_stream_key(const struct tls_stream *s, uint8_t out[TLS_HASH_BYTES]);
/* Appends the server's CA certificate as PEM after the handshake. Returns false if there is
 * none. */
bool tls_stream_ca_certificate(const struct tls_stream *s, struct buffer *pem);
/* Exports a 32-byte channel binding after the handshake. */
bool tls_stream_binding(const struct tls_stream *s, uint8_t out[TLS_HASH_BYTES]);

/* Computes an HMAC of the channel binding and text, keyed with secret. */
bool tls_stream_prove(const struct tls_stream *s, const char *secret, struct bytes text,
                      uint8_t out[TLS_HASH_BYTES]);

/* Returns the number of bytes read, 0 at EOF, or -1 with errno set. */
ssize_t tls_stream_read(struct tls_stream *s, const struct iovec *parts, int count);
/* Returns true if the caller must read again without waiting for the socket. */
bool tls_stream_has_more(const struct tls_stream *s);
/* Returns the number of bytes sent, or -1 with errno set. Requires a completed handshake. After
 * EAGAIN, retry with the same data, which is already encrypted. With a count of 0, it only sends
 * buffered output. */
ssize_t tls_stream_write(struct tls_stream *s, const struct iovec *parts, int count);
/* Returns true if output is buffered. The caller must then call tls_stream_write() when the socket
 * becomes writable, even if there is no new data to send. */
bool tls_stream_wants_write(const struct tls_stream *s);
/* Sends close_notify. Call after all data is sent. */
void tls_stream_shutdown(struct tls_stream *s);

/* Returns true after an error, which includes an EOF without close_notify. */
bool tls_stream_has_failed(const struct tls_stream *s);
/* Returns OpenSSL's error message for a failed stream. */
const char *tls_stream_error(const struct tls_stream *s);

/* Returns true if the byte starts a TLS handshake record. */
static inline bool tls_is_handshake_byte(uint8_t first)
{
    return first == 0x16;
}

#endif
