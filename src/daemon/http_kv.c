/* Keys, leases and commands over HTTP: from a path and its parameters to a call of the node. */
#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/http_internal.h"
#include "lua/json.h"
#include "wire/fence.h"
#include "wire/reader.h"
#include "wire/rpc.h"
#include "wire/run_header.h"
#include "wire/view.h"
#include "wire/writer.h"

enum { PARAMETERS_MAX = 8 };

/* ---- answers -------------------------------------------------------------------------------- */

/* The entity tag (RFC 9110, 8.8.3) of a key is its version: "17", with the quotes. */
static const char *set_tag(struct http_call *call, struct bytes result, char out[32])
{
    snprintf(out, 32, "\"%" PRIu64 "\"", view_u64(result, "version"));
    http_set_header(call, "ETag", out);
    return out;
}

/* True: whoever asks has this version already, and is told so. */
static bool is_not_modified(struct http_call *call, struct bytes result)
{
    char tag[32];
    const char *known = http_header(call, "If-None-Match");
    set_tag(call, result, tag);
    if (known == NULL || strstr(known, tag) == NULL) {
        return false;
    }
    daemon_http_text(call, 304, "");
    return true;
}

static void answer_kv_get(void *ctx, const struct node_reply *reply);

/* ?raw=1: text and bytes as they were put; JSON, where it is another value. */
static void answer_kv_raw(void *ctx, const struct node_reply *reply)
{
    struct bytes value =
        reply->err == ERR_OK ? view_get(reply->result, "value") : (struct bytes){0};
    struct reader r = reader_of(value);
    bool is_text = value.size > 0 && (reader_peek(&r) == WIRE_STR || reader_peek(&r) == WIRE_BIN);
    if (value.size == 0) {
        answer_kv_get(ctx, reply);
    } else if (is_not_modified(ctx, reply->result)) {
        return;
    } else if (is_text) {
        http_reply(ctx, 200, "application/octet-stream", read_str_or_bin(&r, SIZE_MAX));
    } else {
        daemon_http_value(ctx, value);
    }
}

/* A key that is not there is not found; the machine itself answers without a version. */
static void answer_kv_get(void *ctx, const struct node_reply *reply)
{
    if (reply->err == ERR_OK && view_u64(reply->result, "version") == 0) {
        http_fail(ctx, 404, ERR_NOT_FOUND, "there is no such key");
    } else if (reply->err != ERR_OK || !is_not_modified(ctx, reply->result)) {
        daemon_http_answer(ctx, reply);
    }
}

/* A condition that HTTP knows fails as HTTP has it. */
static void answer_kv_write(void *ctx, const struct node_reply *reply)
{
    char tag[32];
    if (reply->err == ERR_CONFLICT &&
        (http_header(ctx, "If-Match") != NULL || http_header(ctx, "If-None-Match") != NULL)) {
        http_fail(ctx, 412, ERR_CONFLICT, reply->message);
        return;
    }
    if (view_u64(reply->result, "version") > 0) {
        set_tag(ctx, reply->result, tag);
    }
    daemon_http_answer(ctx, reply);
}

/* Likewise one that has ended: a query names none then, and who wants to keep it is told. */
static void answer_lease(void *ctx, const struct node_reply *reply)
{
    struct bytes id = view_get(reply->result, "id"), ended = view_get(reply->result, "ended");
    if (reply->err == ERR_OK && id.size == 0 &&
        (ended.size == 0 || view_bool(reply->result, "ended"))) {
        http_fail(ctx, 404, ERR_NOT_FOUND, "the lease has ended, or there never was one");
    } else {
        daemon_http_answer(ctx, reply);
    }
}

/* ---- what is asked -------------------------------------------------------------------------- */

/* Conditions of HTTP's own. They would be passed over, too. False: refused. */
static bool check_conditions(struct http_call *call, bool takes_version)
{
    static const char *const conditions[] = {"If-Match", "If-None-Match", "If-Modified-Since",
                                             "If-Unmodified-Since", "Content-Range"};
    for (size_t i = takes_version ? 2 : 0; i < sizeof conditions / sizeof *conditions; i++) {
        if (http_header(call, conditions[i]) != NULL) {
            struct buffer message = {0};
            buffer_add_format(&message, "%s is not understood here", conditions[i]);
            http_fail(call, 400, ERR_INVALID, buffer_text(&message));
            buffer_close(&message);
            return false;
        }
    }
    return true;
}

/* "17" -> 17 */
static bool read_tag(const char *tag, uint64_t *version)
{
    char *end;
    if (tag[0] != '"' || tag[1] < '1' || tag[1] > '9') {
        return false;
    }
    errno = 0;
    *version = strtoull(tag + 1, &end, 10);
    return errno == 0 && strcmp(end, "\"") == 0;
}

