#include "node/api/methods.h"

#include <stdio.h>
#include <string.h>

#include "auth/token.h"
#include "base/alloc.h"
#include "node/api/params.h"
#include "node/apply/fence_check.h"
#include "node/node_internal.h"
#include "wire/reader.h"
#include "wire/view.h"
#include "wire/writer.h"

enum {
    DEFAULT_SNAPSHOT_TIMEOUT_MS = 60000,
    DEFAULT_INVITATION_MINUTES = 24 * 60,
    INVITATION_MINUTES_MAX = 366 * 24 * 60,
    STATUS_TIMEOUT_US = 1000000,
};

struct call {
    struct node *n;
    const struct node_caller *caller;
    const struct node_method *method;
    struct bytes params;
};

static void send_reply(const struct call *c, const struct node_reply *r)
{
    node_reply_later(c->n, c->caller->reply, c->caller->ctx, r);
}

static void reply_status(const struct call *c, enum err err, const char *message)
{
    send_reply(c, &(struct node_reply){.err = err, .message = message});
}

/* Replies with ERR_INVALID and the given message, or the parameter synopsis if message is NULL. */
static void reject_params(const struct call *c, const char *message)
{
    struct errmsg errmsg;
    err_format(&errmsg, ERR_INVALID, "%s takes %s", c->method->name,
               *c->method->params != 0 ? c->method->params : "no parameters");
    reply_status(c, ERR_INVALID, message != NULL ? message : errmsg.text);
}

static void reply_buffer(const struct call *c, struct buffer *result)
{
    send_reply(c, &(struct node_reply){.err = ERR_OK, .result = buffer_bytes(result)});
    buffer_close(result);
}

static const struct option_names propose_options = {
    {"timeout_ms", "forward", "batchable", "fence", "fence_key", "id"},
    "unknown option; valid options: timeout_ms, forward, batchable, fence, fence_key and id"};
static const struct option_names query_options = {
    {"timeout_ms", "read", "index", "changed_from"},
    "unknown option; valid options: timeout_ms, read, index and changed_from"};
static const struct option_names range_options = {
    {"timeout_ms", "read", "index"}, "unknown option; valid options: timeout_ms, read and index"};
static const struct option_names load_options = {
    {"timeout_ms", "forward"}, "unknown option; valid options: timeout_ms and forward"};

/* ---- Authorization --------------------------------------------------------------------------- */

/* Returns the caller's user name, which is empty for administrators and internal callers. */
static struct bytes user_name(const struct call *c)
{
    const struct user *u = c->caller->user;
    return u == NULL || user_has_permission(u, "admin", (struct bytes){0}) ? (struct bytes){0}
                                                                           : u->name;
}

/* Encodes [machine, name, args, user, credential]. The credential is used to reauthorize a query
 * that has blocked. */
static void write_query(const struct call *c, const struct machine_request *q, struct buffer *out)
{
    const struct user *u = c->caller->user;
    write_array(out, 5);
    write_str(out, q->machine);
    write_str(out, q->name);
    write_raw(out, q->args);
    write_str(out, user_name(c));
    write_str(out, u == NULL ? (struct bytes){0} : u->token.size > 0 ? u->token : u->name);
}

/* Checks the caller's permissions. On failure, replies with an error and returns false. */
static bool authorize_request(const struct call *c, const struct machine_request *q)
{
    struct errmsg errmsg = {""};
    enum err err =
        c->caller->user != NULL ? users_authorize(c->n, c->caller->user, q, &errmsg) : ERR_OK;
    if (err != ERR_OK) {
        reply_status(c, err, errmsg.text);
    }
    return err == ERR_OK;
}

/* ---- methods -------------------------------------------------------------------------------- */

static void call_members(const struct call *c, struct params *p)
{
    (void)p;
    struct buffer out = {0};
    member_list_write_all(c->n, &out);
    reply_buffer(c, &out);
}

static void call_health(const struct call *c, struct params *p)
{
    (void)p;
    const struct user *u = c->caller->user;
    struct buffer out = {0};
    health_write(c->n, u == NULL || user_has_permission(u, "observe", (struct bytes){0}), &out);
    reply_buffer(c, &out);
}

static void call_whoami(const struct call *c, struct params *p)
{
    (void)p;
    const struct user *u = c->caller->user;
    struct buffer out = {0};
    write_str(&out, u != NULL ? u->name : bytes_of_string(""));
    reply_buffer(c, &out);
}

static void call_inspect(const struct call *c, struct params *p)
{
    (void)p;
    script_messages_inspect(c->n, c->method->name, c->params, c->caller);
}

