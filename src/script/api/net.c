/* moonkeeper.core: socket primitives for lua/moonkeeper/api/net.lua, which validates their
 * arguments and keeps to the order of calls that port/sockets.h requires. See script/tasks/socket.h
 * for ownership rules.
 *
 * Times are deadlines in ms on the clock of now_ms(). `lease_ms` is the deadline of the locks and
 * singletons that govern the call, or nil. Leadership is checked here. */
#include <lauxlib.h>
#include <stdio.h>

#include "base/min.h"
#include "lua/value.h"
#include "script/api/api.h"
#include "script/core/report.h"
#include "script/core/thread.h"
#include "script/hooks/hook.h"
#include "script/tasks/dropped_request.h"
#include "script/tasks/request.h"
#include "script/tasks/socket.h"
#include "script/tasks/span.h"
#include "script/tasks/task.h"

enum { US_PER_MS = 1000 };

static const struct sockets_port *get_port(lua_State *L)
{
    const struct sockets_port *port = thread_app(L)->host->options.sockets;
    if (port == NULL) {
        luaL_error(L, "sockets are not available in this context");
    }
    return port;
}

/* Returns the socket whose ID is the first argument, or NULL if it is closed. */
static struct script_socket *find_socket(lua_State *L)
{
    return script_socket_find(thread_app(L), (uint64_t)luaL_checkinteger(L, 1));
}

static int fail_closed(lua_State *L)
{
    report_fail(L, ERR_UNREACHABLE, "the socket is closed");
    report_set_reason(L, "closed");
    return 2;
}

/* Converts an optional deadline to microseconds. Returns UINT64_MAX if there is none. */
static uint64_t check_deadline_us(lua_State *L, int index)
{
    if (lua_isnoneornil(L, index)) {
        return UINT64_MAX;
    }
    lua_Integer ms = luaL_checkinteger(L, index);
    return ms > 0 ? (uint64_t)ms * US_PER_MS : 0;
}

/* Lowers *until_us to the end of the task's leadership. Returns the reason if the leadership is
 * already lost, or else NULL. */
static const char *limit_by_leadership(const struct task *task, uint64_t *until_us)
{
    if (task == NULL || task->lead == NULL) {
        return NULL;
    }
    struct script_host *host = task->app->host;
    struct script_view view;
    inbox_view(&host->inbox, &view);
    uint64_t margin_us = min_u64(host->options.limits.lease_margin_us, view.lease_until_us);
    *until_us = min_u64(*until_us, view.lease_until_us - margin_us);
    return lead_loss_reason(host, task->lead->lead.token);
}

/* Checks the leases of the current task and of a socket's owner. *until_us is the deadline of their
 * locks, and becomes the deadline of all leases. Errors: NOT_LEADER, FENCED. */
static enum err limit_by_leases(struct script_host *host, const struct task *owner,
                                uint64_t *until_us, struct errmsg *errmsg)
{
    const char *reason = limit_by_leadership(host->current, until_us);
    if (reason == NULL) {
        reason = limit_by_leadership(owner, until_us);
    }
    if (reason != NULL) {
        return err_format(errmsg, ERR_NOT_LEADER, "%s", reason);
    }
    if (host_now_us(host) >= *until_us) {
        return err_format(errmsg, ERR_FENCED, "the lease has ended");
    }
    return ERR_OK;
}

/* Traces the request that the current task has just begun. */
static void trace_wait(const struct script_socket *s, const char *call)
{
    s->app->host->current->request = span_begin(s->app, ACTION_SOCKET, call, s->address);
}

/* Traces a call that has completed without waiting. */
static void trace_result(const struct script_socket *s, const char *call, enum err err)
{
    struct span *span = span_begin(s->app, ACTION_SOCKET, call, s->address);
    span_end(&span, err_name(err));
}

/* ---- connecting ------------------------------------------------------------------------------ */

