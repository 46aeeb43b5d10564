#include "daemon/http_internal.h"

#include <errno.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "base/alloc.h"
#include "base/nearest.h"
#include "daemon/changes.h"
#include "daemon/events.h"
#include "daemon/metrics.h"
#include "daemon/routes.h"
#include "lua/embed.h"
#include "lua/json.h"
#include "net/http_server.h"
#include "wire/http_page.h"
#include "wire/reader.h"
#include "wire/view.h"
#include "wire/writer.h"

static const char json_type[] = "application/json";
static const char text_type[] = "text/plain; charset=utf-8";

/* ---- answers -------------------------------------------------------------------------------- */

static int status_code_of(enum err e)
{
    switch (e) {
    case ERR_OK:
        return 200;
    case ERR_INVALID:
        return 400;
    case ERR_NOT_FOUND:
        return 404;
    case ERR_DENIED:
        return 403;
    case ERR_CONFLICT:
    case ERR_FENCED:
        return 409;
    case ERR_TOO_LARGE:
        return 413;
    case ERR_REJECTED:
        return 422;
    case ERR_NOT_LEADER:
    case ERR_NO_SPACE:
    case ERR_STUCK:
    case ERR_BUSY:
    case ERR_SHUTDOWN:
    case ERR_UNREACHABLE:
        return 503;
    case ERR_TIMEOUT:
    case ERR_OUTCOME_UNKNOWN:
        return 504;
    case ERR_QUOTA_EXCEEDED:
        return 507;
    default:
        return 500;
    }
}

void daemon_http_text(struct http_call *call, int status, const char *text)
{
    http_reply(call, status, text_type, bytes_of_string(text));
}

/* Large values are not indented, because indentation can multiply their size by 50. */
static enum err encode_value(struct bytes value, struct buffer *text, struct why *why)
{
    enum { INDENTED_BYTES_MAX = 64 << 10 };
    static const uint8_t nil = 0xc0;
    const struct json_style style = {.indent = value.size <= INDENTED_BYTES_MAX ? 2 : 0,
                                     .lenient = true};
    enum err e = json_from_msgpack(value.size > 0 ? value : bytes_of(&nil, 1), &style, text, why);
    buffer_add_u8(text, '\n');
    return e;
}

static void send_value(void *ctx, const struct node_reply *encoded)
{
    if (encoded->err == ERR_OK) {
        http_reply(ctx, 200, json_type, encoded->result);
    } else { /* a command has been applied by now, so the error must not invite a retry */
        http_fail(ctx, 500, ERR_OUTCOME_UNKNOWN, encoded->message);
    }
}

void daemon_http_value(struct http_call *call, struct bytes value)
{
    const struct daemon_http *h = http_context(call);
    const struct conversion conversion = {.user = http_user(call),
                                          .input = value,
                                          .convert = encode_value,
                                          .done = send_value,
                                          .ctx = call};
    converter_run(h->converter, &conversion);
}

bool daemon_http_takes_answer(void *ctx)
{
    const struct daemon_http *h = http_context(ctx);
    return converter_has_room(h->converter, http_user(ctx));
}

static bool is_closing(void *ctx)
{
    return http_is_closing(ctx);
}

static void on_closing(void *ctx)
{
    const struct daemon_http *h = ctx;
    node_review_reads(h->node);
}

void daemon_http_answer(void *ctx, const struct node_reply *reply)
{
    struct http_call *call = ctx;
    if (reply->err == ERR_OK) {
        daemon_http_value(call, reply->result);
    } else {
        http_fail(call, status_code_of(reply->err), reply->err, reply->message);
    }
}

void daemon_http_ask(struct daemon_http *h, struct http_call *call, const char *method,
                     struct buffer *params, node_reply_fn reply)
{
    const struct node_caller caller = {.reply = reply,
                                       .ctx = call,
                                       .takes = daemon_http_takes_answer,
                                       .is_closing = is_closing,
                                       .user = &h->user};
    node_call_from(h->node, bytes_of_string(method), buffer_bytes(params), &caller);
    buffer_close(params);
}

/* ---- health and roles ----------------------------------------------------------------------- */

static void get_alive(struct daemon_http *h, struct http_call *call,
                      const struct http_request *request)
{
    (void)h;
    (void)request;
    daemon_http_text(call, 200, "ok\n");
}