static void call_hooks(const struct call *c, struct params *p)
{
    bool has_member = params_next(p);
    if (has_member) {
        (void)read_str_or_bin(&p->r, MEMBER_NAME_MAX);
    }
    if (!params_end(p)) {
        reject_params(c, NULL);
        return;
    }
    if (has_member) {
        call_inspect(c, p);
        return;
    }
    if (c->n->scripts == NULL) {
        struct buffer out = {0};
        write_array(&out, 0);
        reply_buffer(c, &out);
        return;
    }
    struct slice hooks = script_host_hooks(c->n->scripts);
    send_reply(c, &(struct node_reply){.err = ERR_OK, .result = slice_bytes(hooks)});
    slice_close(&hooks);
}

/* Read-only users can only propose transactions that change nothing. Such a transaction runs as a
 * linearizable read, so that these users cannot fill the log or delay other users' commands. */
static void propose_as_read(const struct call *c, const struct machine_request *q,
                            const struct options *o)
{
    if (o->fenced || o->fence_key.size > 0) {
        reply_status(c, ERR_DENIED,
                     "cannot use the fence option: the user has no write permission");
        return;
    }
    struct buffer query = {0};
    write_query(c, q, &query);
    reads_add(c->n, &(struct read_request){.kind = READ_QUERY,
                                           .level = READ_LINEARIZABLE,
                                           .query = buffer_bytes(&query),
                                           .timeout_us = o->timeout_us,
                                           .caller = *c->caller});
    buffer_close(&query);
}

static void call_propose(const struct call *c, struct params *p)
{
    struct bytes machine = params_text(p, ENTRY_MACHINE_NAME_MAX);
    struct bytes command = params_text(p, COMMAND_NAME_MAX);
    struct bytes args = params_raw(p);
    struct options o = params_options(p, &propose_options);
    if (!params_end(p) || o.error != NULL) {
        reject_params(c, o.error);
        return;
    }
    if (o.fenced && o.fence == 0) { /* Non-leaders report 0 as their token. */
        reply_status(c, ERR_FENCED, "0 is not a valid fencing token");
        return;
    }
    const struct machine_request q = {.machine = machine, .name = command, .args = args};
    if (!authorize_request(c, &q)) {
        return;
    }
    if (c->caller->user != NULL && user_is_read_only(c->caller->user)) {
        propose_as_read(c, &q, &o);
        return;
    }
    struct buffer payload = {0};
    const struct user *user = c->caller->user != NULL ? c->caller->user : &user_owner;
    const struct entry_origin origin = {.fence = o.fence,
                                        .fence_key = o.fence_key,
                                        .user = user->name,
                                        .is_admin =
                                            user_has_permission(user, "admin", (struct bytes){0})};
    struct errmsg errmsg = {""};
    enum err err = fence_check_proposal(c->n, &origin, c->caller->user, &errmsg);
    if (err != ERR_OK) {
        reply_status(c, err, errmsg.text);
        return;
    }
    entry_begin_command(&origin, &payload);
    write_array(&payload, 2);
    write_str(&payload, command);
    write_raw(&payload, args);
    entry_end_command(&origin, &payload);
    if (o.keyed) {
        params_scope_key(&o, origin.user);
    }
    proposals_add(c->n, &(struct proposal){.kind = ENTRY_COMMAND,
                                           .machine = machine,
                                           .payload = buffer_bytes(&payload),
                                           .user = c->caller->user,
                                           .request = &q,
                                           .account = c->caller->account,
                                           .key = o.keyed ? o.key : NULL,
                                           .timeout_us = o.timeout_us,
                                           .forward = o.forward,
                                           .batchable = o.batchable,
                                           .reply = c->caller->reply,
                                           .ctx = c->caller->ctx});
    buffer_close(&payload);
}

/* Authorizes a query, stores the query and its caller in r, and queues r. */
static void submit_read(const struct call *c, const struct machine_request *q,
                        struct read_request r)
{
    if (!authorize_request(c, q)) {
        return;
    }
    struct buffer query = {0};
    write_query(c, q, &query);
    if (r.kind == READ_CHANGES) {
        write_str(&query, r.first_key);
        write_str(&query, r.end_key);
        write_u64(&query, r.last_index);
    }
    r.query = buffer_bytes(&query);
    r.caller = *c->caller;
    reads_add(c->n, &r);
    buffer_close(&query);
}

static void call_query(const struct call *c, struct params *p)
{
    struct bytes machine = params_text(p, ENTRY_MACHINE_NAME_MAX);
    struct bytes name = params_text(p, COMMAND_NAME_MAX);
    struct bytes args = params_raw(p);
    struct options o = params_options(p, &query_options);
    if (!params_end(p) || o.error != NULL) {
        reject_params(c, o.error);
        return;
    }
    const struct machine_request q = {
        .machine = machine, .name = name, .args = args, .is_query = true};
    /* State machines cannot read the history, so the node serves listings at a revision. */
    bool has_revision =
        bytes_is(machine, "kv") && bytes_is(name, "list") && view_get(args, "revision").size > 0;
    submit_read(c, &q,
                (struct read_request){.kind = has_revision ? READ_RANGE : READ_QUERY,
                                      .level = o.level,
                                      .index = o.index,
                                      .awaits_change = o.awaits_change,
                                      .version = o.version,
                                      .timeout_us = o.timeout_us});
}

