/* Actions for mock HTTP servers and for HTTP requests to nodes. */
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "scenario/actions/actions.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum {
    BODY_BYTES_MAX = 1 << 20,
    FIELDS_MAX = 64,
    FIELD_BYTES_MAX = 1024, /* of a header's name or value */
    STATUS_MAX = 599,
    US_PER_MS = 1000,
    DEFAULT_LATENCY_US = 1000,
};

struct server_options {
    struct http_server_rule rule;
    struct buffer fields;
};

/* Parses one status or a list of them. */
static void parse_statuses(struct reader *r, struct http_server_rule *rule)
{
    uint32_t count = reader_peek(r) == WIRE_ARRAY ? read_array(r) : 1;
    if (count < 1 || count > HTTP_SERVER_STATUSES_MAX) {
        reader_fail(r, ERR_INVALID);
        return;
    }
    for (uint32_t i = 0; i < count; i++) {
        rule->statuses[i] = (int)read_u32_max(r, STATUS_MAX);
    }
    rule->statuses_count = count;
}

/* Parses one duration or {min, max}. The test's maximum is inclusive and a sim_span's maximum is
 * not, so the span ends 1 us later. */
static void parse_latency(struct reader *r, struct sim_span *latency)
{
    bool range = reader_peek(r) == WIRE_ARRAY;
    if (range) {
        read_array_of(r, 2);
    }
    latency->min_us = read_ms_as_us(r);
    latency->max_us = (range ? read_ms_as_us(r) : latency->min_us) + 1;
    if (latency->max_us <= latency->min_us) {
        reader_fail(r, ERR_INVALID);
    }
}

/* Converts a header map to a flat list of names and values. */
static void parse_headers(struct reader *r, struct buffer *out)
{
    /* An empty table may be encoded as an array. */
    uint32_t count = reader_peek(r) == WIRE_ARRAY ? read_array(r) : read_map(r);
    if (count > FIELDS_MAX) {
        reader_fail(r, ERR_INVALID);
        return;
    }
    write_array(out, 2 * count);
    for (uint32_t i = 0; i < 2 * count; i++) {
        write_str(out, read_str_or_bin(r, FIELD_BYTES_MAX));
    }
}

/* Adds a list of nodes to a set in which node i is bit i - 1. */
static void parse_nodes(struct reader *r, uint32_t *hosts)
{
    uint32_t count = read_array(r);
    for (uint32_t i = 0; i < count; i++) {
        uint32_t node = read_u32_max(r, TARGET_NODES_MAX);
        if (node > 0) {
            *hosts |= UINT32_C(1) << (node - 1);
        }
    }
}

static bool parse_server_option(struct reader *r, struct bytes key, void *ctx)
{
    struct server_options *o = ctx;
    if (bytes_is(key, "status")) {
        parse_statuses(r, &o->rule);
    } else if (bytes_is(key, "body")) {
        o->rule.body = read_str_or_bin(r, BODY_BYTES_MAX);
    } else if (bytes_is(key, "headers")) {
        parse_headers(r, &o->fields);
    } else if (bytes_is(key, "latency_ms")) {
        parse_latency(r, &o->rule.latency);
    } else if (bytes_is(key, "failure_rate")) {
        o->rule.failure_rate = read_f64(r);
    } else if (bytes_is(key, "down")) {
        o->rule.down = read_bool(r);
    } else if (bytes_is(key, "blocked_nodes")) {
        parse_nodes(r, &o->rule.blocked_hosts);
    } else {
        return false;
    }
    return true;
}

/* cluster_http_server [cluster, url, options, handler?] -> the normalized URL */
void action_http_server(struct test_request *request)
{
    struct target *t = request->cluster->target;
    struct server_options o = {
        .rule.latency = {.min_us = DEFAULT_LATENCY_US, .max_us = DEFAULT_LATENCY_US + 1}};
    char text[URL_TEXT_MAX];
    struct url url;
    struct errmsg errmsg = {""};
    test_request_next_text(request, text, sizeof text);
    if (test_request_next_fields(
            request, parse_server_option, &o,
            "status, body, headers (at most 64), latency_ms, failure_rate, down, blocked_nodes")) {
        if (url_parse(text, &url, &errmsg) != ERR_OK) {
            test_request_fail(request, ERR_INVALID, "http_server(url, { ... }): %s", errmsg.text);
        } else {
            o.rule.url = url_text(&url, text);
            o.rule.fields = buffer_bytes(&o.fields);
            o.rule.handler = action_next_handler(request);
            http_servers_define(t->vtable->http_servers(t), &o.rule);
            struct buffer out = {0};
            write_text(&out, o.rule.url);
            test_request_reply_buffer(request, &out);
        }
    }
    buffer_close(&o.fields);
}

