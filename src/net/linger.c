#include "net/linger.h"

#include <errno.h>
#include <stdlib.h>
#include <sys/queue.h>
#include <sys/socket.h>
#include <unistd.h>

#include <event2/event.h>

#include "base/alloc.h"
#include "base/assert.h"

enum {
    COUNT_MAX = 32, /* Further sockets are closed at once. */
    /* A socket is closed when it reaches either of these limits. */
    BYTES_MAX = 1 << 20,
    TIMEOUT_US = 2000000,
};

struct lingering_socket {
    struct lingering *all;
    int fd;
    struct event *readable;
    struct loop_timer *timer;
    size_t bytes;
    LIST_ENTRY(lingering_socket) link;
};

struct lingering {
    struct loop *loop;
    uint32_t count;
    LIST_HEAD(, lingering_socket) sockets;
};

static void close_socket(void *ctx)
{
    struct lingering_socket *s = ctx;
    LIST_REMOVE(s, link);
    s->all->count--;
    event_free(s->readable);
    loop_timer_free(s->timer);
    close(s->fd);
    free(s);
}

static void on_readable(evutil_socket_t fd, short what, void *ctx)
{
    (void)what;
    char dropped[16384];
    struct lingering_socket *s = ctx;
    ssize_t size = recv(fd, dropped, sizeof dropped, 0);
    if (size > 0) {
        s->bytes += (size_t)size;
    }
    bool has_failed = size < 0 && errno != EAGAIN && errno != EINTR;
    if (size == 0 || has_failed || s->bytes > BYTES_MAX) {
        close_socket(s);
    }
}

void lingering_add(struct lingering *all, int fd)
{
    if (all->count == COUNT_MAX) {
        close(fd);
        return;
    }
    struct lingering_socket *s = NEW(struct lingering_socket);
    s->all = all;
    s->fd = fd;
    s->readable = event_new(loop_base(all->loop), fd, EV_READ | EV_PERSIST, on_readable, s);
    ASSERT(s->readable != NULL);
    event_add(s->readable, NULL);
    s->timer = loop_timer_new(all->loop, close_socket, s);
    loop_timer_set(s->timer, TIMEOUT_US);
    LIST_INSERT_HEAD(&all->sockets, s, link);
    all->count++;
}

struct lingering *lingering_new(struct loop *loop)
{
    struct lingering *all = NEW(struct lingering);
    all->loop = loop;
    LIST_INIT(&all->sockets);
    return all;
}

void lingering_free(struct lingering *all)
{
    while (all != NULL && !LIST_EMPTY(&all->sockets)) {
        /* NOLINTNEXTLINE(clang-analyzer-unix.Malloc): the previous head was unlinked */
        close_socket(LIST_FIRST(&all->sockets));
    }
    free(all);
}
