#include "node/api/call.h"

#include <stdio.h>

#include "node/api/methods.h"
#include "node/node_internal.h"

void call_reply(const struct call *c, const struct node_reply *r)
{
    if (r->err == ERR_DENIED && c->caller->user != NULL) {
        node_record_denial(c->n, c->method != NULL ? c->method->name : "(unknown)", c->caller->user,
                           r->message);
    }
    node_reply_later(c->n, c->caller->reply, c->caller->ctx, r);
}

void call_reply_status(const struct call *c, enum err err, const char *message)
{
    call_reply(c, &(struct node_reply){.err = err, .message = message});
}

void call_reject_params(const struct call *c, const char *message)
{
    struct errmsg errmsg;
    err_format(&errmsg, ERR_INVALID, "%s takes %s", c->method->name,
               *c->method->params != 0 ? c->method->params : "no parameters");
    call_reply_status(c, ERR_INVALID, message != NULL ? message : errmsg.text);
}

void call_reply_buffer(const struct call *c, struct buffer *result)
{
    call_reply(c, &(struct node_reply){.err = ERR_OK, .result = buffer_bytes(result)});
    buffer_close(result);
}

bool call_find_member(const struct call *c, struct bytes name, raft_id *out)
{
    *out = 0;
    if (name.size == 0) {
        return true;
    }
    const struct membership *members = members_current(c->n);
    for (uint32_t i = 0; i < members->count; i++) {
        if (bytes_is(name, members->at[i].name)) {
            *out = members->at[i].id;
            return true;
        }
    }
    char message[MEMBER_NAME_MAX + 64];
    snprintf(message, sizeof message, "unknown member \"%.*s\"", (int)name.size,
             (const char *)name.data);
    call_reply_status(c, ERR_NOT_FOUND, message);
    return false;
}
