#include "net/stream.h"

#include <errno.h>
#include <sys/socket.h>
#include <unistd.h>

enum err stream_peek(const struct stream *s, uint8_t first[STREAM_PEEK_BYTES], size_t *size)
{
    ssize_t got = recv(s->fd, first, STREAM_PEEK_BYTES, MSG_PEEK);
    *size = got > 0 ? (size_t)got : 0;
    if (got < 0) {
        return errno == EAGAIN || errno == EINTR ? ERR_BUSY : ERR_UNREACHABLE;
    }
    return ERR_OK;
}

ssize_t stream_read(struct stream *s, const struct iovec *parts, int count)
{
    return s->tls != NULL ? tls_stream_read(s->tls, parts, count) : readv(s->fd, parts, count);
}

ssize_t stream_write(struct stream *s, const struct iovec *parts, int count)
{
    if (s->tls != NULL) {
        return tls_stream_write(s->tls, parts, count);
    }
    const struct msghdr message = {.msg_iov = (struct iovec *)(uintptr_t)parts,
                                   .msg_iovlen = (size_t)count};
    return sendmsg(s->fd, &message, MSG_NOSIGNAL);
}

void stream_shutdown(struct stream *s)
{
    if (s->tls != NULL) {
        tls_stream_shutdown(s->tls);
    }
    shutdown(s->fd, SHUT_WR);
}

void stream_close(struct stream *s)
{
    tls_stream_free(s->tls);
    if (s->fd >= 0) {
        close(s->fd);
    }
    *s = (struct stream){.fd = -1};
}