/* Two headers say the same as if_version: append it. False: refused. */
static bool add_condition(struct http_call *call, const struct http_request *request,
                          struct buffer *args, uint32_t *count)
{
    const char *match = http_header(call, "If-Match"), *none = http_header(call, "If-None-Match");
    char text[HTTP_VALUE_BYTES_MAX];
    uint64_t version = 0;
    if (match == NULL && none == NULL) {
        return true;
    }
    bool is_understood =
        match != NULL ? none == NULL && read_tag(match, &version) : strcmp(none, "*") == 0;
    if (!is_understood || http_query(request, "if_version", text, sizeof text)) {
        http_fail(call, 400, ERR_INVALID,
                  "a condition is If-Match: \"VERSION\", If-None-Match: * or ?if_version=N: one of "
                  "them");
        return false;
    }
    write_u64_field(args, "if_version", version);
    ++*count;
    return true;
}

/* Append the parameters of these names to a map: name, value, ... Keys, "id" and "read" are text, all
 * others numbers. False: one is none, and the call is answered. */
static bool add_parameters(struct http_call *call, const struct http_request *request,
                           const char *const *names, struct buffer *out, uint32_t *count)
{
    char text[HTTP_VALUE_BYTES_MAX];
    *count = 0;
    for (; *names != NULL; names++) {
        if (!http_query(request, *names, text, sizeof text)) {
            continue;
        }
        uint64_t number;
        bool is_text = strcmp(*names, "id") == 0 || strcmp(*names, "read") == 0 ||
                       strcmp(*names, "prefix") == 0 || strcmp(*names, "after") == 0;
        if (!is_text && !daemon_http_number(call, request, *names, &number)) {
            return false;
        }
        write_text(out, *names);
        if (is_text) {
            write_text(out, text);
        } else {
            write_u64(out, number);
        }
        ++*count;
    }
    return true;
}

/* ?fence=LOCK:TOKEN is an argument, and for keys alone; ?fence=TOKEN is an option. False: it is neither,
 * and the call is answered. */
static bool add_fence(struct http_call *call, const struct http_request *request, bool has_key,
                      struct buffer *args, uint32_t *args_count, struct buffer *options,
                      uint32_t *options_count)
{
    char text[HTTP_VALUE_BYTES_MAX];
    struct fence fence;
    struct why why = {""};
    bool is_there = http_query(request, "fence", text, sizeof text);
    if (fence_parse(is_there ? text : NULL, &fence, &why) != ERR_OK ||
        (fence_is_argument(&fence) && !has_key)) {
        http_fail(call, 400, ERR_INVALID,
                  why.text[0] != 0 ? why.text : "only keys heed the fence of a lock");
        return false;
    }
    fence_write(&fence, fence_is_argument(&fence) ? args : options);
    *args_count += fence_is_argument(&fence);
    *options_count += fence_is_option(&fence);
    return true;
}

/* ?redirect=1: who asks wants to talk to the leader itself. True: it was sent there, or told that
 * this is not possible. */
static bool redirected(struct daemon_http *h, struct http_call *call,
                       const struct http_request *request)
{
    char text[8];
    if (!http_query(request, "redirect", text, sizeof text) ||
        raft_role(node_raft(h->node)) == RAFT_LEADER) {
        return false;
    }
    const char *leader = node_leader_http_address(h->node);
    if (leader == NULL) {
        http_fail(call, 503, ERR_NOT_LEADER, "the HTTP address of the leader is not known");
        return true;
    }
    struct buffer url = {0};
    buffer_add_format(&url, "%s://%s%s", h->scheme, leader, http_target(call));
    http_set_header(call, "Location", buffer_text(&url));
    daemon_http_text(call, 307, "the leader is there\n");
    buffer_close(&url);
    return true;
}

/* May this request write? takes_version: add_condition() reads some conditions. False: it was
 * answered. */
static bool may_write(struct daemon_http *h, struct http_call *call,
                      const struct http_request *request, bool takes_version)
{
    if (daemon_access_is_foreign(call)) {
        http_fail(call, 403, ERR_INVALID, "requests of other web pages are refused");
        return false;
    }
    if (!check_conditions(call, takes_version)) {
        return false;
    }
    return !redirected(h, call, request);
}

/* The program of `moonkeeper run` gets a lease: it ends with the program. */
static void add_group(struct http_call *call, const char *command, struct buffer *args,
                      uint32_t *count)
{
    const char *run = http_header(call, RUN_HEADER);
    if (run != NULL && strcmp(command, "lease_grant") == 0) {
        write_text_field(args, "group", run);
        ++*count;
    }
}

