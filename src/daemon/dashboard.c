#include "daemon/dashboard.h"

#include <string.h>

#include "auth/permissions.h"
#include "daemon/byte_escapes.h"
#include "daemon/http_internal.h"
#include "lua/embed.h"
#include "lua/json.h"
#include "wire/reader.h"
#include "wire/view.h"
#include "wire/writer.h"

/* Generated from the files in dashboard/. */
extern const struct embedded_file *const dashboard_files;

/* Trusted Types make the browser reject any attempt to parse a string as HTML or as a script. */
static const char content_security_policy[] =
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'; trusted-types 'none'";

static void set_security_headers(struct http_call *call)
{
    http_set_header(call, "Content-Security-Policy", content_security_policy);
    http_set_header(call, "X-Content-Type-Options", "nosniff");
    http_set_header(call, "Cross-Origin-Resource-Policy", "same-origin");
    http_set_header(call, "Referrer-Policy", "no-referrer");
    http_set_header(call, "Cache-Control", "no-store");
}

/* Takes the name of an embedded file, which always has an extension. */
static const char *content_type_of(const char *name)
{
    const char *extension = strrchr(name, '.');
    if (strcmp(extension, ".html") == 0) {
        return "text/html; charset=utf-8";
    }
    if (strcmp(extension, ".css") == 0) {
        return "text/css; charset=utf-8";
    }
    if (strcmp(extension, ".svg") == 0) {
        return "image/svg+xml";
    }
    return "text/javascript; charset=utf-8";
}

/* Returns "" for a path outside the dashboard. */
static const char *file_name_of(const char *path)
{
    if (strcmp(path, "/") == 0) {
        return "index.html";
    }
    size_t prefix_size = strlen(DASHBOARD_PREFIX);
    return strncmp(path, DASHBOARD_PREFIX, prefix_size) == 0 ? path + prefix_size : "";
}

void dashboard_send_file(struct http_call *call, const char *path)
{
    const char *name = file_name_of(path);
    set_security_headers(call);
    for (const struct embedded_file *file = dashboard_files; file->name != NULL; file++) {
        if (strcmp(file->name, name) == 0) {
            http_reply(call, 200, content_type_of(name), bytes_of(file->data, file->size));
            return;
        }
    }
    http_fail(call, 404, ERR_NOT_FOUND, "no such file; the dashboard is at /");
}

/* Queries are listed individually, so that a session of `moonkeeper ui` cannot read users, or the
 * source and configuration of apps. */
static const struct permitted_read {
    const char *method;
    const char *machine, *query; /* the first two parameters of "query"; NULL for other methods */
} permitted_reads[] = {
    {.method = "status"},
    {.method = "events"},
    {.method = "hooks"},
    {.method = "app_logs"},
    {.method = "app_read"},
    {"query", "kv", "get"},
    {"query", "kv", "list"},
    {"query", AUTH_JOBS_MACHINE, "summary"},
    {"query", AUTH_JOBS_MACHINE, "kinds"},
    {"query", AUTH_JOBS_MACHINE, "kind"},
    {"query", AUTH_JOBS_MACHINE, "ids"},
    {"query", AUTH_JOBS_MACHINE, "run"},
    {"query", AUTH_JOBS_MACHINE, "runs"},
    {"query", AUTH_APPS_MACHINE, "list"},
    {"query", AUTH_APPS_MACHINE, "history"},
};

static bool has_param(struct bytes params, uint32_t position, const char *text)
{
    struct reader r = reader_of(view_at(params, position));
    return bytes_is(read_str(&r, SIZE_MAX), text);
}

/* Returns the name of the method as a static string, or NULL if the read is not permitted. */
static const char *find_permitted_method(const char *method, struct bytes params)
{
    for (size_t i = 0; i < sizeof permitted_reads / sizeof permitted_reads[0]; i++) {
        const struct permitted_read *read = &permitted_reads[i];
        if (strcmp(method, read->method) != 0) {
            continue;
        }
        if (read->machine == NULL ||
            (has_param(params, 0, read->machine) && has_param(params, 1, read->query))) {
            return read->method;
        }
    }
    return NULL;
}

static enum err decode_params(const char *json, struct buffer *params, struct errmsg *errmsg)
{
    if (json[0] != '[') {
        return err_format(errmsg, ERR_INVALID, "params must be a JSON array");
    }
    struct buffer escaped = {0};
    enum err e = json_to_msgpack(bytes_of_string(json), &escaped, errmsg);
    if (e == ERR_OK) {
        e = byte_escapes_decode(buffer_bytes(&escaped), params);
    }
    buffer_close(&escaped);
    return e;
}

const char *dashboard_parse_read(struct http_call *call, const struct http_request *request,
                                 struct buffer *params)
{
    char name[32], json[HTTP_VALUE_BYTES_MAX];
    struct errmsg errmsg = {""};
    set_security_headers(call);
    if (!http_query(request, "method", name, sizeof name) ||
        !http_query(request, "params", json, sizeof json)) {
        http_fail(call, 400, ERR_INVALID,
                  "the query parameters \"method\" and \"params\" are required");
        return NULL;
    }
    if (decode_params(json, params, &errmsg) != ERR_OK) {
        http_fail(call, 400, ERR_INVALID, errmsg.text);
        return NULL;
    }
    const char *method = find_permitted_method(name, buffer_bytes(params));
    if (method == NULL) {
        http_fail(call, 403, ERR_DENIED,
                  "the dashboard cannot make this request; use the command line or the HTTP API");
    }
    return method;
}

int dashboard_status_for(enum err e)
{
    return e == ERR_NOT_FOUND ? 200 : daemon_http_status_for(e);
}

enum err dashboard_encode_result(struct bytes result, struct buffer *json, struct errmsg *errmsg)
{
    const struct json_style style = {.lenient = true};
    struct buffer escaped = {0};
    enum err e = byte_escapes_encode(result, &escaped);
    if (escaped.size == 0) { /* An empty result stands for nil. */
        write_nil(&escaped);
    }
    if (e == ERR_OK) {
        e = json_from_msgpack(buffer_bytes(&escaped), &style, json, errmsg);
    }
    buffer_close(&escaped);
    return e;
}