/* What a script of this node did not manage, appended. */
static void find_trouble(const struct script_host *scripts, struct buffer *out)
{
    struct slice owned = script_host_apps(scripts);
    struct bytes apps = slice_bytes(owned);
    for (uint32_t i = 0; i < view_count(apps); i++) {
        char name[64], state[16], error[1024];
        struct bytes app = view_at(apps, i);
        view_text(app, "app", name, sizeof name);
        view_text(app, "state", state, sizeof state);
        view_text(app, "error", error, sizeof error);
        if (strcmp(state, "running") != 0) {
            buffer_add_format(out, "application \"%s\" %s%s%s\n", name,
                              error[0] != 0 ? "failed" : "is starting", error[0] != 0 ? ": " : "",
                              error);
        }
    }
    slice_close(&owned);
}

/* Why it is not ready to be sent work, appended. It is if it knows a leader, applies the log and has
 * caught up since it started, has room for what is written, and its scripts run. */
static void find_unready(const struct daemon_http *h, struct buffer *out)
{
    if (node_waits(h->node) != NULL) {
        buffer_add_format(out, "%s\n", node_waits(h->node));
    } else if (node_quarantine(h->node) != NULL) {
        buffer_add_format(out, "%s\n", node_quarantine(h->node));
    } else if (raft_leader(node_raft(h->node)) == 0) {
        buffer_add_format(out, "no leader is known\n");
    } else if (node_stuck(h->node) != NULL) {
        buffer_add_format(out, "%s\n", node_stuck(h->node));
    } else if (!node_has_caught_up(h->node)) {
        buffer_add_format(out, "it has just started and is catching up with the cluster\n");
    } else if (node_disk_is_full(h->node)) {
        buffer_add_format(out, "the disk is full\n");
    } else if (h->scripts != NULL) {
        find_trouble(h->scripts, out);
    }
}

/* That it is not ready everybody may know; why, only who may observe it. */
static void get_ready(struct daemon_http *h, struct http_call *call,
                      const struct http_request *request)
{
    (void)request;
    struct buffer why = {0};
    struct user user;
    find_unready(h, &why);
    bool is_told = why.size == 0 || (daemon_access_http(h->access, call, &user, NULL) == ERR_OK &&
                                     user_has(&user, "observe", (struct bytes){0}));
    daemon_http_text(call, why.size == 0 ? 200 : 503,
                     why.size == 0 ? "ok\n"
                     : is_told     ? buffer_text(&why)
                               : "not ready; moonkeeper status on its host says why, or a token "
                                 "with the right \"observe\" here\n");
    buffer_close(&why);
}

static void get_leader(struct daemon_http *h, struct http_call *call,
                       const struct http_request *request)
{
    (void)request;
    bool leads = node_leads(h->node);
    daemon_http_text(call, leads ? 200 : 503, leads ? "leader\n" : "not the leader\n");
}

/* ?lag=N: at most so many entries behind what is known to be committed. */
static void get_follower(struct daemon_http *h, struct http_call *call,
                         const struct http_request *request)
{
    const struct raft *raft = node_raft(h->node);
    uint64_t lag_max = UINT64_MAX, lag = raft_commit_index(raft) - node_last_applied(h->node);
    if (!daemon_http_number(call, request, "lag", &lag_max)) {
        return;
    }
    bool follows = raft_role(raft) == RAFT_FOLLOWER && raft_leader(raft) != 0 &&
                   node_quarantine(h->node) == NULL;
    daemon_http_text(call, follows && lag <= lag_max ? 200 : 503,
                     !follows         ? "not a follower\n"
                     : lag <= lag_max ? "follower\n"
                                      : "too far behind\n");
}

static void get_status(struct daemon_http *h, struct http_call *call,
                       const struct http_request *request)
{
    (void)request;
    daemon_http_ask(h, call, "status", &(struct buffer){0}, daemon_http_answer);
}

static void get_metrics(struct daemon_http *h, struct http_call *call,
                        const struct http_request *request)
{
    (void)request;
    struct metrics page = {.prefix = "moonkeeper_"};
    daemon_metrics_write(&(struct daemon_metrics_of){.node = h->node,
                                                     .scripts = h->scripts,
                                                     .fs = h->fs,
                                                     .log = h->log,
                                                     .clients = h->clients},
                         &page);
    http_reply(call, 200, "text/plain; version=0.0.4; charset=utf-8", buffer_bytes(&page.out));
    buffer_close(&page.out);
}

