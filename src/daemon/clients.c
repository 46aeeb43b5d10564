#include "daemon/clients.h"

#include <string.h>

#include "wire/writer.h"

const struct node_method daemon_methods[] = {
    {"login", NULL, "token; or public key, signature", "{user, rights}",
     "authenticate this connection with a bearer token, or with a signature of the TLS session",
     NULL, 0},
    {"reload", "admin", "", "{apps, restart}", "load the scripts of this node anew", NULL, 0},
    {0},
};

static void answer_call(void *ctx, const struct node_reply *reply)
{
    struct rpc_call *call = ctx;
    if (reply->err == ERR_OK) {
        rpc_reply(call, reply->result);
    } else {
        rpc_fail(call, reply->err, reply->message, reply->leader, reply->result);
    }
}

static bool takes_answer(void *ctx)
{
    return rpc_call_takes_answer(ctx);
}

static bool is_gone(void *ctx)
{
    return !rpc_call_connected(ctx);
}

static bool is_closing(void *ctx)
{
    return rpc_call_is_closing(ctx);
}

static void on_disconnect(void *ctx, struct rpc_call *call)
{
    (void)call;
    node_review_reads(ctx);
}

static void refuse(struct rpc_call *call, enum err e, const char *message)
{
    rpc_fail(call, e, message, NULL, (struct bytes){0});
}

static void log_in(struct daemon_clients *c, struct rpc_call *call, struct bytes params)
{
    struct user user = {0};
    struct why why = {""};
    enum err e = daemon_access_log_in(c->access, call, params, &user, &why);
    if (e != ERR_OK) {
        refuse(call, e, why.text);
        return;
    }
    if (!rpc_call_admit(call)) {
        refuse(call, ERR_BUSY, SHARE_EXCEEDED("connections"));
        return;
    }
    struct buffer result = {0};
    write_map(&result, 2);
    write_text(&result, "user");
    write_str(&result, user.name);
    write_text(&result, "rights");
    write_raw(&result, user.rights);
    rpc_reply(call, buffer_bytes(&result));
    buffer_close(&result);
}

void daemon_clients_ask(void *ctx, struct rpc_call *call, struct bytes method, struct bytes params)
{
    struct daemon_clients *c = ctx;
    struct user user = {0};
    struct why why = {""};
    if (bytes_is(method, "login")) {
        log_in(c, call, params);
        return;
    }
    enum err e = daemon_access_rpc(c->access, call, c->is_local, &user, &why);
    bool reloads = bytes_is(method, "reload");
    if (e == ERR_OK && reloads) {
        e = user_require(&user, "admin", (struct bytes){0}, &why);
    }
    if (e != ERR_OK) {
        refuse(call, e, why.text);
    } else if (reloads) {
        daemon_reload_ask(c->reload, call);
    } else {
        const struct node_caller caller = {.reply = answer_call,
                                           .ctx = call,
                                           .takes = takes_answer,
                                           .is_gone = is_gone,
                                           .is_closing = is_closing,
                                           .user = &user};
        rpc_call_on_disconnect(call, on_disconnect, c->access->node);
        node_call_from(c->access->node, method, params, &caller);
    }
}

void daemon_clients_drained(void *ctx)
{
    const struct daemon_clients *c = ctx;
    node_drained(c->access->node);
}
