#include "net/socket.h"

#include <errno.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <sys/socket.h>
#include <unistd.h>

void socket_set_no_delay(int fd)
{
    int on = 1;
    setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
}

void socket_set_user_timeout(int fd, uint32_t timeout_ms)
{
    setsockopt(fd, IPPROTO_TCP, TCP_USER_TIMEOUT, &timeout_ms, sizeof timeout_ms);
}

void socket_set_keepalive(int fd, int timeout_s)
{
    /* The first half of the timeout passes in silence, and four probes share the second half. */
    int on = 1, idle_s = timeout_s / 2, every_s = timeout_s / 8, count = 4;
    setsockopt(fd, IPPROTO_TCP, TCP_KEEPIDLE, &idle_s, sizeof idle_s);
    setsockopt(fd, IPPROTO_TCP, TCP_KEEPINTVL, &every_s, sizeof every_s);
    setsockopt(fd, IPPROTO_TCP, TCP_KEEPCNT, &count, sizeof count);
    setsockopt(fd, SOL_SOCKET, SO_KEEPALIVE, &on, sizeof on);
}

void socket_set_notsent_lowat(int fd, uint32_t size_bytes)
{
    setsockopt(fd, IPPROTO_TCP, TCP_NOTSENT_LOWAT, &size_bytes, sizeof size_bytes);
}

void socket_set_reset_on_close(int fd, bool resets)
{
    const struct linger linger = {.l_onoff = resets};
    setsockopt(fd, SOL_SOCKET, SO_LINGER, &linger, sizeof linger);
}

void socket_reset(int fd)
{
    /* Connecting to AF_UNSPEC resets a TCP connection; see connect(2). A Unix socket rejects that,
     * but it has no data in transit, so a shutdown suffices. */
    const struct sockaddr none = {.sa_family = AF_UNSPEC};
    if (connect(fd, &none, sizeof none) != 0) {
        shutdown(fd, SHUT_RDWR);
    }
}

static int connect_new(const struct socket_address *to, int type)
{
    int fd = socket(to->storage.ss_family, type | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    if (fd < 0) {
        return -1;
    }
    if (type == SOCK_STREAM) {
        socket_set_no_delay(fd);
    }
    if (connect(fd, (const struct sockaddr *)&to->storage, to->size) != 0 && errno != EINPROGRESS) {
        int errnum = errno;
        close(fd);
        errno = errnum;
        return -1;
    }
    return fd;
}

int socket_connect(const struct socket_address *to)
{
    return connect_new(to, SOCK_STREAM);
}

int socket_connect_datagram(const struct socket_address *to)
{
    return connect_new(to, SOCK_DGRAM);
}

int socket_connect_next(struct address_list *list)
{
    int fd = -1;
    while (fd < 0 && address_list_remaining(list) > 0) {
        fd = socket_connect(&list->at[list->tried++]);
    }
    return fd;
}

int socket_connect_result(int fd)
{
    int errnum = 0;
    socklen_t size = sizeof errnum;
    return getsockopt(fd, SOL_SOCKET, SO_ERROR, &errnum, &size) == 0 ? errnum : errno;
}

struct socket_path socket_measure_path(int fd)
{
    struct tcp_info info = {0};
    socklen_t size = sizeof info;
    getsockopt(fd, IPPROTO_TCP, TCP_INFO, &info, &size);
    return (struct socket_path){.round_trip_us = info.tcpi_rtt, .timeouts = info.tcpi_retransmits};
}

bool socket_peer_closed(int fd)
{
    return poll(&(struct pollfd){.fd = fd, .events = POLLRDHUP}, 1, 0) > 0;
}
