/* moonkeeper.core: HTTP client and routing primitives for lua/moonkeeper/api/http.lua. */
#include <lauxlib.h>
#include <stdlib.h>
#include <string.h>

#include "port/http.h"
#include "script/api/api.h"
#include "script/core/report.h"
#include "script/core/thread.h"
#include "script/debug/task_info.h"
#include "script/hooks/hook.h"
#include "script/http/fields.h"
#include "script/http/serve.h"
#include "script/protobuf/spool.h"
#include "script/tasks/dropped_request.h"
#include "script/tasks/request.h"
#include "script/tasks/span.h"
#include "script/tasks/task.h"
#include "wire/grpc_message.h"

enum { US_PER_MS = 1000, BODY_MIB_MAX = HTTP_BODY_BYTES_MAX >> 20 };

/* Cancels the request of a task that was canceled or killed. */
static void cancel_request(struct script_host *host, uint64_t call)
{
    host->options.http->cancel(host->options.http->ctx, call);
}

static int on_response(lua_State *L, int status, lua_KContext ctx)
{
    (void)status;
    (void)ctx;
    return request_result(L);
}

static const struct http_port *get_http_port(lua_State *L)
{
    const struct http_port *port = thread_app(L)->host->options.http;
    if (port == NULL) {
        luaL_error(L, "HTTP requests are not available in this context");
    }
    return port;
}

/* Reads the optional paths and PEM texts of http_request(), and returns the total size of the texts.
 * Stack: [-0, +0]. */
static size_t read_connection_arguments(lua_State *L, struct http_spec *spec)
{
    enum { FIRST_PATH = 7, FIRST_PEM = FIRST_PATH + HTTP_PATHS };
    for (int i = 0; i < HTTP_PATHS; i++) {
        spec->paths[i] = luaL_optstring(L, FIRST_PATH + i, NULL);
    }
    const char *socket_path = spec->paths[HTTP_UNIX_SOCKET];
    luaL_argcheck(L, socket_path == NULL || socket_path[0] == '/', FIRST_PATH + HTTP_UNIX_SOCKET,
                  "must be an absolute path");
    /* The paths from HTTP_CA_FILE on are files, each of which has an argument for its contents. */
    size_t pems_size = 0;
    for (int i = HTTP_CA_FILE; i < HTTP_PATHS; i++) {
        size_t size;
        const char *pem = luaL_optlstring(L, FIRST_PEM + i - HTTP_CA_FILE, "", &size);
        spec->pems[i] = bytes_of(pem, size);
        pems_size += size;
    }
    return pems_size;
}

/* Reads timeout_ms and max_bytes of http_request(). */
static void read_limit_arguments(lua_State *L, struct http_spec *spec)
{
    lua_Integer timeout_ms = luaL_checkinteger(L, 5), reply_max = luaL_checkinteger(L, 6);
    luaL_argcheck(L, timeout_ms >= 1 && timeout_ms <= INT32_MAX, 5,
                  "timeout_ms must be at least 1");
    luaL_argcheck(L, reply_max >= 0 && reply_max <= HTTP_BODY_BYTES_MAX, 6,
                  lua_pushfstring(L, "max_bytes must be between 0 and %d MiB", BODY_MIB_MAX));
    spec->timeout_us = (uint64_t)timeout_ms * US_PER_MS;
    spec->reply_bytes_max = (size_t)reply_max;
}

static void set_lookup_label(const struct app *app, struct http_spec *spec)
{
    const char *socket_path = spec->paths[HTTP_UNIX_SOCKET];
    if (socket_path != NULL) {
        request_add_to_label(app, "the connection to ", socket_path, &spec->lookup_label);
    } else {
        request_add_to_label(app, "the DNS lookup of ", spec->url->host, &spec->lookup_label);
    }
}

/* Stack: [-0, +2]. */
static int fail_url(lua_State *L, const char *message)
{
    report_fail(L, ERR_INVALID, message);
    report_set_reason(L, "invalid_url");
    return 2;
}