static struct machine_request make_kv_query(const char *name, struct bytes args)
{
    return (struct machine_request){.machine = bytes_of_string("kv"),
                                    .name = bytes_of_string(name),
                                    .args = args,
                                    .is_query = true};
}

static void call_range(const struct call *c, struct params *p)
{
    const struct machine_request q = make_kv_query("range", params_raw(p));
    struct options o = params_options(p, &range_options);
    if (!params_end(p) || view_is_nil(q.args) || o.error != NULL) {
        reject_params(c, o.error);
        return;
    }
    submit_read(
        c, &q,
        (struct read_request){
            .kind = READ_RANGE, .level = o.level, .index = o.index, .timeout_us = o.timeout_us});
}

static void call_range_next(const struct call *c, struct params *p)
{
    /* The lifetime of the cursor limits the duration of the read. */
    struct read_request r = {.kind = READ_RANGE,
                             .level = READ_LOCAL,
                             .index = c->n->apply.last_applied,
                             .timeout_us = KV_CURSOR_SECONDS * UINT64_C(1000000)};
    uint64_t *const numbers[] = {&r.range.cursor, &r.range.offset, &r.range.at.revision,
                                 &r.range.at.changes};
    for (size_t i = 0; i < sizeof numbers / sizeof numbers[0]; i++) {
        *numbers[i] = params_next(p) ? read_u64(&p->r) : 0;
    }
    struct machine_request q = make_kv_query("range", (struct bytes){0});
    struct errmsg errmsg = {""};
    share_id user = share_id_of(c->caller->user);
    if (!params_end(p) || r.range.cursor == 0) {
        reject_params(c, NULL);
    } else if (kv_ranges_get_args(c->n, r.range.cursor, user, &q.args, &errmsg) != ERR_OK) {
        reply_status(c, ERR_EXPIRED, errmsg.text);
    } else {
        submit_read(c, &q, r);
    }
}

static void call_range_close(const struct call *c, struct params *p)
{
    uint64_t cursor = params_next(p) ? read_u64(&p->r) : 0;
    if (!params_end(p) || cursor == 0) {
        reject_params(c, NULL);
        return;
    }
    kv_ranges_close(c->n, cursor, share_id_of(c->caller->user));
    reply_status(c, ERR_OK, NULL);
}

static void call_changes(const struct call *c, struct params *p)
{
    bool has_prefix = params_next(p); /* Only scripts may omit the prefix; see script/script.h. */
    struct bytes prefix = has_prefix ? read_str_or_bin(&p->r, SIZE_MAX) : bytes_of_string("");
    uint64_t from = params_next(p) ? read_u64(&p->r) : 0;
    uint64_t timeout_us = params_timeout_us(p);
    struct bytes lo = params_next(p) ? read_str_or_bin(&p->r, SIZE_MAX) : bytes_of_string("");
    struct bytes hi = params_next(p) ? read_str_or_bin(&p->r, SIZE_MAX) : bytes_of_string("");
    uint64_t last = params_next(p) ? read_u64(&p->r) : 0;
    if (!params_end(p) || from == 0 || (!has_prefix && !c->caller->is_script)) {
        reject_params(c, NULL);
        return;
    }
    struct buffer args = {0};
    write_map(&args, 1);
    write_text(&args, "prefix");
    write_str(&args, prefix);
    const struct machine_request q = make_kv_query("list", buffer_bytes(&args));
    submit_read(c, &q,
                (struct read_request){.kind = READ_CHANGES,
                                      .level = READ_LOCAL,
                                      .index = from - 1,
                                      .version = from,
                                      .long_poll = timeout_us > 0,
                                      .watched_only = !has_prefix,
                                      .first_key = lo,
                                      .end_key = hi,
                                      .last_index = last,
                                      .timeout_us =
                                          timeout_us > 0 ? timeout_us : DEFAULT_TIMEOUT_MS * 1000});
    buffer_close(&args);
}

static void call_load(const struct call *c, struct params *p)
{
    struct bytes source = params_text(p, MACHINE_SOURCE_BYTES_MAX);
    struct options o = params_options(p, &load_options);
    if (!params_end(p) || o.error != NULL) {
        reject_params(c, o.error);
        return;
    }
    struct machine_info info;
    struct errmsg errmsg = {""};
    guardian_page_set_work(c->n, GUARDIAN_WORK_QUERY);
    enum err err = machines_check(source, &info, &errmsg);
    guardian_page_set_work(c->n, GUARDIAN_WORK_NONE);
    if (err != ERR_OK) {
        reply_status(c, err, errmsg.text);
        return;
    }
    proposals_add(c->n, &(struct proposal){.kind = ENTRY_MACHINE,
                                           .payload = source,
                                           .timeout_us = o.timeout_us,
                                           .forward = o.forward,
                                           .reply = c->caller->reply,
                                           .ctx = c->caller->ctx});
}