/* Returns the time until a deadline, but at least 1. Lua derives deadlines from now_ms(), so the
 * current time is rounded down in the same way to recover the timeout that the script gave. */
static uint64_t compute_timeout_us(const struct script_host *host, uint64_t until_us)
{
    const uint64_t now_us = host_now_us(host) / US_PER_MS * US_PER_MS;
    return until_us > now_us ? until_us - now_us : 1;
}

/* Reports the overuse and returns ERR_BUSY if the app may not open another socket. */
static enum err admit_socket(struct app *app, const struct sockets_port *port,
                             struct errmsg *errmsg)
{
    if (app->sockets_count >= port->per_app_max) {
        overuse_on_limit(app, port->per_app_max, "open sockets");
        return err_format(
            errmsg, ERR_BUSY,
            "this app already has %u open sockets; close those that it no longer needs",
            port->per_app_max);
    }
    return ERR_OK;
}

/* socket_connect(record, owner, host, port, is_datagram, until_ms, lease_ms) -> true | nil, err
 * Sets record.id before it blocks, so that the socket can be closed if the task is canceled. */
static int core_socket_connect(lua_State *L)
{
    const struct sockets_port *port = get_port(L);
    struct app *app = thread_app(L);
    luaL_checktype(L, 1, LUA_TTABLE);
    struct task *owner = luaL_checkudata(L, 2, TASK_TYPE);
    uint64_t until_us = check_deadline_us(L, 6), lease_until_us = check_deadline_us(L, 7);
    const uint64_t timeout_us = compute_timeout_us(app->host, until_us);
    struct socket_spec spec = {.host = luaL_checkstring(L, 3),
                               .port = (uint16_t)luaL_checkinteger(L, 4),
                               .is_datagram = lua_toboolean(L, 5),
                               .timeout_us = timeout_us};
    dropped_request_check(L);
    task_require_waitable(L);
    if (task_has(owner, TRAIT_ACTS_AS_APP)) {
        owner = NULL; /* The app owns the socket. */
    } else if (owner->state >= TASK_RELEASING) {
        return report_fail(L, ERR_CANCELED, "the task that created the socket has finished");
    }
    struct errmsg errmsg;
    enum err e = limit_by_leases(app->host, owner, &lease_until_us, &errmsg);
    if (e == ERR_OK) {
        e = admit_socket(app, port, &errmsg);
    }
    if (e != ERR_OK) {
        return report_fail(L, e, errmsg.text);
    }
    /* This is the ID that script_socket_add() will assign. Storing it can raise an error, which
     * must not happen after request_begin(). */
    lua_pushinteger(L, (lua_Integer)(app->socket_ids + 1));
    lua_setfield(L, 1, "id");
    uint64_t call = request_begin(L, (struct request_cost){0});
    if (call == 0) {
        lua_pushnil(L);
        lua_setfield(L, 1, "id");
        return report_fail(L, ERR_BUSY, "too many pending requests");
    }
    const bool is_unix_socket = spec.port == 0;
    request_add_to_label(app, is_unix_socket ? "the connection to " : "the DNS lookup of ",
                         spec.host, &spec.lookup_label);
    struct script_socket *s = script_socket_add(app, owner, port->connect(port->ctx, call, &spec));
    s->is_datagram = spec.is_datagram;
    snprintf(s->address, sizeof s->address, strchr(spec.host, ':') != NULL ? "[%s]:%u" : "%s:%u",
             spec.host, spec.port);
    trace_wait(s, "connect");
    return request_await(L, until_us, request_on_done);
}

static struct bytes opt_pem(lua_State *L, int index)
{
    size_t size;
    const char *pem = luaL_optlstring(L, index, "", &size);
    return bytes_of(pem, size);
}

/* socket_start_tls(id, server_name, ca_pem?, cert_pem?, key_pem?, verifies, until_ms)
 *   -> true | nil, err */
