#include "scenario/test_request.h"

#include <stdarg.h>
#include <stdlib.h>

#include "wire/reader.h"
#include "wire/reason.h"

void test_request_reply(struct test_request *request, enum err err, const char *message,
                        struct bytes result)
{
    script_host_reply(request->driver->host, request->id, err, message, slice_copy(result));
    free(request);
}

void test_request_reply_nil(struct test_request *request)
{
    test_request_reply(request, ERR_OK, NULL, (struct bytes){0});
}

void test_request_reply_buffer(struct test_request *request, struct buffer *out)
{
    test_request_reply(request, ERR_OK, NULL, buffer_bytes(out));
    buffer_close(out);
}

void test_request_fail(struct test_request *request, enum err err, const char *format, ...)
{
    char text[1024];
    va_list arguments;
    va_start(arguments, format);
    vsnprintf(text, sizeof text, format, arguments);
    va_end(arguments);
    test_request_reply(request, err, text, (struct bytes){0});
}

void test_request_fail_node(struct test_request *request, uint32_t node, enum err err,
                            const char *message)
{
    test_request_fail(request, err, "n%u: %s", node,
                      message != NULL && message[0] != 0 ? message : err_message(err));
}

void test_request_forward_reply(void *ctx, const struct node_reply *reply)
{
    struct test_request *request = ctx;
    /* The script host derives an error's code and reason from the result and the exact message, so
     * only an error without such details can be prefixed with the name of the node. */
    const bool has_details =
        reply->result.size > 0 || reason_of(reply->err, reply->message) != NULL;
    if (reply->err == ERR_OK || has_details) {
        test_request_reply(request, reply->err, reply->message, reply->result);
    } else {
        test_request_fail_node(request, request->node, reply->err, reply->message);
    }
}

bool test_request_next_is_nil(struct test_request *request)
{
    return reader_peek(&request->params) == WIRE_NIL || reader_peek(&request->params) == WIRE_NONE;
}

void test_request_next_text(struct test_request *request, char *out, size_t capacity)
{
    out[0] = 0;
    if (test_request_next_is_nil(request)) {
        read_skip(&request->params);
    } else {
        read_text(&request->params, out, capacity);
    }
}

uint32_t test_request_next_node(struct test_request *request)
{
    uint64_t node = read_u64(&request->params);
    const struct target_options *o = &request->cluster->options;
    if (request->params.err == ERR_OK && (node < 1 || node > o->nodes + o->spares)) {
        reader_fail(&request->params, ERR_NOT_FOUND);
    }
    return request->params.err == ERR_OK ? (uint32_t)node : 0;
}

bool test_request_next_fields(struct test_request *request, test_option_fn *parse, void *ctx,
                              const char *known)
{
    struct reader *r = &request->params;
    /* An empty table may be encoded as an array. */
    uint32_t count = reader_peek(r) == WIRE_ARRAY ? read_array(r) : read_map(r);
    for (uint32_t i = 0; i < count && r->err == ERR_OK; i++) {
        struct bytes key = read_str_or_bin(r, TEST_REQUEST_NAME_MAX);
        if (r->err != ERR_OK || !parse(r, key, ctx)) {
            test_request_fail(request, ERR_INVALID, "unknown option \"%.*s\"; valid options: %s",
                              (int)key.size, (const char *)key.data, known);
            return false;
        }
    }
    if (r->err != ERR_OK) {
        test_request_fail(request, ERR_INVALID, "option has the wrong type; valid options: %s",
                          known);
        return false;
    }
    return true;
}

uint64_t read_ms_as_us(struct reader *r)
{
    double ms = read_f64(r);
    if (!(ms >= 0 && ms <= 1e9)) { /* This form also rejects NaN. */
        reader_fail(r, ERR_INVALID);
        return 0;
    }
    return (uint64_t)(ms * 1000);
}
