#include "net/resolver.h"

#include <pthread.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "os/thread.h"

/* Shared by the loop and the thread, and freed by whichever finishes last. */
struct resolver {
    pthread_mutex_t lock;
    struct address address;

    bool finished;  /* set by the thread when the result is ready */
    bool abandoned; /* set by the loop on cancellation */
    enum err err;
    struct address_list found;
    struct errmsg errmsg;

    struct loop *loop;
    resolver_done *done;
    void *ctx;
};

static void free_resolver(struct resolver *r)
{
    pthread_mutex_destroy(&r->lock);
    free(r);
}

static void *thread_main(void *arg)
{
    struct resolver *r = arg;
    struct address_list found;
    struct errmsg errmsg = {0};
    enum err e = address_resolve(&r->address, &found, &errmsg);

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
    if (finished) {
        loop_on_wake_remove(r->loop, on_wake, r);
        r->done(r->ctx, r->err == ERR_OK ? &r->found : NULL, &r->errmsg);
        free_resolver(r);
    }
}

/* Reports a thread creation error as a failed lookup. */
static void fail_to_start(struct resolver *r, int errnum)
{
    r->finished = true;
    r->err = err_format(&r->errmsg, ERR_UNREACHABLE, "cannot start a thread to look up \"%s\": %s",
                        r->address.host, strerror(errnum));
    loop_wake(r->loop);
}

struct resolver *resolver_start(struct loop *l, const struct address *address, resolver_done *done,
                                void *ctx)
{
    struct resolver *r = NEW(struct resolver);
    pthread_mutex_init(&r->lock, NULL);
    r->address = *address;
    r->loop = l;
    r->done = done;
    r->ctx = ctx;
    loop_on_wake(l, on_wake, r);

    pthread_t thread;
    int failed = thread_start(thread_main, r, &thread);
    if (failed != 0) {
        fail_to_start(r, failed);
    } else {
        pthread_detach(thread);
    }
    return r;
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
    if (finished) {
        free_resolver(r);
    }
}
