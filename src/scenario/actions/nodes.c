/* Actions that call and inspect nodes. */
#include <errno.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "scenario/actions/actions.h"
#include "wire/reader.h"
#include "wire/writer.h"

/* ---- node calls ------------------------------------------------------------------------------ */

/* State reported by a node. */
struct node_state {
    bool is_leader, ready;
    uint64_t term;
};

static struct node_state read_state(struct bytes map)
{
    struct node_state s = {0};
    struct reader r = reader_of(map);
    uint32_t count = read_map(&r);
    for (uint32_t i = 0; i < count && r.err == ERR_OK; i++) {
        struct bytes key = read_str_or_bin(&r, TEST_REQUEST_NAME_MAX);
        if (bytes_is(key, "role")) {
            s.is_leader = bytes_is(read_str_or_bin(&r, TEST_REQUEST_NAME_MAX), "leader");
        } else if (bytes_is(key, "ready")) {
            s.ready = read_bool(&r);
        } else if (bytes_is(key, "term")) {
            s.term = read_u64(&r);
        } else {
            read_skip(&r);
        }
    }
    return s;
}

/* Counts one of the awaited replies, and replies to the test after the last one. */
static void finish_leader_query(struct test_request *request)
{
    if (--request->waiting > 0) {
        return;
    }
    struct buffer out = {0};
    if (request->best_node == 0) {
        write_nil(&out);
    } else {
        write_u64(&out, request->best_node);
    }
    test_request_reply_buffer(request, &out);
}

struct state_query {
    struct test_request *request;
    uint32_t node;
};

static void on_state(void *ctx, const struct node_reply *reply)
{
    struct state_query *query = ctx;
    struct test_request *request = query->request;
    if (reply->err == ERR_OK) {
        struct node_state s = read_state(reply->result);
        if (s.is_leader && s.term > request->best_term) {
            /* Even a leader that is not ready supersedes the leaders of earlier terms. */
            const bool is_eligible = s.ready || !request->ready_only;
            request->best_term = s.term;
            request->best_node = is_eligible ? query->node : 0;
        }
    }
    free(query);
    finish_leader_query(request);
}

/* Reads a list of nodes, or nil for all, and returns a set in which node i is bit i - 1. An empty
 * list may be encoded as a map. */
static uint32_t read_node_set(struct test_request *request)
{
    if (test_request_next_is_nil(request)) {
        read_skip(&request->params);
        return UINT32_MAX;
    }
    uint32_t set = 0;
    uint32_t count = reader_peek(&request->params) == WIRE_MAP ? read_map(&request->params)
                                                               : read_array(&request->params);
    for (uint32_t i = 0; i < count && request->params.err == ERR_OK; i++) {
        uint32_t node = test_request_next_node(request);
        if (node > 0) {
            set |= UINT32_C(1) << (node - 1);
        }
    }
    return set;
}

/* cluster_leader [cluster, among or nil, ready] -> leader with the highest term, or nil */
void action_leader(struct test_request *request)
{
    struct target *t = request->cluster->target;
    uint32_t among = read_node_set(request);
    request->ready_only = read_bool(&request->params);
    request->waiting = 1; /* prevents completion until all queries are issued */
    struct buffer params = {0};
    write_array(&params, 0);
    const struct target_options *o = &request->cluster->options;
    for (uint32_t node = 1; node <= o->nodes + o->spares; node++) {
        const bool is_selected = (among & (UINT32_C(1) << (node - 1))) != 0;
        if (!is_selected || !t->vtable->alive(t, node) || t->vtable->paused(t, node)) {
            continue;
        }
        struct state_query *query = NEW(struct state_query);
        *query = (struct state_query){.request = request, .node = node};
        request->waiting++;
        t->vtable->control(t, node, "state", buffer_bytes(&params), on_state, query);
    }
    buffer_close(&params);
    finish_leader_query(request);
}

/* node_control [cluster, node, method, params] */
void action_control(struct test_request *request)
{
    struct target *t = request->cluster->target;
    char method[TEST_REQUEST_NAME_MAX];
    test_request_next_text(request, method, sizeof method);
    request->cluster->has_other_writers |= strcmp(method, "eval") == 0;
    t->vtable->control(t, request->node, method, read_raw(&request->params),
                       test_request_forward_reply, request);
}

static void on_call_reply(void *ctx, const struct node_reply *reply)
{
    struct test_request *request = ctx;
    struct stage *stage = request->driver->stage;
    if (request->cluster->history != NULL) {
        test_history_end(request->cluster->history, request->history, reply,
                         stage->vtable->now_us(stage));
    }
    test_request_forward_reply(request, reply);
}

/* node_call [cluster, node, method, params] */
void action_call(struct test_request *request)
{
    struct target *t = request->cluster->target;
    struct stage *stage = request->driver->stage;
    char method[TEST_REQUEST_NAME_MAX];
    test_request_next_text(request, method, sizeof method);
    struct bytes params = read_raw(&request->params);
    request->history =
        test_history_begin(request->cluster->history, method, params, stage->vtable->now_us(stage));
    t->vtable->call(t, request->node, method, params, on_call_reply, request);
}