static void call_machines(const struct call *c, struct params *p)
{
    (void)p;
    reads_add(c->n, &(struct read_request){.kind = READ_MACHINES,
                                           .level = READ_LOCAL,
                                           .timeout_us = params_clamp_timeout(DEFAULT_TIMEOUT_MS),
                                           .caller = *c->caller});
}

static void call_read(const struct call *c, struct params *p, enum read_kind kind)
{
    uint64_t timeout_us = params_timeout_us(p);
    struct options o = {.level = READ_LINEARIZABLE};
    if (params_next(p)) {
        o.level = params_level(&o, read_str_or_bin(&p->r, COMMAND_NAME_MAX));
    }
    if (!params_end(p) || o.error != NULL || o.level == READ_LOCAL) {
        reject_params(c, NULL);
        return;
    }
    reads_add(c->n,
              &(struct read_request){
                  .kind = kind, .level = o.level, .timeout_us = timeout_us, .caller = *c->caller});
}

static void call_read_index(const struct call *c, struct params *p)
{
    call_read(c, p, READ_INDEX);
}

static void call_barrier(const struct call *c, struct params *p)
{
    call_read(c, p, READ_BARRIER);
}

/* Looks up a member by name; an empty name yields 0. Replies with an error and returns false if the
 * name is unknown. */
static bool find_target(const struct call *c, struct bytes name, raft_id *out)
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
    reply_status(c, ERR_NOT_FOUND, message);
    return false;
}

static void call_status(const struct call *c, struct params *p)
{
    struct node *n = c->n;
    struct bytes name =
        params_next(p) ? read_str_or_bin(&p->r, MEMBER_NAME_MAX) : (struct bytes){0};
    raft_id member;
    if (!params_end(p)) {
        reject_params(c, NULL);
        return;
    }
    if (!find_target(c, name, &member)) {
        return;
    }
    if (member == 0 || member == n->id) {
        struct buffer out = {0};
        node_status(n, &out);
        reply_buffer(c, &out);
        return;
    }
    const struct peer_link *o = peers_find(n, member);
    if (o == NULL || !o->up) {
        reply_status(c, ERR_UNREACHABLE, "not connected to the target node");
        return;
    }
    if (share_id_of(c->caller->user) == SHARE_EXEMPT ? peer_rpc_is_full(n)
                                                     : peer_rpc_is_half_full(n)) {
        reply_status(c, ERR_BUSY, NULL);
        return;
    }
    peer_rpc_request(n, member, "status", (struct bytes){0}, STATUS_TIMEOUT_US, c->caller->reply,
                     c->caller->ctx);
}

static void call_transfer(const struct call *c, struct params *p)
{
    struct node *n = c->n;
    struct bytes name =
        params_next(p) ? read_str_or_bin(&p->r, MEMBER_NAME_MAX) : (struct bytes){0};
    uint64_t timeout_us = params_timeout_us(p);
    bool is_urgent = params_next(p) && read_bool(&p->r);
    raft_id target;
    if (!params_end(p)) {
        reject_params(c, NULL);
        return;
    }
    if (!find_target(c, name, &target)) {
        return;
    }
    if (node_is_leader(n)) {
        transfer_begin(n, target, timeout_us, c->caller->reply, c->caller->ctx);
        if (is_urgent) {
            transfer_hurry(n);
        }
        return;
    }
    const struct peer_link *o = peers_find(n, raft_leader(n->raft));
    if (o == NULL || !o->up) {
        reply_status(c, ERR_NOT_LEADER, "no leader is available");
        return;
    }
    if (peer_rpc_is_full(n)) {
        reply_status(c, ERR_BUSY, NULL);
        return;
    }
    struct buffer params = {0};
    write_array(&params, is_urgent ? 3 : 2); /* Release 0.2 rejects a third parameter. */
    if (name.size > 0) {
        write_str(&params, name);
    } else {
        write_nil(&params);
    }
    write_u64(&params, timeout_us / 1000);
    if (is_urgent) {
        write_bool(&params, true);
    }
    /* The leader normally runs the same apps as this node, with the same grace periods. */
    peer_rpc_request_mutating(n, o->id, "transfer", buffer_bytes(&params),
                              timeout_us + transfer_grace_us(n), c->caller->reply, c->caller->ctx);
    buffer_close(&params);
}

/* Reads a non-empty string of at most size - 1 bytes that contains no NUL. */
static void next_name(struct params *p, char *out, size_t size)
{
    struct bytes text = params_text(p, size - 1);
    if (text.size > 0 && memchr(text.data, 0, text.size) == NULL) {
        memcpy(out, text.data, text.size);
    } else {
        reader_fail(&p->r, ERR_INVALID);
    }
}

static void next_hash(struct params *p, uint8_t out[MEMBER_KEY_BYTES])
{
    if (params_next(p)) {
        read_fixed_bin(&p->r, out, MEMBER_KEY_BYTES);
    }
}

