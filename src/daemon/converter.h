/* Runs large JSON conversions on a separate thread. Converting a megabyte can take hundreds of
 * milliseconds, which would delay heartbeats. The thread starts on first use. All functions must be
 * called from the event loop. */
#ifndef MK_DAEMON_CONVERTER_H
#define MK_DAEMON_CONVERTER_H

#include "auth/budget.h"
#include "base/bytes.h"
#include "node/node.h"
#include "os/loop.h"

struct converter;

struct conversion {
    struct budget_account *account; /* charged while the conversion is queued or running */
    struct bytes input;             /* borrowed until converter_run() returns */
    /* Runs on either thread, so it must use only its arguments. */
    enum err (*convert)(struct bytes input, struct buffer *output, struct errmsg *errmsg);
    /* Receives the output or the error, exactly once, on the loop. Additional errors: BUSY (cannot
     * start the thread), SHUTDOWN (the node may already be freed). */
    node_reply_fn done;
    void *ctx;
};

struct converter *converter_new(struct loop *loop, struct node *node);
/* Fails all unfinished conversions with ERR_SHUTDOWN. */
void converter_free(struct converter *c);
/* Starts a conversion. A small one completes before this function returns. */
void converter_run(struct converter *c, const struct conversion *conversion);
/* For node_caller.can_receive: returns false while the user has too much input queued. The
 * converter calls node_drained() when that may have changed. */
bool converter_has_capacity(const struct converter *c, const struct budget_account *account);

#endif
