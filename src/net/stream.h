/* A connected non-blocking socket with optional TLS. */
#ifndef MK_NET_STREAM_H
#define MK_NET_STREAM_H

#include <stdbool.h>
#include <stdint.h>
#include <sys/types.h>
#include <sys/uio.h>

#include "base/err.h"
#include "net/tls/tls.h"

struct stream {
    int fd;                 /* -1: none */
    struct tls_stream *tls; /* NULL: no TLS */
};

enum { STREAM_PEEK_BYTES = 4 };

/* Peeks at the first bytes; *size is 0 at EOF. Errors: BUSY if no data has arrived, UNREACHABLE. */
enum err stream_peek(const struct stream *s, uint8_t first[STREAM_PEEK_BYTES], size_t *size);

/* These behave as in net/tls/tls.h, or as readv(2) and sendmsg(2) without TLS. */
ssize_t stream_read(struct stream *s, const struct iovec *parts, int count);
ssize_t stream_write(struct stream *s, const struct iovec *parts, int count);
static inline ssize_t stream_read_some(struct stream *s, void *data, size_t size)
{
    return stream_read(s, &(struct iovec){.iov_base = data, .iov_len = size}, 1);
}
static inline ssize_t stream_write_some(struct stream *s, const void *data, size_t size)
{
    return stream_write(s, &(struct iovec){.iov_base = (void *)(uintptr_t)data, .iov_len = size},
                        1);
}
/* Returns true if TLS has buffered input, which epoll does not report. */
static inline bool stream_has_more(const struct stream *s)
{
    return s->tls != NULL && tls_stream_has_more(s->tls);
}
/* Returns true if TLS has buffered output, which must be written when the socket is writable. */
static inline bool stream_wants_write(const struct stream *s)
{
    return s->tls != NULL && tls_stream_wants_write(s->tls);
}

/* As shutdown(SHUT_WR). */
void stream_shutdown(struct stream *s);
/* Frees the TLS state and closes the socket. Idempotent. */
void stream_close(struct stream *s);

#endif