/* ---- inspection ------------------------------------------------------------------------------ */

struct events_options {
    struct target_events_filter filter;
    char name[TEST_REQUEST_NAME_MAX];
};

static bool parse_events_option(struct reader *r, struct bytes key, void *ctx)
{
    struct events_options *o = ctx;
    if (bytes_is(key, "name")) {
        read_text(r, o->name, sizeof o->name);
        o->filter.name = o->name;
    } else if (bytes_is(key, "node")) {
        o->filter.node = (uint32_t)read_u64(r);
    } else if (bytes_is(key, "since_ms")) {
        o->filter.since_us = read_ms_as_us(r);
    } else {
        return false;
    }
    return true;
}

/* cluster_events [cluster, {name, node, since_ms}] -> array */
void action_events(struct test_request *request)
{
    struct events_options o = {0};
    if (test_request_next_fields(request, parse_events_option, &o, "name, node, since_ms")) {
        request->cluster->target->vtable->events(request->cluster->target, &o.filter,
                                                 test_request_forward_reply, request);
    }
}

static void on_checked(void *ctx, const struct node_reply *reply)
{
    struct test_request *request = ctx;
    struct buffer errmsg = {0};
    if (reply->err != ERR_OK) {
        test_request_fail(request, reply->err, "%s", reply->message != NULL ? reply->message : "");
    } else if (request->checks_history && !test_history_check(request->cluster->history, &errmsg)) {
        test_request_fail(request, ERR_REJECTED, "%s", buffer_text(&errmsg));
    } else {
        test_request_reply_nil(request);
    }
    buffer_close(&errmsg);
}

static bool is_rule(const char *rule)
{
    for (size_t i = 0; target_rules[i] != NULL; i++) {
        if (strcmp(target_rules[i], rule) == 0) {
            return true;
        }
    }
    return false;
}

/* cluster_check [cluster, rule or nil]. The target checks the safety rules, and on_checked() the kv
 * history. nil selects both, but omits a history that is incomplete. */
void action_check(struct test_request *request)
{
    struct target *t = request->cluster->target;
    char rule[TEST_REQUEST_NAME_MAX];
    test_request_next_text(request, rule, sizeof rule);
    bool linearizable = strcmp(rule, "linearizable") == 0;
    bool is_implied = rule[0] == 0 && !request->cluster->has_other_writers;
    request->checks_history = is_implied || linearizable;
    if (linearizable) {
        on_checked(request, &(struct node_reply){.err = ERR_OK});
    } else if (rule[0] != 0 && !is_rule(rule)) {
        test_request_fail(request, ERR_INVALID,
                          "unknown rule \"%s\"; valid rules: election_safety, log_matching, "
                          "leader_completeness, state_machine_safety, durability, linearizable",
                          rule);
    } else {
        t->vtable->check(t, rule[0] != 0 ? rule : NULL, false, on_checked, request);
    }
}

static void write_line(void *ctx, const char *line)
{
    fputs(line, ctx);
}

/* cluster_trace [cluster, path] */
void action_trace(struct test_request *request)
{
    struct driver_cluster *c = request->cluster;
    char path[1024];
    test_request_next_text(request, path, sizeof path);
    FILE *file = fopen(path, "w");
    if (file == NULL) {
        test_request_fail(request, err_from_errno(errno), "%s: %s", path, strerror(errno));
        return;
    }
    c->target->vtable->set_live(c->target, write_line, file);
    if (c->trace != NULL) {
        fclose(c->trace);
    }
    c->trace = file;
    test_request_reply_nil(request);
}

/* node_file [cluster, node, path, data?] -> contents or nil. Without data, reads the file. If data is
 * false, removes it. */
void action_file(struct test_request *request)
{
    struct target *t = request->cluster->target;
    char path[FILES_PATH_MAX + 1];
    struct files_request file = {.path = path, .mode = FILES_MODE_DEFAULT};
    test_request_next_text(request, path, sizeof path);
    if (test_request_next_is_nil(request)) {
        file.operation = FILES_READ;
    } else if (reader_peek(&request->params) == WIRE_BOOL) {
        file.operation = FILES_REMOVE;
    } else {
        file.operation = FILES_WRITE;
        file.data = read_str_or_bin(&request->params, FILES_BYTES_MAX);
    }
    if (request->params.err != ERR_OK) {
        test_request_fail(request, ERR_INVALID,
                          "a path is limited to %d bytes, and a file to %d MiB", FILES_PATH_MAX,
                          FILES_BYTES_MAX >> 20);
        return;
    }
    struct errmsg errmsg;
    struct buffer result = {0};
    enum err e = t->vtable->file(t, request->node, &file, &result, &errmsg);
    if (e != ERR_OK) {
        test_request_fail(request, e, "n%u: %s: %s", request->node, path, errmsg.text);
    } else {
        test_request_reply(request, ERR_OK, NULL, buffer_bytes(&result));
    }
    buffer_close(&result);
}