static void change_members(const struct call *c, struct params *p,
                           const struct member_change *change)
{
    struct change_request q = {.change = *change,
                               .method = c->method->name,
                               .params = c->params,
                               .reply = c->caller->reply,
                               .ctx = c->caller->ctx};
    q.timeout_us = params_timeout_us(p);
    if (!params_end(p)) {
        reject_params(c, NULL);
        return;
    }
    change_begin(c->n, &q);
}

static void call_members_add(const struct call *c, struct params *p)
{
    struct member_change change = {.kind = MEMBER_CHANGE_ADD};
    next_name(p, change.name, sizeof change.name);
    next_name(p, change.address, sizeof change.address);
    change_members(c, p, &change);
}

static void call_members_update(const struct call *c, struct params *p)
{
    struct member_change change = {.kind = MEMBER_CHANGE_UPDATE};
    next_name(p, change.name, sizeof change.name);
    next_name(p, change.address, sizeof change.address);
    change_members(c, p, &change);
}

static void call_members_promote(const struct call *c, struct params *p)
{
    struct member_change change = {.kind = MEMBER_CHANGE_PROMOTE};
    next_name(p, change.name, sizeof change.name);
    change_members(c, p, &change);
}

static void call_members_remove(const struct call *c, struct params *p)
{
    struct member_change change = {.kind = MEMBER_CHANGE_REMOVE};
    next_name(p, change.name, sizeof change.name);
    change_members(c, p, &change);
}

/* Reads a token lifetime in minutes and returns the expiration in cluster time. */
static int64_t next_expiration_ms(const struct call *c, struct params *p)
{
    uint64_t minutes = params_next(p) ? read_u64(&p->r) : DEFAULT_INVITATION_MINUTES;
    if (minutes > INVITATION_MINUTES_MAX) {
        reader_fail(&p->r, ERR_INVALID);
        return 0;
    }
    return node_cluster_time_ms(c->n) + (int64_t)minutes * 60 * 1000;
}

static void call_members_replace(const struct call *c, struct params *p)
{
    struct member_change change = {.kind = MEMBER_CHANGE_REPLACE};
    next_name(p, change.name, sizeof change.name);
    next_hash(p, change.token);
    change.expires_ms = next_expiration_ms(c, p);
    change_members(c, p, &change);
}

static void call_members_invite(const struct call *c, struct params *p)
{
    struct member_change change = {.kind = MEMBER_CHANGE_INVITE};
    next_name(p, change.name, sizeof change.name);
    next_hash(p, change.token);
    change.uses = params_next(p) ? read_u32_max(&p->r, RAFT_MEMBERS_MAX) : 1;
    if (change.uses == 0) {
        reader_fail(&p->r, ERR_INVALID);
    }
    change.expires_ms = next_expiration_ms(c, p);
    change_members(c, p, &change);
}

/* The first parameter is an invitation ID that was already authenticated (daemon/invitation.h). */
static void call_members_join(const struct call *c, struct params *p)
{
    struct member_change change = {.kind = MEMBER_CHANGE_JOIN};
    struct bytes invitation_id = params_text(p, TOKEN_TEXT_MAX);
    change.id = params_next(p) ? read_u64(&p->r) : 0;
    if (params_next(p)) {
        read_text(&p->r, change.address, sizeof change.address);
    }
    next_hash(p, change.key);
    struct bytes name =
        params_next(p) ? read_str_or_bin(&p->r, MEMBER_NAME_MAX) : (struct bytes){0};
    if (change.id == 0 || (name.size > 0 && memchr(name.data, 0, name.size) != NULL)) {
        reader_fail(&p->r, ERR_INVALID);
    } else if (name.size > 0) {
        memcpy(change.name, name.data, name.size);
    }
    token_hash(invitation_id, change.token);
    change_members(c, p, &change);
}

static bool parse_chunk_request(struct params *p, struct snapshot_chunk_request *out)
{
    uint64_t *const numbers[] = {&out->min, &out->last.index, &out->last.term, &out->offset_bytes};
    for (size_t i = 0; i < sizeof numbers / sizeof numbers[0]; i++) {
        *numbers[i] = params_next(p) ? read_u64(&p->r) : 0;
    }
    return params_end(p);
}

static void call_snapshot_read(const struct call *c, struct params *p)
{
    struct snapshot_chunk_request request;
    if (!parse_chunk_request(p, &request)) {
        reject_params(c, NULL);
        return;
    }
    resync_serve_chunk(c->n, &request, c->caller->reply, c->caller->ctx);
}

static void call_state_read(const struct call *c, struct params *p)
{
    struct snapshot_chunk_request request;
    if (!parse_chunk_request(p, &request)) {
        reject_params(c, NULL);
        return;
    }
    struct errmsg errmsg = {""};
    struct buffer result = {0};
    enum err err = state_export_read(c->n, &request, &result, &errmsg);
    const struct node_reply reply = {
        .err = err, .message = err != ERR_OK ? errmsg.text : NULL, .result = buffer_bytes(&result)};
    node_reply_later(c->n, c->caller->reply, c->caller->ctx, &reply);
    buffer_close(&result);
}

