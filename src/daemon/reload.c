#include "daemon/reload.h"

#include <stdlib.h>

#include "base/alloc.h"
#include "daemon/mailbox.h"
#include "daemon/scripts.h"
#include "wire/writer.h"

struct reload_request {
    struct mailbox_item item; /* must be first */
    struct rpc_call *call;    /* NULL for SIGHUP, and when suspending or resuming */
    struct buffer restart;    /* MessagePack array of the settings that require a restart */
    bool force;               /* see struct script_reload */
    enum err err;
    char *message;      /* or NULL */
    struct buffer apps; /* the script host's result, in MessagePack */
};

struct daemon_reload {
    struct daemon_reload_options options;
    struct mailbox *replies; /* from the script host */
    uint32_t pending;        /* Reloads that the host has not answered yet. */
    bool suspended;          /* All apps are unloaded, or being unloaded. */
};

static void free_request(struct reload_request *request)
{
    free(request->message);
    buffer_close(&request->restart);
    buffer_close(&request->apps);
    free(request);
}

/* Logs a failure, and answers the call if there is one. */
static void report_outcome(struct daemon_reload *r, const struct reload_request *request)
{
    if (request->err != ERR_OK) {
        log_error(r->options.log, "reload rejected",
                  log_text("err", request->message != NULL ? request->message
                                                           : err_message(request->err)));
    }
    if (request->call == NULL) {
        return;
    }
    if (request->err != ERR_OK) {
        rpc_fail(request->call, request->err, request->message, NULL, (struct bytes){0});
        return;
    }
    struct buffer result = {0};
    write_map(&result, 2);
    write_text(&result, "apps");
    write_raw(&result, buffer_bytes(&request->apps));
    write_text(&result, "restart");
    write_raw(&result, buffer_bytes(&request->restart));
    rpc_reply(request->call, buffer_bytes(&result));
    buffer_close(&result);
}

/* Runs on the script thread, or on the loop when the host is freed after daemon_reload_free(). */
static void on_done(void *ctx, enum err err, const char *message, struct bytes results)
{
    struct reload_request *request = ctx;
    request->err = err;
    request->message = message != NULL ? alloc_string(message) : NULL;
    buffer_add_bytes(&request->apps, results);
    if (!mailbox_put(&request->item)) {
        free_request(request);
    }
}

static void on_reply(void *ctx, struct mailbox_item *item_take)
{
    struct daemon_reload *r = ctx;
    struct reload_request *request = (struct reload_request *)item_take;
    r->pending--;
    report_outcome(r, request);
    free_request(request);
}

static void on_cancel(void *ctx, struct mailbox_item *item)
{
    (void)ctx;
    struct rpc_call *call = ((struct reload_request *)item)->call;
    if (call != NULL) {
        rpc_fail(call, ERR_SHUTDOWN, NULL, NULL, (struct bytes){0});
    }
}

struct daemon_reload *daemon_reload_new(const struct daemon_reload_options *options)
{
    struct daemon_reload *r = NEW(struct daemon_reload);
    r->options = *options;
    r->replies = mailbox_new(
        options->loop,
        &(struct mailbox_callbacks){.ctx = r, .on_reply = on_reply, .on_cancel = on_cancel});
    return r;
}

void daemon_reload_free(struct daemon_reload *r)
{
    if (r != NULL) {
        mailbox_free(r->replies);
        free(r);
    }
}

/* Logs the changed settings that require a restart, and writes them to out as an array. */
static void report_changed_settings(struct daemon_reload *r, const struct config *fresh,
                                    struct buffer *out)
{
    const char *names[CONFIG_CHANGES_MAX];
    uint32_t count = config_changes(r->options.config, fresh, names);
    write_array(out, count);
    for (uint32_t i = 0; i < count; i++) {
        write_text(out, names[i]);
        log_warn(r->options.log, "setting changed; restart required", log_text("key", names[i]));
    }
}

/* Passes a request to the script host. A NULL config unloads all apps. */
static void submit(struct daemon_reload *r, const struct config *config,
                   struct reload_request *request_take)
{
    r->pending++;
    mailbox_register(r->replies, &request_take->item);
    daemon_scripts_reload(r->options.scripts, config, request_take->force, on_done, request_take);
}

void daemon_reload_suspend(struct daemon_reload *r, bool suspended)
{
    if (suspended == r->suspended || r->pending > 0) {
        return;
    }
    r->suspended = suspended;
    if (suspended) {
        submit(r, NULL, NEW(struct reload_request));
    } else {
        daemon_reload_start(r, NULL, false);
    }
}

void daemon_reload_start(struct daemon_reload *r, struct rpc_call *call, bool force)
{
    struct reload_request *request = NEW(struct reload_request);
    struct config fresh = {0};
    struct errmsg errmsg = {""};
    request->call = call;
    request->force = force;
    if (r->suspended) {
        request->err =
            err_format(&errmsg, ERR_STUCK,
                       "cannot reload apps: the node is quarantined. See moonkeeper status");
    } else {
        request->err = r->options.source->read(r->options.source->ctx, &fresh, &errmsg);
    }
    if (request->err == ERR_OK) {
        report_changed_settings(r, &fresh, &request->restart);
        submit(r, &fresh, request);
    } else {
        request->message = alloc_string(errmsg.text);
        report_outcome(r, request);
        free_request(request);
    }
    config_close(&fresh);
}