/* ---- watching ------------------------------------------------------------------------------- */

/* Generated from status_page.html. */
extern const struct embedded_file embedded_pages[];

/* The page has all in itself and asks nobody but this node: so nothing else is allowed to it. */
static void get_page(struct daemon_http *h, struct http_call *call,
                     const struct http_request *request)
{
    (void)h;
    (void)request;
    http_set_header(call, "Content-Security-Policy",
                    "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; "
                    "connect-src 'self'; img-src data:; frame-ancestors 'none'");
    http_set_header(call, "Cache-Control", "no-cache");
    http_reply(call, 200, "text/html; charset=utf-8",
               bytes_of(embedded_pages[0].data, embedded_pages[0].size));
}

static void get_events(struct daemon_http *h, struct http_call *call,
                       const struct http_request *request)
{
    (void)request;
    daemon_events_stream(h->events, call, &h->user);
}

static void get_changes(struct daemon_http *h, struct http_call *call,
                        const struct http_request *request)
{
    daemon_changes_stream(h->changes, call, request);
}

void daemon_http_note(struct daemon_http *h, const char *name, raft_term term, struct bytes fields)
{
    if (h != NULL) {
        daemon_events_note(h->events, name, term, fields);
    }
}

/* ---- parameters ----------------------------------------------------------------------------- */

/* One that is misspelt would be passed over, and what it asks for with it. False: refused. */
bool daemon_http_check_parameters(struct http_call *call, const struct http_request *request,
                                  const char *const *known)
{
    char name[64];
    struct buffer message = {0};
    if (strstr(request->query, "%00") != NULL) {
        http_fail(call, 400, ERR_INVALID, "a parameter cannot have a zero byte");
        return false;
    }
    if (!http_query_is_odd(request, known, name, sizeof name)) {
        return true;
    }
    size_t count = 0;
    bool is_known = false;
    for (; known[count] != NULL; count++) {
        is_known = is_known || strcmp(known[count], name) == 0;
    }
    const char *nearest = nearest_name(name, known, count);
    buffer_add_format(&message,
                      is_known ? "the parameter %s is there more than once, or without a value"
                               : "there is no parameter \"%s\" here",
                      name);
    if (!is_known && nearest != NULL) {
        buffer_add_format(&message, "; did you mean %s?", nearest);
    }
    for (size_t i = 0; !is_known && nearest == NULL && i < count; i++) {
        buffer_add_format(&message, "%s%s", i == 0 ? "; known are " : ", ", known[i]);
    }
    http_fail(call, 400, ERR_INVALID, buffer_text(&message));
    buffer_close(&message);
    return false;
}

bool daemon_http_number(struct http_call *call, const struct http_request *request,
                        const char *name, uint64_t *value)
{
    char text[HTTP_VALUE_BYTES_MAX], *end;
    struct why why;
    if (!http_query(request, name, text, sizeof text)) {
        return true;
    }
    errno = 0;
    uint64_t number = strtoull(text, &end, 10);
    if (text[0] >= '0' && text[0] <= '9' && *end == 0 && errno == 0) {
        *value = number;
        return true;
    }
    err_why(&why, ERR_INVALID, "%s must be a whole number", name);
    http_fail(call, 400, ERR_INVALID, why.text);
    return false;
}

/* ---- routes --------------------------------------------------------------------------------- */

static const struct daemon_http_path routes[] = {
    {"/", "observe", get_page, {NULL}, HTTP_GET, false, "a page that shows the cluster live"},
    {"/healthz", NULL, get_alive, {NULL}, HTTP_GET, true, "200 while the process lives"},
    {"/livez", NULL, get_alive, {NULL}, HTTP_GET, true, "the same"},
    {"/readyz",
     NULL,
     get_ready,
     {NULL},
     HTTP_GET,
     true,
     "200 when the node takes part in all that it should, else 503 and the reason"},
    {"/leader", NULL, get_leader, {NULL}, HTTP_GET, true, "200 on the leader, else 503"},
    {"/follower",
     NULL,
     get_follower,
     {"lag"},
     HTTP_GET,
     true,
     "200 on a follower; ?lag=N: one that is at most N entries behind"},
    {"/status", "observe", get_status, {NULL}, HTTP_GET, false, "what the node knows, as JSON"},
    {"/metrics", "observe", get_metrics, {NULL}, HTTP_GET, false, "for Prometheus"},
    {"/events",
     "observe",
     get_events,
     {NULL},
     HTTP_GET,
     false,
     "what happens, as server-sent events"},
    {"/changes",
     "any",
     get_changes,
     {"prefix", "from"},
     HTTP_GET,
     false,
     "each change of a key that begins with prefix, as server-sent events; from: the first index "
     "(now)"},
    {"/propose",
     "any",
     daemon_http_propose,
     {"redirect"},
     HTTP_POST,
     false,
     "{\"machine\", \"command\", \"args\", \"options\"}: have a state machine carry out a command"},
    {"/query",
     "any",
     daemon_http_query,
     {NULL},
     HTTP_POST,
     false,
     "{\"machine\", \"query\", \"args\", \"options\"}: ask a state machine"},
};