/* Sends a request to the URL in `text`, and yields until it completes. */
static int send_request(lua_State *L, const char *text, struct http_spec spec, size_t pems_size)
{
    struct url url;
    struct errmsg errmsg = {""};
    const struct http_port *port = get_http_port(L);
    dropped_request_check(L);
    struct task *task = task_require_waitable(L);
    api_lead_require(L, task);
    if (url_parse(text, &url, &errmsg) != ERR_OK) {
        return fail_url(L, errmsg.text);
    }
    if (!url.tls && (spec.paths[HTTP_CA_FILE] != NULL || spec.paths[HTTP_CERT_FILE] != NULL)) {
        return fail_url(L, "ca_file and cert_file require an https:// URL");
    }
    spec.owner = share_id_of_app(task->app->name);
    spec.url = &url;
    set_lookup_label(task->app, &spec);
    /* The largest acceptable response counts in advance toward SCRIPT_REQUESTS_BYTES_MAX. */
    const size_t size_bytes = spec.body.size + pems_size + spec.reply_bytes_max;
    uint64_t call =
        request_begin(L, (struct request_cost){.kind = REQUEST_HTTP, .size_bytes = size_bytes});
    if (call == 0) {
        return report_fail(L, ERR_BUSY, "too many pending requests");
    }
    task->cancel_request = cancel_request;
    task->request = span_begin_http(task->app, &spec);
    port->request(port->ctx, call, &spec);
    return request_await(L, UINT64_MAX, on_response);
}

/* http_request(method, url, {name, value, ...}, body, timeout_ms, max_bytes, unix_socket?,
 *              ca_file?, cert_file?, key_file?, ca_pem?, cert_pem?, key_pem?)
 *   -> {status, {name, value, ...}, body} | nil, err */
static int core_http_request(lua_State *L)
{
    size_t method_size, body_size;
    struct http_spec spec = {.method = luaL_checklstring(L, 1, &method_size)};
    luaL_argcheck(L, fields_is_token(spec.method, method_size), 1, "must be an ASCII token");
    const char *text = luaL_checkstring(L, 2);
    /* This comes first, because a pushed value would take the place of an absent argument. */
    const size_t pems_size = read_connection_arguments(L, &spec);
    spec.fields = fields_push(L, 3, &spec.fields_count);
    const char *body = luaL_checklstring(L, 4, &body_size);
    luaL_argcheck(L, body_size <= HTTP_BODY_BYTES_MAX, 4,
                  lua_pushfstring(L, "body exceeds %d MiB", BODY_MIB_MAX));
    read_limit_arguments(L, &spec);
    spec.body = bytes_of(body, body_size);
    return send_request(L, text, spec, pems_size);
}

/* http_probe(url) -> {status, {name, value, ...}, body} | nil, err
 * Sends GET on a new connection and without a proxy. The body may be incomplete. The caller must
 * limit the time. */
static int core_http_probe(lua_State *L)
{
    /* A small page is read to its end, because a server would log the reset of its connection. */
    enum { PROBE_BYTES = 64 << 10 };
    static const struct http_field no_reuse = {"connection", "close"};
    const struct http_spec spec = {.method = "GET",
                                   .fields = &no_reuse,
                                   .fields_count = 1,
                                   .body = bytes_of_string(""),
                                   .timeout_us = (uint64_t)INT32_MAX * US_PER_MS,
                                   .reply_bytes_max = PROBE_BYTES,
                                   .is_probe = true};
    return send_request(L, luaL_checkstring(L, 1), spec, 0);
}

/* lint_url(url) -> why http_request() would refuse the URL | nil
 * The result is nil except in `lint`, `apps deploy` and a trial, so that an accepted version
 * keeps running. */
static int core_lint_url(lua_State *L)
{
    struct url url;
    struct errmsg errmsg = {""};
    const char *text = luaL_checkstring(L, 1);
    const struct app *app = thread_app(L);
    const bool is_new = app->lints_strictly || app->is_on_trial;
    const bool is_refused = is_new && url_parse(text, &url, &errmsg) != ERR_OK;
    lua_pushstring(L, is_refused ? errmsg.text : NULL);
    return 1;
}

/* ---- routes ---------------------------------------------------------------------------------- */

/* Stores the value on top of the stack as the handler of a route. Stack: [-1, +0]. */
static void set_handler(lua_State *L, uint64_t id)
{
    lua_rawgetp(L, LUA_REGISTRYINDEX, &route_handlers_key);
    lua_insert(L, -2);
    lua_rawseti(L, -2, (lua_Integer)id);
    lua_pop(L, 1);
}

static void clear_handler(lua_State *L, uint64_t id)
{
    lua_pushnil(L);
    set_handler(L, id);
}

/* Parses the cross_origin option. The default allows only GET and HEAD across origins. */
static enum route_origin_policy check_origin_policy(lua_State *L, int index)
{
    if (lua_isnoneornil(L, index)) {
        return ROUTE_ORIGIN_READ_ONLY;
    }
    luaL_checktype(L, index, LUA_TBOOLEAN);
    return lua_toboolean(L, index) ? ROUTE_ORIGIN_ANY : ROUTE_ORIGIN_SAME;
}