/* What a method does with a key or a lease. */
static const struct kv_method {
    const char *path; /* with a '/' at the end: what follows names one */
    enum http_method method;
    const char *name; /* of the command or query of kv */
    const char
        *args[4]; /* parameters that are arguments of it; the others are options of the call */
    node_reply_fn reply;
} kv_methods[] = {
    {"/kv", HTTP_GET, "list", {"prefix", "after", "limit"}, daemon_http_answer},
    {"/kv/", HTTP_GET, "get", {NULL}, answer_kv_get},
    {"/kv/", HTTP_PUT, "set", {"if_version", "lease"}, answer_kv_write},
    {"/kv/", HTTP_DELETE, "delete", {"if_version"}, answer_kv_write},
    {"/lease", HTTP_PUT, "lease_grant", {"ttl_ms"}, daemon_http_answer},
    {"/lease/", HTTP_GET, "lease", {NULL}, answer_lease},
    {"/lease/", HTTP_PUT, "lease_keep", {"ttl_ms"}, answer_lease},
    {"/lease/", HTTP_DELETE, "lease_revoke", {NULL}, daemon_http_answer},
};
static const char *const reading[] = {"read", "timeout_ms", NULL};
static const char *const writing[] = {"id", "timeout_ms", NULL};

/* All that it takes. */
static void list_known(const struct kv_method *m, const char *known[PARAMETERS_MAX])
{
    const char *const *options = m->method == HTTP_GET ? reading : writing;
    size_t count = 0;
    for (size_t i = 0; m->args[i] != NULL; i++) {
        known[count++] = m->args[i];
    }
    for (size_t i = 0; options[i] != NULL; i++) {
        known[count++] = options[i];
    }
    if (m->method != HTTP_GET) {
        known[count++] = "fence";
    }
    known[count++] = m->method != HTTP_GET ? "redirect" : m->reply == answer_kv_get ? "raw" : NULL;
    known[count] = NULL;
}

static bool is_below(const char *path, const char *known)
{
    size_t size = strlen(known);
    return known[size - 1] == '/' ? strncmp(path, known, size) == 0 && path[size] != 0
                                  : strcmp(path, known) == 0;
}

/* *is_path: there is one for another method at least. */
static const struct kv_method *find_kv_method(const struct http_request *request, bool *is_path)
{
    enum http_method method = request->method == HTTP_HEAD   ? HTTP_GET
                              : request->method == HTTP_POST ? HTTP_PUT
                                                             : request->method;
    *is_path = false;
    for (size_t i = 0; i < sizeof kv_methods / sizeof *kv_methods; i++) {
        if (is_below(request->path, kv_methods[i].path)) {
            *is_path = true;
            if (kv_methods[i].method == method) {
                return &kv_methods[i];
            }
        }
    }
    return NULL;
}

/* Append what the path names: a key, or the number of a lease. False: the call is answered. */
static bool add_name(struct http_call *call, const struct kv_method *m, const char *path,
                     struct buffer *args, uint32_t *count)
{
    const char *name = path + strlen(m->path);
    char *end;
    errno = 0;
    if (strcmp(m->path, "/kv/") == 0) {
        write_text_field(args, "key", name);
        *count += 1;
    } else if (*name != 0) {
        write_text(args, "id");
        write_i64(args, strtoll(name, &end, 10));
        *count += 1;
        if (*end != 0 || errno != 0) {
            http_fail(call, 400, ERR_INVALID, "a lease is named by its id, a whole number");
            return false;
        }
    }
    return true;
}

static void ask_kv(struct daemon_http *h, struct http_call *call,
                   const struct http_request *request, const struct kv_method *m)
{
    struct buffer args = {0}, options = {0}, params = {0};
    uint32_t args_count, options_count;
    const char *known[PARAMETERS_MAX];
    char raw[8] = "0";
    bool reads = m->method == HTTP_GET, takes_version = m->reply == answer_kv_write;
    list_known(m, known);
    http_query(request, "raw", raw, sizeof raw);
    if (daemon_http_check_parameters(call, request, known) &&
        (reads || may_write(h, call, request, takes_version)) &&
        add_parameters(call, request, m->args, &args, &args_count) &&
        add_parameters(call, request, reads ? reading : writing, &options, &options_count) &&
        (!takes_version || add_condition(call, request, &args, &args_count)) &&
        (reads ||
         add_fence(call, request, takes_version, &args, &args_count, &options, &options_count)) &&
        add_name(call, m, request->path, &args, &args_count)) {
        bool sets = strcmp(m->name, "set") == 0;
        add_group(call, m->name, &args, &args_count);
        write_array(&params, 4);
        write_text(&params, "kv");
        write_text(&params, m->name);
        write_map(&params, sets + args_count);
        if (sets) {
            write_text(&params, "value");
            write_str(&params, request->body);
        }
        buffer_add_bytes(&params, buffer_bytes(&args));
        write_map(&params, options_count);
        buffer_add_bytes(&params, buffer_bytes(&options));
        daemon_http_ask(h, call, reads ? "query" : "propose", &params,
                        strcmp(raw, "0") == 0 ? m->reply : answer_kv_raw);
    }
    buffer_close(&args);
    buffer_close(&options);
}

