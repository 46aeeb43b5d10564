#include "daemon/clients.h"

#include <string.h>

#include "daemon/invitation.h"
#include "wire/reader.h"
#include "wire/writer.h"

const struct node_method daemon_methods[] = {
    {"login", NULL, "token; or public key, signature", "{user, permissions}",
     "authenticate this connection with a bearer token, or with a signature of the TLS session",
     NULL, 0},
    {"reload", "admin", "force?", "{apps, restart}", "reload this node's apps", NULL,
     METHOD_INTERNAL},
    {0},
};

/* The callbacks of struct node_caller follow. Their ctx is the struct rpc_call. */
static void on_reply(void *ctx, const struct node_reply *reply)
{
    struct rpc_call *call = ctx;
    if (reply->err == ERR_OK) {
        rpc_reply(call, reply->result);
    } else {
        rpc_fail(call, reply->err, reply->message, reply->leader, reply->result);
    }
}

static bool can_send_reply(void *ctx)
{
    return rpc_call_can_reply(ctx);
}

static bool is_disconnected(void *ctx)
{
    return !rpc_call_connected(ctx);
}

static bool is_closing(void *ctx)
{
    return rpc_call_is_closing(ctx);
}

static void on_wait(void *ctx)
{
    rpc_call_set_waiting(ctx);
}

/* Makes the node cancel the waiting reads of the client. ctx is the node. */
static void on_disconnect(void *ctx, struct rpc_call *call)
{
    (void)call;
    node_review_reads(ctx);
}

static void reject(struct rpc_call *call, enum err e, const char *message)
{
    rpc_fail(call, e, message, NULL, (struct bytes){0});
}

static void log_in(struct daemon_clients *c, struct rpc_call *call, struct bytes params)
{
    struct user user = {0};
    struct errmsg errmsg = {""};
    enum err e = daemon_access_log_in(c->access, call, params, &user, &errmsg);
    if (e == ERR_OK && !rpc_call_admit(call)) {
        e = err_format(&errmsg, ERR_BUSY, SHARE_EXCEEDED("connections"));
    }
    rpc_call_set_login_postponed(call, e == ERR_BUSY);
    if (e != ERR_OK) {
        reject(call, e, errmsg.text);
        return;
    }
    struct buffer result = {0};
    write_map(&result, 2);
    write_text(&result, "user");
    write_str(&result, user.name);
    write_text(&result, "permissions");
    write_raw(&result, user.permissions);
    rpc_reply(call, buffer_bytes(&result));
    buffer_close(&result);
}

static void start_reload(struct daemon_clients *c, struct rpc_call *call, struct bytes params,
                         const struct user *user)
{
    struct errmsg errmsg = {""};
    enum err e = user_require(user, "admin", (struct bytes){0}, &errmsg);
    if (e != ERR_OK) {
        node_record_denial(c->access->node, "reload", user, errmsg.text);
        reject(call, e, errmsg.text);
        return;
    }
    struct reader r = reader_of(params);
    bool force = read_array(&r) > 0 && read_bool(&r);
    if (reader_end(&r) != ERR_OK) {
        reject(call, ERR_INVALID, "cannot reload apps: the only parameter is the boolean force");
        return;
    }
    node_record_admin_request(c->access->node, "reload", user);
    daemon_reload_start(c->reload, call, force);
}

/* Finds the user of a call. Errors: see daemon_access_rpc(); BUSY after a postponed login. */
static enum err authenticate(struct daemon_clients *c, struct rpc_call *call, struct user *user,
                             struct errmsg *errmsg)
{
    enum err e = c->is_for_jobs ? daemon_access_job(c->access, call, user, errmsg)
                                : daemon_access_rpc(c->access, call, c->is_local, user, errmsg);
    if (e == ERR_DENIED) { /* The token has been revoked since the login. */
        node_record_refused_credential(c->access->node, rpc_call_client(call), errmsg->text);
    }
    /* A client may send requests without awaiting the reply to its login. If that was BUSY, a
     * request without permissions must be retried too, and not denied. */
    if (e == ERR_OK && user->permissions.size == 0 && rpc_call_is_login_postponed(call)) {
        e = err_format(errmsg, ERR_BUSY, RPC_LOGIN_POSTPONED);
    }
    user->address =
        bytes_of_string(c->is_local || c->is_for_jobs ? "local" : rpc_call_client(call));
    return e;
}

static void call_node(struct daemon_clients *c, struct rpc_call *call, struct bytes method,
                      struct bytes params, const struct user *user)
{
    const struct node_caller caller = {.reply = on_reply,
                                       .ctx = call,
                                       .can_receive = can_send_reply,
                                       .is_disconnected = is_disconnected,
                                       .is_closing = is_closing,
                                       .on_wait = on_wait,
                                       .user = user,
                                       .account = rpc_call_account(call)};
    rpc_call_on_disconnect(call, on_disconnect, c->access->node);
    node_call_from(c->access->node, method, params, &caller);
}

/* Verifies the invitation of a joining host, and calls the node with the verified parameters. */
static void request_join(struct daemon_clients *c, struct rpc_call *call, struct bytes method,
                         struct bytes params, const struct user *user)
{
    struct buffer join_params = {0};
    struct errmsg errmsg = {""};
    enum err e = invitation_authenticate(call, params, &join_params, &errmsg);
    if (e == ERR_OK) {
        call_node(c, call, method, buffer_bytes(&join_params), user);
    } else {
        node_record_refused_credential(c->access->node, rpc_call_client(call), errmsg.text);
        reject(call, e, errmsg.text);
    }
    buffer_close(&join_params);
}

void daemon_clients_on_request(void *ctx, struct rpc_call *call, struct bytes method,
                               struct bytes params)
{
    struct daemon_clients *c = ctx;
    if (bytes_is(method, "login")) {
        log_in(c, call, params);
        return;
    }
    struct user user = {0};
    struct errmsg errmsg = {""};
    enum err e = authenticate(c, call, &user, &errmsg);
    if (e != ERR_OK) {
        reject(call, e, errmsg.text);
    } else if (bytes_is(method, "reload")) {
        start_reload(c, call, params, &user);
    } else if (bytes_is(method, "members_join")) {
        request_join(c, call, method, params, &user);
    } else {
        call_node(c, call, method, params, &user);
    }
}

void daemon_clients_on_drain(void *ctx)
{
    const struct daemon_clients *c = ctx;
    node_drained(c->access->node);
}
