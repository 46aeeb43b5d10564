/* What scripts ask of their node: the methods, and what only scripts need. */
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "node/node_internal.h"
#include "rights/token.h"
#include "wire/reader.h"
#include "wire/writer.h"

struct asking { /* a script, that waits for the answer */
    struct script_host *host;
    uint64_t id;
};

static void answer_script(void *ctx, const struct node_reply *reply)
{
    struct asking *c = ctx;
    script_host_reply(c->host, c->id, reply->err, reply->message, slice_copy(reply->result));
    free(c);
}

static void resume_feed(struct node *n, const struct script_request *request)
{
    struct reader r = reader_of(slice_bytes(request->params));
    read_array_of(&r, 2);
    uint64_t from = read_u64(&r);
    uint64_t feed = read_u64(&r);
    enum err err = reader_end(&r);
    if (err == ERR_OK) {
        feed_resume(n, from, feed);
    }
    script_host_reply(n->scripts, request->id, err, NULL, (struct slice){0});
}

/* Whose token is it? [token] -> name */
static void find_user(struct node *n, const struct script_request *request)
{
    struct reader r = reader_of(slice_bytes(request->params));
    uint8_t hash[TOKEN_HASH_BYTES];
    struct user user = {0};
    struct why why = {""};
    struct buffer name = {0};
    read_array_of(&r, 1);
    token_hash(read_str_or_bin(&r, SIZE_MAX), hash);
    enum err e = reader_end(&r);
    e = e != ERR_OK ? e : node_find_user(n, hash, &user, &why);
    if (e == ERR_OK) {
        write_str(&name, user.name);
    }
    script_host_reply(n->scripts, request->id, e, why.text, slice_copy(buffer_bytes(&name)));
    buffer_close(&name);
}

/* Finds the user whose permissions apply to a request. A named user is looked up every time, because
 * a timer can outlive it. Errors: DENIED, those of users_find_by_name(). */
static enum err authorize(struct node *n, const struct script_request *request, struct user *out,
                          struct why *why)
{
    struct reader r = reader_of(slice_bytes(request->asker));
    read_array_of(&r, 2);
    *out = (struct user){.name = read_str_or_bin(&r, SIZE_MAX)};
    out->rights = read_raw(&r);
    enum err e = out->name.size > 0 ? users_find_by_name(n, out->name, out, why) : ERR_OK;
    if (e == ERR_OK && strcmp(request->method, "shutdown") == 0) {
        e = user_require(out, "admin", (struct bytes){0}, why);
    }
    return e;
}

/* user is NULL for a request with the script's own, unrestricted permissions. */
static void ask_for_script(struct node *n, const struct script_request *request,
                           const struct user *user)
{
    struct asking *c = NEW(struct asking);
    *c = (struct asking){.host = n->scripts, .id = request->id};
    struct bytes params = slice_bytes(request->params);
    if (strcmp(request->method, "cluster_call") == 0) {
        messages_call(n, params, answer_script, c);
    } else if (strcmp(request->method, "cluster_send") == 0) {
        messages_send(n, params, answer_script, c);
    } else {
        node_call_from(n, bytes_of_string(request->method), params,
                       &(struct node_caller){.reply = answer_script, .ctx = c, .user = user});
    }
}

void node_script_request(struct node *n, struct script_request *request_take)
{
    struct script_request *request = request_take;
    struct user user = {0};
    struct why why = {""};
    bool as_user = request->asker.size > 0;
    enum err e = as_user ? authorize(n, request, &user, &why) : ERR_OK;
    if (strcmp(request->method, "commit_resume") == 0) {
        resume_feed(n, request);
    } else if (strcmp(request->method, "leader_idle") == 0) {
        transfer_leader_idle(n);
        script_host_reply(n->scripts, request->id, ERR_OK, NULL, (struct slice){0});
    } else if (e != ERR_OK) {
        script_host_reply(n->scripts, request->id, e, why.text, (struct slice){0});
    } else if (strcmp(request->method, "shutdown") == 0) {
        if (n->ports.want_shutdown != NULL) {
            n->ports.want_shutdown(n->ports.ctx);
        }
        script_host_reply(n->scripts, request->id, ERR_OK, NULL, (struct slice){0});
    } else if (strcmp(request->method, "message_answer") == 0) {
        messages_answered(n, slice_bytes(request->params));
    } else if (strcmp(request->method, "user_of") == 0) {
        find_user(n, request);
    } else {
        ask_for_script(n, request, as_user ? &user : NULL);
    }
    script_request_free(request);
}
