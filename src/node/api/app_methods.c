/* Methods that act on a running app. They validate their parameters and pass them, with the caller's
 * identity, to the app manager (lua/moonkeeper/apps) on the target member. */
#include <stdlib.h>

#include "auth/actions.h"
#include "base/alloc.h"
#include "base/min.h"
#include "node/api/handlers.h"
#include "node/api/methods.h"
#include "node/node_internal.h"
#include "wire/map.h"
#include "wire/writer.h"

enum { PARAMS_BYTES_MAX = 32 << 10 };

/* The parameters of all these methods. Each method sets only the parameters that it has. */
struct app_request {
    struct bytes member, app;
    struct bytes text;   /* name of a command or a hook, or source code */
    struct bytes args;   /* MessagePack array of strings, or empty */
    struct bytes bundle; /* encoded version of an app, or empty */
    bool is_fresh;       /* the parameter `fresh` of app_restart */
    bool is_check;       /* The app only authorizes the command. */
    bool has_after;
    uint64_t after; /* app_reloads: a reload count, valid if has_after */
    uint64_t index; /* hook_skip: a log index */
    uint64_t timeout_us;
};

/* Reads the member and the app. The default member is the leader, or this node if there is none. */
static struct app_request read_target(const struct call *c, struct params *p)
{
    struct app_request q = {.member = bytes_of_string(members_name(c->n, raft_leader(c->n->raft)))};
    if (params_next(p)) {
        q.member = read_str_or_bin(&p->r, MEMBER_NAME_MAX);
    } else if (q.member.size == 0) {
        q.member = bytes_of_string(c->n->name);
    }
    q.app = params_text(p, SCRIPT_NAME_MAX - 1);
    return q;
}

/* Returns an optional array of strings in encoded form, after validating it with a copy of the
 * reader. */
static struct bytes read_arguments(struct params *p)
{
    enum { ARGUMENTS_MAX = 1024 };
    if (!params_next(p)) {
        return (struct bytes){0};
    }
    struct reader r = p->r;
    uint32_t count = read_array(&r);
    for (uint32_t i = 0; i < min_u64(count, ARGUMENTS_MAX); i++) {
        (void)read_str_or_bin(&r, PARAMS_BYTES_MAX);
    }
    if (r.err != ERR_OK || count > ARGUMENTS_MAX) {
        reader_fail(&p->r, ERR_INVALID);
    }
    return read_raw(&p->r);
}

static void write_request(struct buffer *out, const struct app_request *q, const struct user *user)
{
    struct open_map map = map_begin(out);
    write_text(out, "app");
    write_str(out, q->app);
    write_text(out, "text");
    write_str(out, q->text);
    if (q->args.size > 0) {
        write_text(out, "args");
        write_raw(out, q->args);
    }
    write_text(out, "bundle");
    write_bin(out, q->bundle);
    write_bool_field(out, "is_fresh", q->is_fresh);
    write_bool_field(out, "is_check", q->is_check);
    if (q->has_after) {
        write_u64_field(out, "after", q->after);
    }
    write_u64_field(out, "index", q->index);
    write_u64_field(out, "timeout_ms", q->timeout_us / 1000);
    write_text(out, "user");
    write_str(out, admin_action_user_name(user));
    write_text(out, "permissions");
    write_bin(out, user->permissions);
    map_end(map);
}

static void write_params(const struct call *c, const struct app_request *q, struct buffer *out)
{
    write_array(out, 2);
    write_str(out, q->member);
    write_request(out, q, c->caller->user != NULL ? c->caller->user : &user_owner);
}

/* A command that waits for its app to authorize it. */
struct unchecked_command {
    struct node *n;
    const char *method;
    struct buffer params;
    struct relay_options options;
    uint64_t until_us;
    struct node_caller caller;
};

static void on_checked(void *ctx, const struct node_reply *reply)
{
    struct unchecked_command *u = ctx;
    const uint64_t now_us = node_now(u->n);
    if (reply->err == ERR_TIMEOUT || (reply->err == ERR_OK && now_us >= u->until_us)) {
        /* The command was not sent. Report BUSY, because the audit trail would record a TIMEOUT as
         * a request that may have had an effect. */
        node_reply(u->n, u->caller.reply, u->caller.ctx,
                   &(struct node_reply){
                       .err = ERR_BUSY,
                       .message = "the app did not answer in time; the command has not run"});
    } else if (reply->err != ERR_OK) {
        node_reply(u->n, u->caller.reply, u->caller.ctx, reply);
    } else {
        u->options.timeout_us = u->until_us - now_us;
        script_messages_relay(u->n, u->method, buffer_bytes(&u->params), u->options, &u->caller);
    }
    buffer_close(&u->params);
    free(u);
}

