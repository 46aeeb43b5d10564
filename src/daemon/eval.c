#include "daemon/eval.h"

#include <stdlib.h>

#include "base/alloc.h"
#include "daemon/mailbox.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum { SOURCE_BYTES_MAX = 1 << 20 };

/* One call. daemon/mailbox.h describes which thread owns it. */
struct evaluation {
    struct mailbox_item item; /* must be first */
    struct rpc_call *call;
    enum err err;
    char *message; /* or NULL */
    struct buffer results;
};

struct daemon_eval {
    struct script_host *host;
    struct mailbox *replies; /* from the script host */
};

static void free_evaluation(struct evaluation *e)
{
    free(e->message);
    buffer_close(&e->results);
    free(e);
}

/* Runs on the script thread, or on the loop when the host is freed after daemon_eval_free(). */
static void on_done(void *ctx, enum err err, const char *message, struct bytes results)
{
    struct evaluation *e = ctx;
    e->err = err;
    e->message = message != NULL ? alloc_string(message) : NULL;
    buffer_add_bytes(&e->results, results);
    if (!mailbox_put(&e->item)) {
        free_evaluation(e);
    }
}

static void on_reply(void *ctx, struct mailbox_item *item_take)
{
    (void)ctx;
    struct evaluation *e = (struct evaluation *)item_take;
    if (e->err == ERR_OK) {
        rpc_reply(e->call, buffer_bytes(&e->results));
    } else {
        rpc_fail(e->call, e->err, e->message, NULL, (struct bytes){0});
    }
    free_evaluation(e);
}

static void on_cancel(void *ctx, struct mailbox_item *item)
{
    (void)ctx;
    rpc_fail(((struct evaluation *)item)->call, ERR_SHUTDOWN, NULL, NULL, (struct bytes){0});
}

struct daemon_eval *daemon_eval_new(struct loop *loop, struct script_host *host)
{
    struct daemon_eval *d = NEW(struct daemon_eval);
    d->host = host;
    d->replies = mailbox_new(
        loop, &(struct mailbox_callbacks){.on_reply = on_reply, .on_cancel = on_cancel});
    return d;
}

void daemon_eval_free(struct daemon_eval *d)
{
    if (d != NULL) {
        mailbox_free(d->replies);
        free(d);
    }
}

void daemon_eval_submit(struct daemon_eval *d, struct rpc_call *call, struct bytes params)
{
    struct reader r = reader_of(params);
    uint32_t count = read_array(&r);
    struct bytes source = read_str_or_bin(&r, SOURCE_BYTES_MAX);
    if (count == 0 || r.err != ERR_OK) {
        rpc_fail(call, ERR_INVALID, "eval requires Lua source, followed by its arguments", NULL,
                 (struct bytes){0});
        return;
    }
    struct buffer args = {0};
    write_array(&args, count - 1);
    write_raw(&args, bytes_of(r.at, reader_left(&r)));
    struct evaluation *e = NEW(struct evaluation);
    e->call = call;
    mailbox_register(d->replies, &e->item);
    const struct script_eval eval = {
        .source = source, .args = buffer_bytes(&args), .done = on_done, .ctx = e};
    script_host_eval(d->host, &eval);
    buffer_close(&args);
}