static int core_socket_start_tls(lua_State *L)
{
    struct script_socket *s = find_socket(L);
    const struct socket_tls tls = {.server_name = luaL_checkstring(L, 2),
                                   .ca_pem = opt_pem(L, 3),
                                   .cert_pem = opt_pem(L, 4),
                                   .key_pem = opt_pem(L, 5),
                                   .skips_verification = !lua_toboolean(L, 6)};
    uint64_t until_us = check_deadline_us(L, 7);
    task_require_waitable(L);
    if (s == NULL) {
        return fail_closed(L);
    }
    uint64_t call = request_begin(L, (struct request_cost){0});
    if (call == 0) {
        return report_fail(L, ERR_BUSY, "too many pending requests");
    }
    trace_wait(s, "start_tls");
    get_port(L)->start_tls(s->handle, call, &tls);
    return request_await(L, until_us, request_on_done);
}

/* socket_peer_certificate(id) -> DER, signature algorithm | nil */
static int core_socket_peer_certificate(lua_State *L)
{
    const struct sockets_port *port = get_port(L);
    struct buffer *der = value_buffer_push(L);
    const struct script_socket *s = find_socket(L);
    const char *algorithm =
        s != NULL && port->peer_certificate != NULL ? port->peer_certificate(s->handle, der) : NULL;
    if (algorithm == NULL) {
        lua_pushnil(L);
        return 1;
    }
    lua_pushlstring(L, (const char *)der->data, der->size);
    buffer_close(der);
    lua_pushstring(L, algorithm);
    return 2;
}

/* ---- transferring data ----------------------------------------------------------------------- */

/* Continues after a wait or a yield. Returns false, so that Lua repeats the call, or raises an
 * error if the task was canceled. */
static int on_ready(lua_State *L, int status, lua_KContext ctx)
{
    (void)status;
    (void)ctx;
    task_wake_reason(L);
    lua_pushboolean(L, false);
    return 1;
}

/* Waits until the socket may be ready or the deadline at index 2 has passed, and returns false. The
 * caller then retries from Lua, which provides the current deadline of the leases. */
static int await_ready(lua_State *L, struct script_socket *s, enum socket_direction direction)
{
    uint64_t until_us = check_deadline_us(L, 2);
    if (host_now_us(s->app->host) >= until_us) {
        return report_fail(L, ERR_TIMEOUT, NULL);
    }
    uint64_t call = request_begin(L, (struct request_cost){0});
    if (call == 0) {
        return report_fail(L, ERR_BUSY, "too many pending requests");
    }
    trace_wait(s, direction == SOCKET_SEND ? "send" : "receive");
    get_port(L)->wait(s->handle, call, direction);
    return request_await(L, until_us, on_ready);
}

/* Returns nil and the error. A datagram socket remains usable unless its lease has ended. */
static int fail_socket(lua_State *L, struct script_socket *s, enum err err, const char *message)
{
    if (!s->is_datagram || err == ERR_NOT_LEADER || err == ERR_FENCED) {
        script_socket_abort(s);
    }
    return report_fail(L, err, message);
}

/* socket_send(id, until_ms, lease_ms, data, offset) -> number of bytes | false | nil, err
 * Sends a part of the data after the offset. false means that the call must be repeated. */
static int core_socket_send(lua_State *L)
{
    struct script_socket *s = find_socket(L);
    uint64_t lease_until_us = check_deadline_us(L, 3);
    size_t size, sent = 0, offset = (size_t)luaL_checkinteger(L, 5);
    const char *data = luaL_checklstring(L, 4, &size);
    luaL_argcheck(L, offset <= size, 5, "out of range");
    dropped_request_check(L);
    struct task *task = task_require_waitable(L);
    if (s == NULL) {
        return fail_closed(L);
    }
    /* A peer that is always ready must not let the task exhaust its CPU budget. */
    if (task_should_yield(task)) {
        return task_yield(L, on_ready);
    }
    struct errmsg errmsg;
    enum err e = limit_by_leases(task->app->host, s->owner, &lease_until_us, &errmsg);
    if (e == ERR_OK) {
        s->until_us = lease_until_us;
        s->has_leased_data = lease_until_us != UINT64_MAX;
        e = get_port(L)->send(s->handle, bytes_of(data + offset, size - offset), &sent, &errmsg);
        s->is_sending = !s->is_datagram && offset + sent < size;
    }
    if (e == ERR_BUSY) {
        return await_ready(L, s, SOCKET_SEND);
    }
    trace_result(s, "send", e);
    if (e != ERR_OK) {
        return fail_socket(L, s, e, errmsg.text);
    }
    lua_pushinteger(L, (lua_Integer)sent);
    return 1;
}