/* Returns the validated permission name, or NULL if the argument is nil. */
static const char *check_route_permission(lua_State *L, int index)
{
    struct errmsg errmsg;
    const char *permission = luaL_optstring(L, index, NULL);
    if (permission != NULL && strcmp(permission, "public") != 0 &&
        permission_validate(permission, &errmsg) != ERR_OK) {
        luaL_argerror(L, index, errmsg.text);
    }
    return permission;
}

/* http_route(method, pattern, fn, timeout_ms, cross_origin, permission, as_user) -> id | nil, message
 * fn(request) returns status, {name, value, ...}, body. */
static int core_http_route(lua_State *L)
{
    static const char *const methods[] = {"*",      "GET",     "HEAD",  "POST", "PUT",
                                          "DELETE", "OPTIONS", "PATCH", "GRPC", NULL};
    const char *method = methods[luaL_checkoption(L, 1, NULL, methods)];
    size_t size;
    const char *pattern = luaL_checklstring(L, 2, &size);
    luaL_argcheck(L, strlen(pattern) == size, 2, "pattern contains a NUL byte");
    luaL_checktype(L, 3, LUA_TFUNCTION);
    lua_Integer timeout_ms = luaL_checkinteger(L, 4);
    luaL_argcheck(L, timeout_ms >= 1 && timeout_ms <= INT32_MAX, 4,
                  "timeout_ms must be at least 1");
    task_require_script_permissions(L, "register a route");
    uint64_t id, replaced;
    struct errmsg errmsg = {""};
    /* The casts are safe because route_add() copies the strings. */
    struct route spec = {.method = (char *)(uintptr_t)method,
                         .pattern = (char *)(uintptr_t)pattern,
                         .timeout_us = (uint64_t)timeout_ms * US_PER_MS,
                         .origin_policy = check_origin_policy(L, 5),
                         .permission = (char *)(uintptr_t)check_route_permission(L, 6),
                         .as_user = lua_toboolean(L, 7)};
    task_info_locate(L, &spec.origin);
    if (route_add(thread_app(L), &spec, &id, &replaced, &errmsg) != ERR_OK) {
        lua_pushnil(L);
        lua_pushstring(L, errmsg.text);
        return 2;
    }
    if (replaced != 0) {
        clear_handler(L, replaced);
    }
    lua_pushvalue(L, 3);
    set_handler(L, id);
    lua_pushinteger(L, (lua_Integer)id);
    return 1;
}

/* http_unroute(id) */
static int core_http_unroute(lua_State *L)
{
    lua_Integer id = luaL_checkinteger(L, 1);
    route_remove(thread_app(L), (uint64_t)id);
    clear_handler(L, (uint64_t)id);
    return 0;
}

/* ---- deferred and streamed responses --------------------------------------------------------- */

/* http_stream(status, {name, value, ...}) -> id | nil, err
 * Starts a chunked response to the current task's request. Fails if the request is no longer
 * pending. */
static int core_http_stream(lua_State *L)
{
    size_t count;
    struct buffer list = {0};
    lua_Integer status = luaL_checkinteger(L, 1);
    serve_check_status(L, status);
    const struct http_field *fields = fields_push(L, 2, &count);
    fields_write(&list, fields, count);
    struct served *s = serve_stream(thread_app(L)->host->current, (int)status, buffer_bytes(&list));
    buffer_close(&list);
    if (s == NULL) {
        return report_fail(L, ERR_TIMEOUT, "response was already sent");
    }
    lua_pushinteger(L, (lua_Integer)s->id);
    return 1;
}

/* http_defer() -> true | nil, err
 * Lets the current task's request wait like a stream, which a disconnect or a reload cancels. The
 * handler must drop the request's body first, and must then return a response that is not streamed. */
static int core_http_defer(lua_State *L)
{
    if (!serve_defer_response(task_require_waitable(L))) {
        return report_fail(L, ERR_TIMEOUT, "response was already sent");
    }
    lua_pushboolean(L, true);
    return 1;
}

/* Expects the stream ID at stack index 1 and the chunk at index 2. It is its own continuation, and
 * looks up the stream again because that may have been closed during a wait. */
static int send_chunk(lua_State *L, int status, lua_KContext ctx)
{
    (void)status;
    (void)ctx;
    struct task *task = task_require_waitable(L);
    size_t size;
    const char *chunk = lua_tolstring(L, 2, &size);
    struct served *s = serve_find_stream(task->app->host, (uint64_t)lua_tointeger(L, 1));
    if (s == NULL) {
        return report_fail(L, ERR_UNREACHABLE, "response stream is closed");
    }
    if (s->unread_bytes >= STREAM_WINDOW_BYTES) {
        task_enqueue_waiter(task, &s->senders);
        return task_wait(L, UINT64_MAX, send_chunk, 0);
    }
    if (task_should_yield(task)) {
        return task_yield(L, send_chunk);
    }
    if (size > 0) { /* an empty chunk would terminate the body */
        serve_chunk(s, bytes_of(chunk, size));
    }
    lua_pushboolean(L, true);
    return 1;
}