/* Only the app knows the permission of a command. If an unauthorized request timed out, the audit
 * trail would record it as an action that may have happened. The app is therefore asked first, and
 * on_checked() sends the command only if it is authorized. */
static void send_after_check(const struct call *c, struct app_request q,
                             struct relay_options options)
{
    struct unchecked_command *u = NEW(struct unchecked_command);
    *u = (struct unchecked_command){.n = c->n,
                                    .method = c->method->name,
                                    .options = options,
                                    .until_us = node_now(c->n) + q.timeout_us,
                                    .caller = {.reply = c->caller->reply, .ctx = c->caller->ctx}};
    write_params(c, &q, &u->params);
    struct buffer params = {0};
    q.is_check = true;
    options.has_effects = false;
    write_params(c, &q, &params);
    script_messages_relay(c->n, u->method, buffer_bytes(&params), options,
                          &(struct node_caller){.reply = on_checked, .ctx = u});
    buffer_close(&params);
}

/* Checks the parameters that the handler has read, and relays the request. A bundle does not count
 * toward PARAMS_BYTES_MAX, because it has its own limit. */
static void send_request(const struct call *c, struct params *p, const struct app_request *q)
{
    if (c->params.size - q->bundle.size > PARAMS_BYTES_MAX) {
        struct errmsg errmsg;
        err_format(&errmsg, ERR_TOO_LARGE,
                   "the input for an app has %zu bytes, and must not exceed 32 KiB",
                   c->params.size - q->bundle.size);
        call_reply_status(c, ERR_TOO_LARGE, errmsg.text);
        return;
    }
    if (!params_end(p)) {
        call_reject_params(c, NULL);
        return;
    }
    const struct user *user = c->caller->user;
    const struct relay_options options = {.timeout_us = q->timeout_us,
                                          .user = share_id_of(user),
                                          .has_effects =
                                              (c->method->flags & METHOD_ACTS_ON_APP) != 0};
    const bool may_be_denied =
        user != NULL && !user_has_permission(user, "admin", (struct bytes){0});
    if (options.has_effects && may_be_denied) {
        send_after_check(c, *q, options);
        return;
    }
    struct buffer params = {0};
    write_params(c, q, &params);
    script_messages_relay(c->n, c->method->name, buffer_bytes(&params), options, c->caller);
    buffer_close(&params);
}

void method_app_command(const struct call *c, struct params *p)
{
    struct app_request q = read_target(c, p);
    if (params_next(p)) {
        q.text = read_str_or_bin(&p->r, SCRIPT_NAME_MAX - 1);
    }
    q.args = read_arguments(p);
    q.timeout_us = params_timeout_us(p);
    send_request(c, p, &q);
}

void method_app_console(const struct call *c, struct params *p)
{
    struct app_request q = read_target(c, p);
    q.text = params_text(p, PARAMS_BYTES_MAX);
    q.timeout_us = params_timeout_us(p);
    send_request(c, p, &q);
}

void method_app_check(const struct call *c, struct params *p)
{
    struct app_request q = read_target(c, p);
    q.bundle = params_text(p, SCRIPT_MESSAGE_BYTES_MAX);
    q.timeout_us = params_timeout_us(p);
    send_request(c, p, &q);
}

void method_app_reloads(const struct call *c, struct params *p)
{
    struct app_request q = {.member = bytes_of_string(c->n->name), .has_after = params_next(p)};
    if (q.has_after) {
        q.after = read_u64(&p->r);
    }
    q.timeout_us = params_timeout_us(p);
    send_request(c, p, &q);
}

void method_app_scrub(const struct call *c, struct params *p)
{
    const struct app_request q = {.member = bytes_of_string(c->n->name),
                                  .timeout_us = params_timeout_us(p)};
    send_request(c, p, &q);
}

void method_app_restart(const struct call *c, struct params *p)
{
    struct app_request q = read_target(c, p);
    q.is_fresh = params_next(p) && read_bool(&p->r);
    q.timeout_us = params_timeout_us(p);
    send_request(c, p, &q);
}

void method_hook_skip(const struct call *c, struct params *p)
{
    struct app_request q = read_target(c, p);
    q.index = params_optional_u64(p);
    if (q.index == 0 || q.index > INT64_MAX) { /* The index becomes a Lua integer. */
        reader_fail(&p->r, ERR_INVALID);
    }
    if (params_next(p)) {
        q.text = read_str_or_bin(&p->r, SCRIPT_NAME_MAX - 1);
    }
    q.timeout_us = params_timeout_us(p);
    send_request(c, p, &q);
}