/* cluster_http_response [cluster, request number, {status, body, headers}] */
void action_http_response(struct test_request *request)
{
    struct target *t = request->cluster->target;
    struct server_options o = {.rule.statuses = {200}};
    uint64_t number = read_u64(&request->params);
    if (test_request_next_fields(request, parse_server_option, &o,
                                 "status, body, headers (at most 64)")) {
        const struct http_reply response = {
            .status = o.rule.statuses[0], .fields = buffer_bytes(&o.fields), .body = o.rule.body};
        if (http_servers_resolve(t->vtable->http_servers(t), number, &response)) {
            test_request_reply_nil(request);
        } else {
            test_request_fail(request, ERR_INVALID, "the request is not waiting for a response");
        }
    }
    buffer_close(&o.fields);
}

static void write_received(struct buffer *out, const struct http_received *r)
{
    write_map(out, r->status != 0 ? 9 : 8);
    write_text(out, "at_ms");
    write_f64(out, (double)r->at_us / (double)US_PER_MS);
    write_text(out, "node");
    write_u64(out, r->host + 1);
    write_text(out, "method");
    write_text(out, r->method);
    write_text(out, "url");
    write_text(out, r->url);
    write_text(out, "headers");
    write_raw(out, slice_bytes(r->fields));
    write_text(out, "body");
    write_bin(out, bytes_of(r->body, r->body_size));
    write_bool_field(out, "served", r->is_served);
    write_text(out, "delivered");
    write_bool(out, r->replied);
    if (r->status != 0) {
        write_text(out, "status");
        write_u64(out, (uint64_t)r->status);
    }
}

/* cluster_http_requests [cluster] -> array */
void action_http_requests(struct test_request *request)
{
    struct target *t = request->cluster->target;
    const struct http_servers *all = t->vtable->http_servers(t);
    struct buffer out = {0};
    uint64_t count = http_servers_count(all);
    write_array(&out, (uint32_t)count);
    for (uint64_t i = 0; i < count; i++) {
        write_received(&out, http_servers_received(all, i));
    }
    test_request_reply_buffer(request, &out);
}

/* ---- requests to nodes ----------------------------------------------------------------------- */

enum { METHODS = 7, NODE_BODY_BYTES_MAX = 16 << 20, VALUE_BYTES_MAX = 8192 };

/* Returns the static name of a supported method, or NULL. */
static const char *lookup_method(const char *name)
{
    static const char *const names[METHODS] = {"GET",    "HEAD",    "POST", "PUT",
                                               "DELETE", "OPTIONS", "PATCH"};
    for (size_t i = 0; i < METHODS; i++) {
        if (strcmp(names[i], name) == 0) {
            return names[i];
        }
    }
    return NULL;
}

/* Reads a string and returns a copy, which the caller frees. */
static char *next_string(struct reader *r)
{
    struct bytes text = read_str_or_bin(r, VALUE_BYTES_MAX);
    struct buffer copy = {0};
    buffer_add_bytes(&copy, text);
    char *string = alloc_string(buffer_text(&copy));
    buffer_close(&copy);
    return string;
}

static void free_fields(struct http_field *fields, uint32_t count)
{
    for (uint32_t i = 0; i < count; i++) {
        free((void *)(uintptr_t)fields[i].name);
        free((void *)(uintptr_t)fields[i].value);
    }
    free(fields);
}

/* node_http [cluster, node, method, target, body, [name, value, ...], timeout_ms, token]
 *   -> [status, [name, value, ...], body] */
void action_http(struct test_request *request)
{
    struct target *t = request->cluster->target;
    char method[TEST_REQUEST_NAME_MAX];
    test_request_next_text(request, method, sizeof method);
    char *target = next_string(&request->params);
    struct target_http outgoing = {.method = lookup_method(method), .target = target};
    outgoing.body = read_str_or_bin(&request->params, NODE_BODY_BYTES_MAX);
    uint32_t count = read_array(&request->params) / 2;
    struct http_field *fields = alloc_zeroed(count + 1, sizeof *fields);
    for (uint32_t i = 0; i < count; i++) {
        fields[i].name = next_string(&request->params);
        fields[i].value = next_string(&request->params);
    }
    outgoing.fields = fields;
    outgoing.fields_count = count;
    outgoing.timeout_us = read_ms_as_us(&request->params);
    outgoing.token = read_str_or_bin(&request->params, VALUE_BYTES_MAX);
    if (outgoing.method == NULL || request->params.err != ERR_OK || target[0] != '/') {
        test_request_fail(request, ERR_INVALID,
                          "node:http(method, \"/path\", body, { headers, timeout_ms, user })");
    } else {
        request->cluster->has_other_writers = true; /* The history does not see HTTP requests. */
        t->vtable->http(t, request->node, &outgoing, test_request_forward_reply, request);
    }
    free_fields(fields, count);
    free(target);
}