bool daemon_http_is_kv(const struct http_request *request)
{
    bool is_path;
    find_kv_method(request, &is_path);
    return is_path;
}

bool daemon_http_kv(struct daemon_http *h, struct http_call *call,
                    const struct http_request *request)
{
    bool is_path;
    const struct kv_method *m = find_kv_method(request, &is_path);
    if (is_path && !daemon_http_may(h, call, "any")) {
        return true;
    }
    if (m != NULL) {
        ask_kv(h, call, request, m);
    } else if (is_path) {
        http_fail(call, 405, ERR_INVALID, "this path takes another method");
    }
    return is_path;
}

/* Of {"machine":..., name:..., "args":..., "options":...} append the values as an array; what is not
 * there is nil. Errors: INVALID, there is another. */
static enum err write_question(struct bytes body, const char *name, struct buffer *out,
                               struct why *why)
{
    const char *const members[] = {"machine", name, "args", "options"};
    uint32_t found = 0;
    write_array(out, 4);
    for (size_t i = 0; i < 4; i++) {
        struct bytes value = view_get(body, members[i]);
        found += value.size > 0;
        if (value.size > 0) {
            write_raw(out, value);
        } else {
            write_nil(out);
        }
    }
    return found == view_count(body) ? ERR_OK
                                     : err_why(why, ERR_INVALID,
                                               "the body is {\"machine\":..., \"%s\":..., "
                                               "\"args\":..., \"options\":...}, and nothing else",
                                               name);
}

/* Those are for `moonkeeper run` to count, which does not look into commands. */
static bool is_lease_of_run(struct http_call *call, struct bytes params)
{
    char command[16] = "";
    view_as_text(view_at(params, 1), command, sizeof command);
    return http_header(call, RUN_HEADER) != NULL && strcmp(command, "lease_grant") == 0;
}

/* Converts a JSON request body to RPC parameters. Errors: INVALID, TOO_LARGE. */
static enum err decode_body(struct bytes text, const char *name, struct buffer *params,
                            struct why *why)
{
    struct buffer body = {0};
    enum err e = json_to_msgpack(text, &body, why);
    struct reader r = reader_of(buffer_bytes(&body));
    if (e == ERR_OK && read_skip(&r) > RPC_VALUES_MAX) {
        e = err_why(why, ERR_TOO_LARGE, "cannot accept the request: it has more than %d values",
                    RPC_VALUES_MAX);
    }
    e = e != ERR_OK ? e : write_question(buffer_bytes(&body), name, params, why);
    buffer_close(&body);
    return e;
}

static enum err decode_command(struct bytes text, struct buffer *params, struct why *why)
{
    return decode_body(text, "command", params, why);
}

static enum err decode_query(struct bytes text, struct buffer *params, struct why *why)
{
    return decode_body(text, "query", params, why);
}

static void ask_machine(struct http_call *call, const char *method,
                        const struct node_reply *decoded)
{
    if (decoded->err != ERR_OK) {
        daemon_http_answer(call, decoded);
        return;
    }
    /* Look up the user again: other requests may have run during the conversion. An unknown token
     * yields a user without permissions. */
    struct daemon_http *h = http_context(call);
    (void)daemon_access_http(h->access, call, &h->user, NULL);
    struct buffer params = {0};
    buffer_add_bytes(&params, decoded->result);
    daemon_http_ask(h, call, method, &params, daemon_http_answer);
}

static void submit_command(void *ctx, const struct node_reply *decoded)
{
    if (is_lease_of_run(ctx, decoded->result)) {
        http_fail(ctx, 400, ERR_INVALID,
                  "at the address of `moonkeeper run` a lease comes from POST "
                  "/lease or /v3/lease/grant: only such end with the program");
    } else {
        ask_machine(ctx, "propose", decoded);
    }
}

static void submit_query(void *ctx, const struct node_reply *decoded)
{
    ask_machine(ctx, "query", decoded);
}

void daemon_http_propose(struct daemon_http *h, struct http_call *call,
                         const struct http_request *request)
{
    if (may_write(h, call, request, false)) {
        const struct conversion conversion = {.user = http_user(call),
                                              .input = request->body,
                                              .convert = decode_command,
                                              .done = submit_command,
                                              .ctx = call};
        converter_run(h->converter, &conversion);
    }
}

void daemon_http_query(struct daemon_http *h, struct http_call *call,
                       const struct http_request *request)
{
    const struct conversion conversion = {.user = http_user(call),
                                          .input = request->body,
                                          .convert = decode_query,
                                          .done = submit_query,
                                          .ctx = call};
    converter_run(h->converter, &conversion);
}
