#include "daemon/control.h"

#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "daemon/eval.h"
#include "net/rpc/server.h"
#include "wire/map.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum {
    OUTPUT_BYTES_MAX = 64 << 20, /* event backlog limit, ample for any test */
    COMMAND_BYTES_MAX = 16 << 20,
};

struct applied {
    raft_index index;
    struct slice command;
};

struct daemon_control {
    struct daemon_control_options options;
    struct rpc_server *rpc;
    struct daemon_eval *eval;
    struct rpc_call *subscriber; /* the open call of "events", or NULL */
    struct buffer unsent;        /* encoded events that are waiting for a subscriber */
    /* Applied test commands, sorted by index. */
    struct applied *applied;
    size_t applied_count, applied_capacity;
};

/* ---- request handlers ------------------------------------------------------------------------ */

/* A call of a method. The parameters and the result of each method are listed in
 * scenario/target.h. */
struct control_request {
    struct daemon_control *control;
    struct node *node;
    struct reader params;
    struct buffer out;
    const char *message; /* error message; NULL: err_message() */
};

/* Writes a field with a node's number as used by tests, e.g. 2 for "n2", or 0 if it is not a
 * member. */
static void write_node_number(struct control_request *request, const char *key, raft_id id)
{
    const struct membership_member *m = membership_find(node_members(request->node), id);
    write_u64_field(&request->out, key, m != NULL ? strtoul(m->name + 1, NULL, 10) : 0);
}

static enum err handle_state(struct control_request *request)
{
    const struct raft *core = node_raft(request->node);
    raft_term term = raft_current_term(core);
    raft_id leader = raft_leader(core);
    bool leads = raft_role(core) == RAFT_LEADER;
    struct open_map map = map_begin(&request->out);
    write_text(&request->out, "role");
    write_text(&request->out, raft_role_name(raft_role(core)));
    write_u64_field(&request->out, "term", term);
    if (leader != 0) {
        write_node_number(request, "leader", leader);
    }
    write_text(&request->out, "ready");
    /* A leader is ready once it has committed an entry of its own term. */
    write_bool(&request->out, leads && raft_term_at(core, raft_commit_index(core)) == term);
    write_u64_field(&request->out, "commit_index", raft_commit_index(core));
    write_u64_field(&request->out, "last_applied", node_last_applied(request->node));
    write_u64_field(&request->out, "last_index", raft_last_index(core));
    map_end(map);
    return ERR_OK;
}

static enum err handle_vote(struct control_request *request)
{
    struct raft_status status;
    raft_status(node_raft(request->node), &status);
    struct open_map map = map_begin(&request->out);
    write_u64_field(&request->out, "term", status.term);
    if (status.vote != 0) {
        write_node_number(request, "voted_for", status.vote);
    }
    map_end(map);
    return ERR_OK;
}

static enum err handle_log(struct control_request *request)
{
    raft_index index = read_u64(&request->params);
    raft_term term = raft_term_at(node_raft(request->node), index), cached_term;
    struct bytes body;
    struct entry e;
    if (index == 0 || term == 0) {
        write_nil(&request->out);
        return ERR_OK;
    }
    bool is_cached = node_log_entry(request->node, index, &cached_term, &body) &&
                     entry_decode(body, &e) == ERR_OK;
    struct bytes command = is_cached ? node_test_entry_command(&e) : (struct bytes){0};
    struct open_map map = map_begin(&request->out);
    write_u64_field(&request->out, "term", term);
    if (is_cached) {
        write_text(&request->out, "kind");
        write_text(&request->out, node_entry_kind_name(&e));
    }
    if (command.data != NULL) {
        write_text(&request->out, "bytes");
        write_bin(&request->out, command);
    }
    map_end(map);
    return ERR_OK;
}

static enum err handle_campaign(struct control_request *request)
{
    node_campaign(request->node);
    write_nil(&request->out);
    return ERR_OK;
}

static enum err handle_submit(struct control_request *request)
{
    struct bytes command = read_str_or_bin(&request->params, COMMAND_BYTES_MAX);
    if (request->params.err != ERR_OK) {
        request->message = "submit takes a string";
        return ERR_INVALID;
    }
    struct raft_pos at;
    enum err e = node_submit(request->node, command, &at);
    if (e == ERR_OK) {
        write_array(&request->out, 2);
        write_u64(&request->out, at.index);
        write_u64(&request->out, at.term);
    }
    return e;
}

/* Returns the position of the first applied command at or after index. */
static size_t find_applied(const struct daemon_control *c, raft_index index)
{
    size_t lo = 0, hi = c->applied_count;
    while (lo < hi) {
        size_t middle = lo + (hi - lo) / 2;
        if (c->applied[middle].index < index) {
            lo = middle + 1;
        } else {
            hi = middle;
        }
    }
    return lo;
}

static enum err handle_applied(struct control_request *request)
{
    const struct daemon_control *c = request->control;
    raft_index index = read_u64(&request->params);
    size_t at = find_applied(c, index);
    if (index == 0 || node_last_applied(request->node) < index) {
        write_nil(&request->out);
    } else if (at < c->applied_count && c->applied[at].index == index) {
        write_bin(&request->out, slice_bytes(c->applied[at].command));
    } else {
        write_bool(&request->out, true); /* applied, but not a test command */
    }
    return ERR_OK;
}

static enum err handle_metrics(struct control_request *request)
{
    struct slice lines = script_host_metrics(request->control->options.host);
    write_str(&request->out, slice_bytes(lines));
    slice_close(&lines);
    return ERR_OK;
}

