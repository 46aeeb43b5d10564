/* Delivers replies from the script thread to the event loop. The requester may close before a reply
 * arrives.
 *
 * Each request embeds a mailbox_item. The script thread owns the request until mailbox_put()
 * succeeds; ownership then passes to on_reply(). */
#ifndef MK_DAEMON_MAILBOX_H
#define MK_DAEMON_MAILBOX_H

#include <stdbool.h>
#include <sys/queue.h>

#include "os/loop.h"

struct mailbox;

struct mailbox_item {
    LIST_ENTRY(mailbox_item) link;
    struct mailbox *mailbox; /* NULL once the mailbox has been freed */
};

struct mailbox_callbacks {
    void *ctx;
    /* Called on the loop when a reply arrives. Takes ownership of the item. */
    void (*on_reply)(void *ctx, struct mailbox_item *item_take);
    /* Called by mailbox_free() for each item without a reply. It must not free the item, which the
     * script host still owns. */
    void (*on_cancel)(void *ctx, struct mailbox_item *item);
};

struct mailbox *mailbox_new(struct loop *loop, const struct mailbox_callbacks *callbacks);
/* Delivers queued replies, cancels the rest and frees the mailbox. The script thread must have
 * stopped, because mailbox_put() takes no lock. Accepts NULL. */
void mailbox_free(struct mailbox *m);
/* Registers an item. Call before submitting the request. */
void mailbox_register(struct mailbox *m, struct mailbox_item *item);
/* Queues a reply from the script thread. Returns false if the mailbox has been freed, and the
 * caller then keeps ownership. That happens on the loop, when freeing the script host completes its
 * requests. */
bool mailbox_put(struct mailbox_item *item);

#endif