static void call_snapshot_adopt(const struct call *c, struct params *p)
{
    struct errmsg errmsg = {""};
    enum err err = params_end(p) ? stuck_request_resync(c->n, &errmsg) : ERR_INVALID;
    reply_status(c, err, err != ERR_OK ? errmsg.text : NULL);
}

static void call_log_skip(const struct call *c, struct params *p)
{
    struct node *n = c->n;
    struct skip_request q = {.reply = c->caller->reply, .ctx = c->caller->ctx};
    q.target = params_next(p) ? read_u64(&p->r) : 0;
    q.force = params_next(p) && read_bool(&p->r);
    q.timeout_us = params_timeout_us(p);
    if (!params_end(p) || q.target == 0) {
        reject_params(c, NULL);
        return;
    }
    if (node_is_leader(n)) {
        skip_begin(n, &q);
        return;
    }
    const struct peer_link *o = peers_find(n, raft_leader(n->raft));
    if (o == NULL || !o->up || peer_rpc_is_full(n)) {
        reply_status(c, ERR_NOT_LEADER, "no leader is available");
        return;
    }
    struct buffer params = {0};
    write_array(&params, 3);
    write_u64(&params, q.target);
    write_bool(&params, q.force);
    write_u64(&params, q.timeout_us / 1000);
    peer_rpc_request_mutating(n, o->id, "log_skip", buffer_bytes(&params), q.timeout_us, q.reply,
                              q.ctx);
    buffer_close(&params);
}

static void call_step_down(const struct call *c, struct params *p)
{
    (void)p;
    struct node *n = c->n;
    if (!node_is_leader(n)) {
        reply_status(c, ERR_NOT_LEADER, NULL);
        return;
    }
    struct raft_event event = {.type = RAFT_EVENT_STEP_DOWN,
                               .now_us = node_now(n),
                               .step_down = {.reason = RAFT_STEP_DOWN_REQUESTED}};
    node_turn(n, &event);
    reply_status(c, n->turn_result, NULL);
}

static void call_lead(const struct call *c, struct params *p)
{
    uint64_t holder = params_next(p) ? read_u64(&p->r) : 0;
    bool has_word = params_next(p);
    bool done = has_word && bytes_is(read_str_or_bin(&p->r, 16), "done");
    struct buffer result = {0};
    if (!params_end(p) || holder == 0 || has_word != done) {
        reject_params(c, NULL);
        return;
    }
    enum err err = delegated_lease_request(c->n, holder, done, &result);
    if (err == ERR_OK) {
        reply_buffer(c, &result);
    } else {
        reply_status(c, err,
                     "too many processes hold a delegated leader lease; stop one or retry later");
    }
}

static void call_snapshot(const struct call *c, struct params *p)
{
    uint64_t timeout_us =
        params_clamp_timeout(params_next(p) ? read_u64(&p->r) : DEFAULT_SNAPSHOT_TIMEOUT_MS);
    if (!params_end(p)) {
        reject_params(c, NULL);
        return;
    }
    snapshot_take_request(c->n, timeout_us, c->caller->reply, c->caller->ctx);
}

static void call_events(const struct call *c, struct params *p)
{
    struct bytes member =
        params_next(p) ? read_str_or_bin(&p->r, MEMBER_NAME_MAX) : bytes_of_string(c->n->name);
    struct bytes version =
        params_next(p) ? read_str_or_bin(&p->r, COMMAND_NAME_MAX) : bytes_of_string("");
    if (!params_end(p)) {
        reject_params(c, NULL);
        return;
    }
    struct buffer params = {0};
    write_array(&params, 2);
    write_str(&params, member);
    write_str(&params, version);
    script_messages_inspect(c->n, c->method->name, buffer_bytes(&params), c->caller);
    buffer_close(&params);
}

/* ---- Method table ---------------------------------------------------------------------------- */

#define OPTIONS_OF_PROPOSE                                                          \
    "Options: timeout_ms; forward (forward to the leader); fence (fencing token); " \
    "fence_key (the lock ticket or singleton key that the token belongs to); "      \
    "id (idempotency key); batchable (allow a short delay for batching)"
#define OPTIONS_OF_QUERY                                                     \
    "Options: timeout_ms; read (\"linearizable\", \"lease\" or \"local\"); " \
    "index (wait until this entry is applied); "                             \
    "changed_from (wait until the result's version differs from this value)"