/* http_kv.c answers these. */
static const struct daemon_http_path kv_paths[] = {
    {.path = "/kv",
     .right = "any",
     .help =
         "GET: the keys that begin with prefix, in order, with their values; limit (100), read. "
         "Where the answer has `next`, more follow: after=NEXT"},
    {.path = "/kv/KEY",
     .right = "any",
     .help = "GET, PUT and DELETE a key. GET: read, raw=1 (the value alone). PUT: lease. PUT and "
             "DELETE: if_version, fence (LOCK:TOKEN, or the TOKEN of a leadership), id, redirect=1 "
             "(answer with the leader's address). The "
             "version is also the ETag, for If-Match: \"VERSION\" and If-None-Match: * (412 when "
             "they do not hold)"},
    {.path = "/lease",
     .right = "any",
     .help = "POST: a lease for ttl_ms; its id in the answer is for lease of /kv/KEY"},
    {.path = "/lease/ID",
     .right = "any",
     .help = "PUT: it has its time again, or another ttl_ms. GET: what is left of it. DELETE: it "
             "ends, and its keys go. 404: it has ended"},
};

void daemon_http_list(void (*take)(void *ctx, const struct daemon_http_path *path), void *ctx)
{
    for (size_t i = 0; i < sizeof routes / sizeof routes[0]; i++) {
        take(ctx, &routes[i]);
    }
    for (size_t i = 0; i < sizeof kv_paths / sizeof kv_paths[0]; i++) {
        take(ctx, &kv_paths[i]);
    }
}

static const struct daemon_http_path *find_route(const char *path)
{
    for (size_t i = 0; i < sizeof routes / sizeof routes[0]; i++) {
        if (strcmp(path, routes[i].path) == 0) {
            return &routes[i];
        }
    }
    return NULL;
}

static void take_route(struct daemon_http *h, struct http_call *call,
                       const struct http_request *request, const struct daemon_http_path *route)
{
    if (request->method != route->method &&
        (request->method != HTTP_HEAD || route->method != HTTP_GET)) {
        http_fail(call, 405, ERR_INVALID, "this path takes another method");
    } else if (daemon_http_check_parameters(call, request, route->parameters)) {
        route->handle(h, call, request);
    }
}

/* False: refused, for it may be a page whose name was pointed here. */
static bool check_host(const struct daemon_http *h, struct http_call *call)
{
    if (http_host_is_known(daemon_http_header(call, "Host"), h->names)) {
        return true;
    }
    http_fail(call, 403, ERR_INVALID,
              "this node does not know itself by the name in Host; http_names in its configuration "
              "has those that it answers to, beside addresses and the name of its machine");
    return false;
}

static void add_path(void *ctx, const struct daemon_http_path *path)
{
    struct buffer *known = ctx;
    buffer_add_format(known, "%s%s", known->size > 0 ? ", " : "", path->path);
}

static void refuse_path(struct http_call *call)
{
    struct buffer known = {0};
    struct why why;
    daemon_http_list(add_path, &known);
    err_why(&why, ERR_NOT_FOUND, "there is no such path; there are %s", buffer_text(&known));
    http_fail(call, 404, ERR_NOT_FOUND, why.text);
    buffer_close(&known);
}

/* Browsers ask for a password then: the token is one. */
static void refuse(struct daemon_http *h, struct http_call *call, enum err e, const char *why)
{
    bool is_stranger = e == ERR_DENIED && h->user.rights.size == 0;
    if (is_stranger) {
        http_set_header(call, "WWW-Authenticate", HTTP_CHALLENGE);
    }
    http_fail(call, is_stranger ? 401 : status_code_of(e), e, why);
}

