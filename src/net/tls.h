/* Connections by TLS 1.3 between nodes, and between them and our tools. Both sides are known by
 * their keys alone (tls_key.h): the caller compares.
 *
 * A stream works on a non-blocking descriptor, which stays the caller's. Reading and writing are as
 * readv(2) and sendmsg(2), so that who uses a descriptor can use it by way of a stream. */
#ifndef MK_NET_TLS_H
#define MK_NET_TLS_H

#include <stdbool.h>
#include <stdint.h>
#include <sys/types.h>
#include <sys/uio.h>

#include "base/err.h"
#include "net/tls_key.h"

struct tls;
struct tls_stream;

/* key: what this side shows; NULL: nothing, which clients may do. Errors: IO. */
enum err tls_new(const struct tls_key *key, struct tls **out, struct why *why);
/* After its streams. Accepts NULL. */
void tls_free(struct tls *t);

enum tls_role {
    TLS_CONNECTS,
    TLS_ACCEPTS,      /* who connects may show a key */
    TLS_ACCEPTS_KEYS, /* who connects must show one */
};

struct tls_stream *tls_stream_new(struct tls *t, int fd, enum tls_role role);
/* Says goodbye, as far as the descriptor takes it at once. Accepts NULL. */
void tls_stream_free(struct tls_stream *s);

/* Breaks the connection if the peer sends more than size_bytes from now on, including handshake
 * messages and record overhead. SIZE_MAX, the default, removes the limit. */
void tls_stream_limit_input(struct tls_stream *s, size_t size_bytes);

/* The handshake. Errors: BUSY, it goes on when the descriptor is readable; UNREACHABLE, why says
 * what is wrong. Reading does it too, for who need not know the other side first. */
enum err tls_stream_greet(struct tls_stream *s, struct why *why);
bool tls_stream_is_up(const struct tls_stream *s);
/* Once it is up: the hash of the key that the other side has proved to hold. False: it showed none.
 */
bool tls_stream_key(const struct tls_stream *s, uint8_t out[TLS_HASH_BYTES]);
/* Once it is up, for who has connected: what has signed the other side's certificate, as PEM. False:
 * there is nothing. */
bool tls_stream_authority(const struct tls_stream *s, struct buffer *pem);
/* Once it is up: 32 bytes that only the two sides know, of this connection alone. */
bool tls_stream_binding(const struct tls_stream *s, uint8_t out[TLS_HASH_BYTES]);

/* Once it is up: what only who knows the secret can say of text on this connection. */
bool tls_stream_prove(const struct tls_stream *s, const char *secret, struct bytes text,
                      uint8_t out[TLS_HASH_BYTES]);

/* The bytes that were read; 0 at the end; -1: errno is EAGAIN, or the connection is broken. */
ssize_t tls_stream_read(struct tls_stream *s, const struct iovec *parts, int count);
/* Did the last read leave something that the descriptor will not report? Then read again. */
bool tls_stream_has_more(const struct tls_stream *s);
/* Once it is up. The bytes that are sent; -1: errno is EAGAIN, or the connection is broken. After
 * EAGAIN the next write has to begin with the same bytes: they are encrypted already. */
ssize_t tls_stream_write(struct tls_stream *s, const struct iovec *parts, int count);
/* Does something of the stream's own wait for the descriptor to take it? Then write, be it nothing,
 * when that is writable. */
bool tls_stream_wants_room(const struct tls_stream *s);
/* As shutdown(SHUT_WR), once all is sent. */
void tls_stream_end(struct tls_stream *s);

/* What was wrong, once it is broken, in OpenSSL's words. */
const char *tls_stream_trouble(const struct tls_stream *s);

/* Does who says this first speak TLS? */
static inline bool tls_begins(uint8_t first)
{
    return first == 0x16;
}

#endif