/* socket_receive(id, until_ms, lease_ms) -> data | false | nil, err
 * For a stream, an empty string marks the end. false means that the call must be repeated. */
static int core_socket_receive(lua_State *L)
{
    struct script_socket *s = find_socket(L);
    uint64_t lease_until_us = check_deadline_us(L, 3);
    struct task *task = task_require_waitable(L);
    if (s == NULL) {
        return fail_closed(L);
    }
    if (task_should_yield(task)) {
        return task_yield(L, on_ready);
    }
    uint8_t data[SOCKET_CHUNK_BYTES];
    size_t size = 0;
    struct errmsg errmsg;
    enum err e = limit_by_leases(task->app->host, s->owner, &lease_until_us, &errmsg);
    if (e == ERR_OK) {
        e = get_port(L)->receive(s->handle, data, &size, &errmsg);
    }
    if (e == ERR_BUSY) {
        return await_ready(L, s, SOCKET_RECEIVE);
    }
    if (e != ERR_OK) {
        trace_result(s, "receive", e);
        return fail_socket(L, s, e, errmsg.text);
    }
    lua_pushlstring(L, (const char *)data, size);
    return 1;
}

/* ---- closing --------------------------------------------------------------------------------- */

/* socket_shutdown(id) -> true | nil, err */
static int core_socket_shutdown(lua_State *L)
{
    struct script_socket *s = find_socket(L);
    if (s == NULL) {
        return fail_closed(L);
    }
    get_port(L)->shutdown(s->handle);
    lua_pushboolean(L, true);
    return 1;
}

/* socket_close(id, aborts): ignores a closed socket */
static int core_socket_close(lua_State *L)
{
    struct script_socket *s = find_socket(L);
    const struct task *task = thread_app(L)->host->current;
    if (s == NULL) {
        return 0;
    }
    if (lua_toboolean(L, 2)) {
        script_socket_abort(s);
        return 0;
    }
    /* A canceled task closes its <close> variables while it unwinds, possibly in the middle of a
     * message. A deferred function closes deliberately, so it does not count as interrupted. */
    const bool is_interrupted = task == NULL || task->closing || task_must_unwind(task);
    script_socket_close(s, is_interrupted);
    return 0;
}

/* socket_is_open(id) -> boolean */
static int core_socket_is_open(lua_State *L)
{
    lua_pushboolean(L, find_socket(L) != NULL);
    return 1;
}

/* socket_abort_under(task): aborts the sockets of the task and its descendants */
static int core_socket_abort_under(lua_State *L)
{
    script_socket_abort_under(luaL_checkudata(L, 1, TASK_TYPE));
    return 0;
}

void api_net_add(lua_State *L)
{
    static const luaL_Reg functions[] = {
        {"socket_connect", core_socket_connect},
        {"socket_start_tls", core_socket_start_tls},
        {"socket_peer_certificate", core_socket_peer_certificate},
        {"socket_send", core_socket_send},
        {"socket_receive", core_socket_receive},
        {"socket_shutdown", core_socket_shutdown},
        {"socket_close", core_socket_close},
        {"socket_is_open", core_socket_is_open},
        {"socket_abort_under", core_socket_abort_under},
        {NULL, NULL},
    };
    luaL_setfuncs(L, functions, 0);
}