static const struct {
    const char *name;
    enum err (*handle)(struct control_request *request);
} handlers[] = {
    {"state", handle_state},       {"vote", handle_vote},     {"log", handle_log},
    {"campaign", handle_campaign}, {"submit", handle_submit}, {"applied", handle_applied},
    {"metrics", handle_metrics},
};

static void run_handler(struct daemon_control *c, struct rpc_call *call, struct bytes params,
                        enum err (*handle)(struct control_request *request))
{
    struct control_request request = {
        .control = c, .node = c->options.node, .params = reader_of(params)};
    read_array(&request.params); /* The handler reads the elements. */
    enum err e = handle(&request);
    if (e == ERR_OK) {
        e = request.params.err;
    }
    if (e == ERR_OK) {
        rpc_reply(call, buffer_bytes(&request.out));
    } else {
        rpc_fail(call, e, request.message, NULL, (struct bytes){0});
    }
    buffer_close(&request.out);
}

/* ---- events --------------------------------------------------------------------------------- */

static void on_subscriber_disconnect(void *ctx, struct rpc_call *call)
{
    struct daemon_control *c = ctx;
    if (c->subscriber == call) {
        c->subscriber = NULL;
    }
    rpc_reply(call, (struct bytes){0});
}

static void send_events(struct daemon_control *c)
{
    if (c->subscriber == NULL) {
        return;
    }
    struct reader r = reader_of(buffer_bytes(&c->unsent));
    while (c->subscriber != NULL && r.err == ERR_OK && reader_left(&r) > 0) {
        rpc_call_notify(c->subscriber, bytes_of_string("event"), read_raw(&r));
    }
    buffer_clear(&c->unsent);
}

static void subscribe_events(struct daemon_control *c, struct rpc_call *call)
{
    if (c->subscriber != NULL || rpc_call_is_notification(call)) {
        rpc_fail(call, ERR_BUSY, "another client is already subscribed to events", NULL,
                 (struct bytes){0});
        return;
    }
    c->subscriber = call;
    rpc_call_on_disconnect(call, on_subscriber_disconnect, c);
    send_events(c);
}

void daemon_control_event(struct daemon_control *c, const char *name, raft_term term,
                          struct bytes fields)
{
    if (c == NULL || c->unsent.size > OUTPUT_BYTES_MAX) {
        return;
    }
    write_array(&c->unsent, 4);
    write_u64(&c->unsent, clock_now_us(c->options.clock));
    write_text(&c->unsent, name);
    write_u64(&c->unsent, term);
    if (fields.size > 0) {
        write_raw(&c->unsent, fields);
    } else {
        write_map(&c->unsent, 0);
    }
    send_events(c);
}

void daemon_control_applied(struct daemon_control *c, struct raft_pos pos,
                            const struct entry *entry)
{
    struct bytes command = c != NULL ? node_test_entry_command(entry) : (struct bytes){0};
    if (command.data == NULL) {
        return;
    }
    ARRAY_MAKE_ROOM(c->applied, c->applied_count, c->applied_capacity, 64);
    c->applied[c->applied_count++] =
        (struct applied){.index = pos.index, .command = slice_copy(command)};
}

/* ---- the listener --------------------------------------------------------------------------- */

static void on_request(void *ctx, struct rpc_call *call, struct bytes method, struct bytes params)
{
    struct daemon_control *c = ctx;
    if (bytes_is(method, "events")) {
        subscribe_events(c, call);
        return;
    }
    if (bytes_is(method, "eval")) {
        daemon_eval_submit(c->eval, call, params);
        return;
    }
    for (size_t i = 0; i < sizeof handlers / sizeof handlers[0]; i++) {
        if (bytes_is(method, handlers[i].name)) {
            run_handler(c, call, params, handlers[i].handle);
            return;
        }
    }
    rpc_fail(call, ERR_NOT_FOUND, "unknown control method", NULL, (struct bytes){0});
}

enum err daemon_control_open(const struct daemon_control_options *options,
                             struct daemon_control **out, struct errmsg *errmsg)
{
    char directory[PATH_MAX], path[PATH_MAX + sizeof DAEMON_CONTROL_SOCKET + 1];
    struct rpc_server_options server = {.output_bytes_max = OUTPUT_BYTES_MAX,
                                        .frame_bytes_max = COMMAND_BYTES_MAX};
    if (realpath(options->data_dir, directory) == NULL) {
        return err_format(errmsg, ERR_IO, "cannot find the data directory %s", options->data_dir);
    }
    snprintf(path, sizeof path, "%s/" DAEMON_CONTROL_SOCKET, directory);
    enum err e = address_from_path(path, &server.listen, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    struct daemon_control *c = NEW(struct daemon_control);
    c->options = *options;
    const struct rpc_server_callbacks callbacks = {.ctx = c, .on_request = on_request};
    e = rpc_server_open(options->loop, &server, &callbacks, options->log, &c->rpc, errmsg);
    if (e != ERR_OK) {
        free(c);
        return e;
    }
    c->eval = daemon_eval_new(options->loop, options->host);
    *out = c;
    return ERR_OK;
}

void daemon_control_close(struct daemon_control *c)
{
    if (c == NULL) {
        return;
    }
    daemon_eval_free(c->eval);
    rpc_server_close(c->rpc);
    for (size_t i = 0; i < c->applied_count; i++) {
        slice_close(&c->applied[i].command);
    }
    buffer_close(&c->unsent);
    free(c->applied);
    free(c);
}