const struct node_method node_methods[] = {
    {"propose", "any", "machine, command, [args], [options]", "the command result",
     "execute a state machine command. " OPTIONS_OF_PROPOSE, call_propose, 0},
    {"query", "any", "machine, name, [args], [options]", "the query result",
     "run a state machine query. " OPTIONS_OF_QUERY, call_query, 0},
    {"range", "any", "args, [options]",
     "{items, cursor, offset, revision, index, records, bytes, more, count}",
     "read a key range at one revision and return its first page. Arguments: key, prefix, or from "
     "and to; after; revision; limit; sort; descending; min_version; max_version; min_created; "
     "max_created; keys_only; count; count_only; packed; prepare. Options: timeout_ms, read, index",
     call_range, 0},
    {"range_next", "any", "cursor, offset, [revision], [changes]", "the next page",
     "continue a range on the same node, with the cursor and offset of the previous page. The last "
     "page has no cursor",
     call_range_next, 0},
    {"range_close", "any", "cursor", "nil", "close a cursor before its last page", call_range_close,
     0},
    {"changes", "any", "prefix, from, [timeout_ms], [first_key], [end_key], [last]",
     "{changes = [{index, key, after, before}, ...], next}, or {compacted}",
     "list locally applied kv changes under a prefix, starting at index `from`. Waits for the "
     "first change unless timeout_ms is 0. first_key and the exclusive end_key narrow the prefix, "
     "and no change after the index `last` is listed. "
     "next is the index to resume at. If changes to these keys may have been evicted, compacted is "
     "the first available index",
     call_changes, 0},
    {"status", "observe", "[member id]", "a map",
     "return the status of this node or the given member", call_status, METHOD_DIAGNOSTIC},
    {"health", "any", "", "{ready, has_leader, is_stale, problems}",
     "return the health of this node. The problems field requires the observe permission",
     call_health, METHOD_DIAGNOSTIC},
    {"whoami", "any", "", "a string",
     "return the name of the authenticated user, or \"\" for a client without a user token",
     call_whoami, METHOD_DIAGNOSTIC},
    {"members", "any", "", "[{id, peer, client, http, voter}, ...]", "list the cluster members",
     call_members, METHOD_DIAGNOSTIC},
    {"members_add", "admin", "id, peer address, [timeout_ms]", "the members",
     "add a non-voting member", call_members_add, METHOD_LEADER_ONLY},
    {"members_update", "admin", "id, peer address, [timeout_ms]", "the members",
     "change the peer address of a member", call_members_update, METHOD_LEADER_ONLY},
    {"members_promote", "admin", "id, [timeout_ms]", "the members",
     "promote a member to voter once it has caught up", call_members_promote, METHOD_LEADER_ONLY},
    {"members_remove", "admin", "id, [timeout_ms]", "the members", "remove a member",
     call_members_remove, METHOD_LEADER_ONLY},
    {"members_replace", "admin", "id, invitation hash, [minutes], [timeout_ms]", "the members",
     "replace a failed member with a node that has a new data directory", call_members_replace,
     METHOD_LEADER_ONLY},
    {"members_invite", "admin", "name, invitation hash, [uses], [minutes], [timeout_ms]",
     "the members", "create an invitation that lets nodes join with a token", call_members_invite,
     METHOD_LEADER_ONLY},
    {"members_join", NULL,
     "token or [public key, signature], id, [peer address], [key hash], [name], [timeout_ms]",
     "{cluster, name, bootstrap}",
     "join the cluster or, if no address is given, refresh a member's list of peers",
     call_members_join, METHOD_LEADER_ONLY},
    {"machines", "observe", "", "[{name, version, hash, state, error}, ...]",
     "list the installed state machines", call_machines, 0},
    {"load", "admin", "source, [options]", "{name, version}",
     "install a state machine. Options: timeout_ms, forward", call_load, 0},
    {"barrier", "any", "[timeout_ms]", "an index",
     "wait until this node has applied all previously committed entries", call_barrier, 0},
    {"read_index", "any", "[timeout_ms], [\"linearizable\" or \"lease\"]", "an index",
     "return the index that must be applied before a consistent read", call_read_index,
     METHOD_LEADER_ONLY},
    {"transfer", "lead", "[id], [timeout_ms], [urgent]", "the new leader",
     "transfer leadership to the given node or the most up-to-date voter; first wait for the grace "
     "periods of leader-only work, or for at most 2 s if urgent",
     call_transfer, METHOD_LEADER_ONLY},
    {"step_down", "lead", "", "nil", "step down as leader; must be sent to the leader",
     call_step_down, 0},
    {"lead", "lead", "holder id, [\"done\"]",
     "{is_leader, transferring, node, leader, term, token, duration_us}",
     "acquire, renew or release a leader lease delegated to an external process", call_lead, 0},
    {"snapshot", "backup", "[timeout_ms]", "{index, term, bytes}", "save a snapshot on this node",
     call_snapshot, 0},
    {"snapshot_read", "backup", "[min], [index], [term], [offset]", "[index, term, end, bytes]",
     "read a chunk of the snapshot ending at index, or of the newest snapshot if it includes entry "
     "min",
     call_snapshot_read, 0},
    {"state_read", "backup", "[min], [index], [term], [offset]", "[index, term, end, bytes]",
     "read the next chunk of a snapshot from memory; index 0 selects the current state, which must "
     "include entry min",
     call_state_read, 0},
    {"snapshot_resync", "admin", "", "nil", "resynchronize this node from another node's snapshot",
     call_snapshot_adopt, 0},
    {"log_skip", "admin", "index, [force], [timeout_ms]", "{index, at}",
     "skip a log entry that no node can apply", call_log_skip, METHOD_LEADER_ONLY},
    {"hooks", "observe", "[member id]", "[{app, event, name, state, ...}, ...]",
     "list the hooks registered on this node or the given member", call_hooks, METHOD_DIAGNOSTIC},
    {"events", "observe", "[member id], [version]", "{node, version, events}",
     "return the event history as known to this node or the given member, oldest first. events is "
     "omitted if the version has not changed",
     call_events, METHOD_DIAGNOSTIC},
    {"app_tasks", "admin", "member id, app, [after]", "{tasks, more}",
     "list the tasks of an app, starting after the task ID `after`", call_inspect,
     METHOD_DIAGNOSTIC | METHOD_POLLED},
    {"app_logs", "admin", "member id, [app], [tail], [epoch], [after]",
     "{lines, epoch, next, more, gap}",
     "return the last `tail` lines of script output. To continue, pass epoch and next",
     call_inspect, METHOD_DIAGNOSTIC | METHOD_POLLED},
    {"job_commands", "admin", "member id, key prefix, [job name, ...]", "[argv or false, ...]",
     "return the commands of cron jobs as the member runs them, without the values of references",
     call_inspect, METHOD_DIAGNOSTIC | METHOD_POLLED},
    {"log_level", "admin", "member id, [level]", "the level",
     "return a member's log level, or change it until the node restarts", call_inspect,
     METHOD_DIAGNOSTIC},
    {0},
};

