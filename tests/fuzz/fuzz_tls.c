/* Fuzzes the server side of the TLS handshake. Unauthenticated input must never produce application
 * data, and a stream failure must be permanent. */
#include <errno.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/socket.h>
#include <unistd.h>

#include "base/assert.h"
#include "net/stream.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

static struct tls *server(void)
{
    static struct tls *tls;
    if (tls == NULL) {
        struct buffer pem = {0};
        struct tls_key *key;
        ASSERT(tls_key_generate(&pem, NULL) == ERR_OK);
        ASSERT(tls_key_open(buffer_bytes(&pem), "", &key, NULL) == ERR_OK);
        ASSERT(tls_new(key, &tls, NULL) == ERR_OK);
        tls_key_free(key);
        buffer_close(&pem);
    }
    return tls;
}

/* Sends data to the stream. Returns false if the stream has failed. */
static bool feed_input(struct stream *s, int other, struct bytes data)
{
    uint8_t got[64];
    ASSERT(data.size == 0 || send(other, data.data, data.size, MSG_NOSIGNAL) > 0);
    ssize_t size = stream_read_some(s, got, sizeof got);
    int number = errno;
    ASSERT(size < 0);
    ASSERT(!tls_stream_is_up(s->tls));
    return number == EAGAIN;
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    int fds[2];
    size = size < 65536 ? size : 65536; /* must fit in the socket buffer */
    ASSERT(socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0, fds) == 0);
    struct stream s = {.fd = fds[0],
                       .tls = tls_stream_new(server(), fds[0], TLS_ROLE_SERVER_MUTUAL)};
    bool good = feed_input(&s, fds[1], bytes_of(data, size / 2));
    bool still_good = feed_input(&s, fds[1], bytes_of(data + size / 2, size - size / 2));
    ASSERT(good || !still_good);
    stream_close(&s);
    close(fds[1]);
    return 0;
}
