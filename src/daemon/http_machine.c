/* POST /propose and POST /query, which call any state machine with a JSON body. */
#include <string.h>

#include "daemon/http_internal.h"
#include "lua/json.h"
#include "wire/reader.h"
#include "wire/rpc.h"
#include "wire/run_header.h"
#include "wire/view.h"
#include "wire/writer.h"

/* Positions in the parameters of the node methods "propose" and "query". */
enum { PARAM_MACHINE, PARAM_NAME, PARAM_ARGS, PARAM_OPTIONS, PARAMS_COUNT };

/* Converts the request body to [machine, name, args, options], with nil for missing fields.
 * name_field is the field that holds the name: "command" or "query". Errors: INVALID for unknown
 * fields. */
static enum err write_call_params(struct bytes body, const char *name_field, struct buffer *out,
                                  struct errmsg *errmsg)
{
    const char *const fields[PARAMS_COUNT] = {[PARAM_MACHINE] = "machine",
                                              [PARAM_NAME] = name_field,
                                              [PARAM_ARGS] = "args",
                                              [PARAM_OPTIONS] = "options"};
    uint32_t found = 0;
    write_array(out, PARAMS_COUNT);
    for (size_t i = 0; i < PARAMS_COUNT; i++) {
        struct bytes value = view_get(body, fields[i]);
        if (value.size > 0) {
            found++;
            write_raw(out, value);
        } else {
            write_nil(out);
        }
    }
    if (found != view_count(body)) {
        return err_format(errmsg, ERR_INVALID,
                          "unknown field in the body; expected {\"machine\":..., \"%s\":..., "
                          "\"args\":..., \"options\":...}",
                          name_field);
    }
    return ERR_OK;
}

/* Detects a raw lease_grant sent through `moonkeeper run`, which would bypass the run's lease
 * group. */
static bool is_raw_run_lease(struct http_call *call, struct bytes params)
{
    char command[16] = "";
    view_as_text(view_at(params, PARAM_NAME), command, sizeof command);
    return http_header(call, RUN_HEADER) != NULL && strcmp(command, "lease_grant") == 0;
}

/* Applies the value limit of RPC requests. Like a request, params is an array of four elements. */
static enum err check_value_count(struct bytes params, struct errmsg *errmsg)
{
    struct rpc_scan scan = {0};
    size_t size;
    if (rpc_scan(&scan, params, UINT32_MAX, READER_DEPTH_MAX, &size) != ERR_OK) {
        return err_format(errmsg, ERR_INVALID,
                          "cannot accept the request: it is nested too deeply");
    }
    return scan.values > RPC_VALUES_MAX ? err_format(errmsg, ERR_TOO_LARGE, RPC_TOO_MANY_VALUES)
                                        : ERR_OK;
}

/* Converts a JSON request body to RPC parameters. Errors: INVALID, TOO_LARGE. */
static enum err decode_body(struct bytes text, const char *name_field, struct buffer *params,
                            struct errmsg *errmsg)
{
    struct buffer body = {0};
    enum err e = json_to_msgpack(text, &body, errmsg);
    if (e != ERR_OK) {
        goto done;
    }
    e = write_call_params(buffer_bytes(&body), name_field, params, errmsg);
    if (e != ERR_OK) {
        goto done;
    }
    e = check_value_count(buffer_bytes(params), errmsg);
done:
    buffer_close(&body);
    return e;
}

static enum err decode_command(struct bytes text, struct buffer *params, struct errmsg *errmsg)
{
    return decode_body(text, "command", params, errmsg);
}

static enum err decode_query(struct bytes text, struct buffer *params, struct errmsg *errmsg)
{
    return decode_body(text, "query", params, errmsg);
}

static void call_machine(struct http_call *call, const char *method,
                         const struct node_reply *decoded)
{
    if (decoded->err != ERR_OK) {
        daemon_http_reply(call, decoded);
        return;
    }
    /* Look up the user again: other requests may have run during the conversion. An unknown token
     * yields a user without permissions. */
    struct daemon_http *h = http_context(call);
    (void)daemon_access_http(h->access, call, &h->user, NULL);
    struct buffer params = {0};
    buffer_add_bytes(&params, decoded->result);
    daemon_http_call_node(h, call, method, &params, daemon_http_reply);
}

static void submit_command(void *ctx, const struct node_reply *decoded)
{
    if (is_raw_run_lease(ctx, decoded->result)) {
        http_fail(ctx, 400, ERR_INVALID,
                  "under `moonkeeper run`, use POST /lease or /v3/lease/grant so that the lease is "
                  "revoked when the command exits");
    } else {
        call_machine(ctx, "propose", decoded);
    }
}

static void submit_query(void *ctx, const struct node_reply *decoded)
{
    call_machine(ctx, "query", decoded);
}

void daemon_http_propose(struct daemon_http *h, struct http_call *call,
                         const struct http_request *request)
{
    if (daemon_http_check_write(h, call, request, false)) {
        const struct conversion conversion = {.account = http_account(call),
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
    const struct conversion conversion = {.account = http_account(call),
                                          .input = request->body,
                                          .convert = decode_query,
                                          .done = submit_query,
                                          .ctx = call};
    converter_run(h->converter, &conversion);
}
