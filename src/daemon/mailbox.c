#include "daemon/mailbox.h"

#include <stdlib.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/queue.h"

enum { ITEMS_MAX = 1 << 16 }; /* exceeds the maximum number of concurrent requests */

struct mailbox {
    struct loop *loop;
    struct mailbox_callbacks callbacks;
    LIST_HEAD(, mailbox_item) pending;
    struct queue completed;
};

static void wake_loop(void *ctx)
{
    struct mailbox *m = ctx;
    loop_wake(m->loop);
}

static void drain(void *ctx)
{
    struct mailbox *m = ctx;
    struct mailbox_item *item;
    while ((item = queue_pop(&m->completed)) != NULL) {
        LIST_REMOVE(item, link);
        m->callbacks.on_reply(m->callbacks.ctx, item);
    }
}

struct mailbox *mailbox_new(struct loop *loop, const struct mailbox_callbacks *callbacks)
{
    struct mailbox *m = NEW(struct mailbox);
    m->loop = loop;
    m->callbacks = *callbacks;
    LIST_INIT(&m->pending);
    queue_init(&m->completed, ITEMS_MAX, wake_loop, m);
    loop_on_wake(loop, drain, m);
    return m;
}

void mailbox_free(struct mailbox *m)
{
    if (m == NULL) {
        return;
    }
    drain(m);
    struct mailbox_item *item;
    while ((item = LIST_FIRST(&m->pending)) != NULL) {
        LIST_REMOVE(item, link);
        m->callbacks.on_cancel(m->callbacks.ctx, item);
        item->mailbox = NULL;
    }
    loop_on_wake_remove(m->loop, drain, m);
    queue_close(&m->completed);
    free(m);
}

void mailbox_register(struct mailbox *m, struct mailbox_item *item)
{
    item->mailbox = m;
    LIST_INSERT_HEAD(&m->pending, item, link);
}

bool mailbox_put(struct mailbox_item *item)
{
    if (item->mailbox == NULL) {
        return false;
    }
    bool queued = queue_push(&item->mailbox->completed, item);
    ASSERT(queued);
    return true;
}