bool daemon_http_may(struct daemon_http *h, struct http_call *call, const char *right)
{
    struct why why;
    enum err e = user_require(&h->user, right, (struct bytes){0}, &why);
    if (e != ERR_OK) {
        refuse(h, call, e, why.text);
    }
    return e == ERR_OK;
}

static void on_request(void *ctx, struct http_call *call, const struct http_request *request)
{
    struct daemon_http *h = ctx;
    const struct daemon_http_path *route = find_route(request->path);
    struct why why = {""};
    h->user = user_nobody;
    bool is_open = route != NULL && (route->right == NULL ||
                                     (route->handle == get_metrics && h->access->has_open_metrics));
    if ((route == NULL || !route->any_host) && !check_host(h, call)) {
        return;
    }
    enum err e = is_open ? ERR_OK : daemon_access_http(h->access, call, &h->user, &why);
    if (route == NULL && h->routes != NULL && !daemon_http_is_kv(request)) {
        e = ERR_OK; /* what is no token of ours may be one of the script's */
    }
    if (e == ERR_DENIED) {
        char client[ADDRESS_TEXT_MAX];
        daemon_access_refused(h->access, http_remote(call, client));
    }
    if (e != ERR_OK) {
        refuse(h, call, e, why.text);
    } else if (!is_open && !http_admit(call, share_id_of(&h->user))) {
        http_fail(call, 503, ERR_BUSY, SHARE_EXCEEDED("HTTP connections or request bytes"));
    } else if (route != NULL) {
        if (is_open || daemon_http_may(h, call, route->right)) {
            take_route(h, call, request, route);
        }
    } else if (daemon_http_kv(h, call, request)) {
        return; /* it is answered, now or later */
    } else if (h->routes != NULL) {
        daemon_routes_ask(h->routes, call, request, &h->user, strcmp(h->scheme, "https") == 0);
    } else if (daemon_http_may(h, call, "any")) {
        refuse_path(call);
    }
}

/* The name of this machine, the one that it listens at, and those that its configuration has. */
static char *find_names(const struct daemon_http_options *o)
{
    char host[256] = "";
    struct buffer names = {0};
    gethostname(host, sizeof host - 1);
    buffer_add_format(&names, "%s %.*s %s %s", host, (int)strcspn(host, "."), host, o->listen->host,
                      o->names != NULL ? o->names : "");
    char *copy = alloc_string(buffer_text(&names));
    buffer_close(&names);
    return copy;
}

enum err daemon_http_open(const struct daemon_http_options *o, struct daemon_http **out,
                          struct why *why)
{
    struct daemon_http *h = NEW(struct daemon_http);
    h->loop = o->loop;
    h->node = o->node;
    h->fs = o->fs;
    h->log = o->log;
    h->scheme = o->tls != NULL ? "https" : "http";
    h->clients = o->clients;
    h->access = o->access;
    h->names = find_names(o);
    const struct http_server_options options = {.listen = *o->listen,
                                                .tls = o->tls,
                                                .authenticator =
                                                    daemon_access_authenticator(o->access),
                                                .public_bytes_max = o->public_bytes_max,
                                                .body_bytes_max = o->body_bytes_max,
                                                .connections_max = o->connections_max};
    const struct http_server_callbacks callbacks = {
        .ctx = h, .on_request = on_request, .on_closing = on_closing};
    enum err e = http_server_open(o->loop, &options, &callbacks, o->log, &h->server, why);
    if (e != ERR_OK) {
        free(h->names);
        free(h);
        return e;
    }
    h->converter = converter_new(o->loop, o->node);
    h->events = daemon_events_new(o->loop, o->node, o->access);
    h->changes = daemon_changes_new(o->loop, o->node, o->access);
    *out = h;
    return ERR_OK;
}

void daemon_http_set_scripts(struct daemon_http *h, struct script_host *scripts)
{
    if (h != NULL) {
        h->scripts = scripts;
        h->routes = daemon_routes_new(h->loop, scripts, h->access);
    }
}

void daemon_http_close(struct daemon_http *h)
{
    if (h != NULL) {
        daemon_events_close(h->events);
        daemon_changes_close(h->changes);
        converter_free(h->converter);
        daemon_routes_free(h->routes);
        http_server_close(h->server);
        free(h->names);
        free(h);
    }
}

const struct address *daemon_http_address(const struct daemon_http *h)
{
    return http_server_address(h->server);
}
