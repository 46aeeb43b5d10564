/* Methods that act on a running app. They validate their parameters and pass them, with the caller's
 * identity, to the app manager (lua/moonkeeper/apps) on the target member. */
#include "auth/actions.h"
#include "base/min.h"
#include "node/api/handlers.h"
#include "node/api/methods.h"
#include "node/node_internal.h"
#include "wire/map.h"
#include "wire/writer.h"

enum { PARAMS_BYTES_MAX = 32 << 10 };

struct app_request {
    struct bytes member, app;
    struct bytes text;   /* name of a command or a hook, or source code */
    struct bytes args;   /* MessagePack array of strings, or empty */
    struct bytes bundle; /* encoded version of an app, or empty */
    bool is_fresh;
    bool has_after;
    uint64_t after; /* reload count */
    uint64_t index; /* of a log entry */
    uint64_t timeout_us;
};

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

static void send_request(const struct call *c, struct params *p, const struct app_request *q)
{
    if (c->params.size - q->bundle.size > PARAMS_BYTES_MAX) {
        call_reply_status(c, ERR_TOO_LARGE, "the input for an app must not exceed 32 KiB");
        return;
    }
    if (!params_end(p)) {
        call_reject_params(c, NULL);
        return;
    }
    struct buffer params = {0};
    write_array(&params, 2);
    write_str(&params, q->member);
    write_request(&params, q, c->caller->user != NULL ? c->caller->user : &user_owner);
    const struct relay_options options = {
        .timeout_us = q->timeout_us, .has_effects = (c->method->flags & METHOD_ACTS_ON_APP) != 0};
    script_messages_relay(c->n, c->method->name, buffer_bytes(&params), options, c->caller);
    buffer_close(&params);
}

void method_app_read(const struct call *c, struct params *p)
{
    struct app_request q = read_target(c, p);
    if (params_next(p)) {
        q.text = read_str_or_bin(&p->r, SCRIPT_NAME_MAX - 1);
    }
    q.args = read_arguments(p);
    q.timeout_us = params_timeout_us(p);
    send_request(c, p, &q);
}

void method_app_call(const struct call *c, struct params *p)
{
    struct app_request q = read_target(c, p);
    q.text = params_text(p, SCRIPT_NAME_MAX - 1);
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
    q.after = q.has_after ? read_u64(&p->r) : 0;
    q.timeout_us = params_timeout_us(p);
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
    q.index = params_next(p) ? read_u64(&p->r) : 0;
    if (q.index == 0 || q.index > INT64_MAX) {
        reader_fail(&p->r, ERR_INVALID);
    }
    if (params_next(p)) {
        q.text = read_str_or_bin(&p->r, SCRIPT_NAME_MAX - 1);
    }
    q.timeout_us = params_timeout_us(p);
    send_request(c, p, &q);
}
