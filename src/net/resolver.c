#include "net/resolver.h"

#include <errno.h>
#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "base/alloc.h"
#include "net/socket.h"
#include "os/thread.h"

/* Shared by the loop and the thread, and freed by whichever finishes last. */
struct resolver {
    pthread_mutex_t lock;
    struct address address;
    bool is_datagram;

    bool finished;  /* set by the thread when the result is ready */
    bool abandoned; /* set by the loop on cancellation */
    enum err err;
    struct address_list found;
    struct errmsg errmsg;
    int fd, errnum; /* result of resolver_connect() */

    struct loop *loop;
    resolver_done *done;           /* set only by resolver_start() */
    resolver_connected *connected; /* set only by resolver_connect() */
    void *ctx;
};

static void free_resolver(struct resolver *r)
{
    if (r->fd >= 0) {
        close(r->fd);
    }
    pthread_mutex_destroy(&r->lock);
    free(r);
}

static void *thread_main(void *arg)
{
    struct resolver *r = arg;
    struct address_list found;
    struct errmsg errmsg = {0};
    enum err e = address_resolve(&r->address, &found, &errmsg);
    if (r->connected != NULL) {
        r->fd = r->is_datagram ? socket_connect_datagram(found.at) : socket_connect(found.at);
        r->errnum = errno;
    }

    pthread_mutex_lock(&r->lock);
    bool abandoned = r->abandoned;
    r->finished = true;
    r->err = e;
    r->found = found;
    r->errmsg = errmsg;
    if (!abandoned) {
        loop_wake(r->loop); /* Holding the lock blocks cancellation, so the loop is still valid. */
    }
    pthread_mutex_unlock(&r->lock);
    if (abandoned) {
        free_resolver(r);
    }
    return NULL;
}

static void on_wake(void *ctx)
{
    struct resolver *r = ctx;
    pthread_mutex_lock(&r->lock);
    bool finished = r->finished;
    pthread_mutex_unlock(&r->lock);
    if (!finished) {
        return; /* The loop was woken for another reason. */
    }
    loop_on_wake_remove(r->loop, on_wake, r);
    if (r->connected != NULL) {
        r->connected(r->ctx, r->fd, r->errnum);
        r->fd = -1; /* The callback has taken the socket. */
    } else {
        r->done(r->ctx, r->err == ERR_OK ? &r->found : NULL, &r->errmsg);
    }
    free_resolver(r);
}

/* Reports a thread creation error as a failed lookup. */
static void fail_to_start(struct resolver *r, int errnum)
{
    r->finished = true;
    r->errnum = errnum;
    r->err = err_format(&r->errmsg, ERR_UNREACHABLE, "cannot start a thread to look up \"%s\": %s",
                        r->address.host, strerror(errnum));
    loop_wake(r->loop);
}

static struct resolver *start(struct resolver *r, struct loop *l, const struct address *address,
                              void *ctx)
{
    pthread_mutex_init(&r->lock, NULL);
    r->address = *address;
    r->loop = l;
    r->fd = -1;
    r->ctx = ctx;
    loop_on_wake(l, on_wake, r);

    pthread_t thread;
    int errnum = thread_start(thread_main, r, &thread);
    if (errnum != 0) {
        fail_to_start(r, errnum);
    } else {
        pthread_detach(thread);
    }
    return r;
}

struct resolver *resolver_start(struct loop *l, const struct address *address, resolver_done *done,
                                void *ctx)
{
    struct resolver *r = NEW(struct resolver);
    r->done = done;
    return start(r, l, address, ctx);
}

struct resolver *resolver_connect(struct loop *l, const struct address *path, bool is_datagram,
                                  resolver_connected *connected, void *ctx)
{
    struct resolver *r = NEW(struct resolver);
    r->connected = connected;
    r->is_datagram = is_datagram;
    return start(r, l, path, ctx);
}

void resolver_cancel(struct resolver *r)
{
    if (r == NULL) {
        return;
    }
    loop_on_wake_remove(r->loop, on_wake, r);
    pthread_mutex_lock(&r->lock);
    bool finished = r->finished;
    r->abandoned = true;
    pthread_mutex_unlock(&r->lock);
    if (finished) { /* Otherwise the thread frees the resolver when it finishes. */
        free_resolver(r);
    }
}