/* http_send(id, chunk) -> true | nil, err. Blocks while the send window is full. */
static int core_http_send(lua_State *L)
{
    size_t size;
    luaL_checkinteger(L, 1);
    luaL_checklstring(L, 2, &size);
    luaL_argcheck(L, size <= HTTP_BODY_BYTES_MAX, 2,
                  lua_pushfstring(L, "chunk exceeds %d MiB", BODY_MIB_MAX));
    lua_settop(L, 2);
    return send_chunk(L, LUA_OK, 0);
}

enum { OFFER_BYTES_MAX = SPOOL_SMALL_BYTES + 256 }; /* a small response and its framing */

/* http_offer(id, part, ...) -> true, or false if the send window is full or the stream is closed.
 * Sends the parts as one chunk. Never yields, so any task may call it. */
static int core_http_offer(lua_State *L)
{
    char chunk[OFFER_BYTES_MAX];
    size_t size = 0;
    for (int i = 2; i <= lua_gettop(L); i++) {
        size_t part_size;
        const char *part = luaL_checklstring(L, i, &part_size);
        luaL_argcheck(L, part_size <= sizeof chunk - size, i, "chunk is too large");
        memcpy(chunk + size, part, part_size);
        size += part_size;
    }
    luaL_argcheck(L, size > 0, 2, "chunk is empty");
    struct served *s = serve_find_stream(thread_app(L)->host, (uint64_t)luaL_checkinteger(L, 1));
    const bool has_room = s != NULL && s->unread_bytes < STREAM_WINDOW_BYTES;
    if (has_room) {
        serve_chunk(s, bytes_of(chunk, size));
    }
    lua_pushboolean(L, has_room);
    return 1;
}

/* http_stream_id() -> the ID of the current task's streaming response, or nil. */
static int core_http_stream_id(lua_State *L)
{
    const struct served *s = serve_stream_of(task_require_waitable(L));
    if (s == NULL) {
        return 0;
    }
    lua_pushinteger(L, (lua_Integer)s->id);
    return 1;
}

static bool has_client_finished(const struct served *s)
{
    return s->received != NULL && s->received->kind == STREAM_HALF_CLOSED;
}

/* Expects the stream ID at stack index 1. It is its own continuation, like send_chunk(). */
static int receive_message(lua_State *L, int status, lua_KContext ctx)
{
    (void)status;
    (void)ctx;
    struct task *task = task_require_waitable(L);
    struct served *s = serve_find_stream(task->app->host, (uint64_t)lua_tointeger(L, 1));
    const bool is_open_grpc_call = s != NULL && s->receive != NULL;
    if (!is_open_grpc_call || has_client_finished(s)) {
        lua_pushnil(L);
        return 1;
    }
    if (s->received == NULL) {
        if (!s->receiving) {
            s->receiving = true;
            s->receive(s->ctx);
        }
        task_enqueue_waiter(task, &s->receivers);
        return task_wait(L, UINT64_MAX, receive_message, 0);
    }
    if (task_should_yield(task)) {
        return task_yield(L, receive_message);
    }
    struct bytes rest = s->unread;
    const struct bytes message = grpc_message_take(&rest);
    /* The push can run out of memory, so the message is consumed only afterward. */
    lua_pushlstring(L, (const char *)message.data, message.size);
    s->unread = rest;
    if (rest.size == 0) {
        serve_free_received(s);
    }
    return 1;
}

/* http_receive(id) -> the next message of a gRPC call, or nil after the last one. Blocks. */
static int core_http_receive(lua_State *L)
{
    luaL_checkinteger(L, 1);
    return receive_message(L, LUA_OK, 0);
}

/* ---- registration ---------------------------------------------------------------------------- */

void api_http_prepare(lua_State *L)
{
    lua_newtable(L);
    lua_rawsetp(L, LUA_REGISTRYINDEX, &route_handlers_key);
}

void api_http_add(lua_State *L)
{
    static const luaL_Reg functions[] = {
        {"http_request", core_http_request}, {"http_route", core_http_route},
        {"http_unroute", core_http_unroute}, {"http_defer", core_http_defer},
        {"http_stream", core_http_stream},   {"http_stream_id", core_http_stream_id},
        {"http_send", core_http_send},       {"http_offer", core_http_offer},
        {"http_receive", core_http_receive}, {"http_probe", core_http_probe},
        {"lint_url", core_lint_url},         {NULL, NULL},
    };
    luaL_setfuncs(L, functions, 0);
}