const struct node_method *node_method_find(struct bytes name)
{
    const struct node_method *m = node_methods;
    while (m->name != NULL && !bytes_is(name, m->name)) {
        m++;
    }
    return m->name != NULL ? m : NULL;
}

void node_call(struct node *n, struct bytes method, struct bytes params, node_reply_fn reply,
               void *ctx)
{
    node_call_from(n, method, params, &(struct node_caller){.reply = reply, .ctx = ctx});
}

static void reject_unknown(const struct call *c)
{
    struct errmsg errmsg;
    struct buffer known = {0};
    for (const struct node_method *m = node_methods; m->name != NULL; m++) {
        buffer_add_format(&known, "%s%s", m == node_methods ? "" : ", ", m->name);
    }
    err_format(&errmsg, ERR_NOT_FOUND, "unknown method; valid methods: %s", buffer_text(&known));
    reply_status(c, ERR_NOT_FOUND, errmsg.text);
    buffer_close(&known);
}

/* Also checks unknown methods, so that unauthorized callers cannot discover which methods exist. */
static enum err authorize_call(const struct call *c, struct errmsg *errmsg)
{
    const char *permission = c->method != NULL ? c->method->permission : "any";
    if (permission == NULL) {
        return ERR_OK;
    }
    return user_require(c->caller->user, permission, (struct bytes){0}, errmsg);
}

/* Records which client requested an administrative method. The resulting log entries, such as
 * membership changes, are created by the leader and carry no user name. */
static void log_admin_request(const struct call *c, struct params p)
{
    const struct node_method *m = c->method;
    if (c->caller->user == NULL || m->permission == NULL || strcmp(m->permission, "admin") != 0 ||
        (m->flags & METHOD_POLLED) != 0) {
        return;
    }
    bool names_member = strncmp(m->name, "members_", strlen("members_")) == 0;
    struct bytes member = names_member ? params_text(&p, MEMBER_NAME_MAX) : bytes_of_string("");
    node_log_admin_request(c->n, m->name, member, c->caller->user);
}

void node_call_from(struct node *n, struct bytes method, struct bytes params,
                    const struct node_caller *caller)
{
    struct call c = {
        .n = n, .caller = caller, .method = node_method_find(method), .params = params};
    struct params p = {.r = reader_of(params)};
    p.left = params.size > 0 ? read_array(&p.r) : 0;
    struct errmsg errmsg = {""};
    enum err allowed = caller->user != NULL ? authorize_call(&c, &errmsg) : ERR_OK;
    if (allowed != ERR_OK) {
        reply_status(&c, allowed, errmsg.text);
    } else if (p.r.err != ERR_OK) {
        reply_status(&c, ERR_INVALID, "params must be an array");
    } else if (c.method == NULL) {
        reject_unknown(&c);
    } else if (node_quarantine(n) != NULL && (c.method->flags & METHOD_DIAGNOSTIC) == 0) {
        reply_status(&c, ERR_STUCK, node_quarantine(n));
    } else if (*c.method->params == 0 && !params_end(&p)) {
        reject_params(&c, NULL);
    } else {
        log_admin_request(&c, p);
        c.method->call(&c, &p);
    }
}
