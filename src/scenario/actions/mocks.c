/* Passes calls of mock programs and servers to the test's handler functions. */
#include <stdlib.h>

#include "scenario/actions/actions.h"
#include "wire/writer.h"

/* Hands the queued calls to the waiting task, if there are both. The stage is interrupted so that
 * the handlers run before time advances. */
static void deliver_calls(struct driver *d)
{
    struct driver_mocks *mocks = &d->mocks;
    if (mocks->waiter == NULL || mocks->count == 0) {
        return;
    }
    struct buffer out = {0};
    write_array(&out, mocks->count);
    buffer_add_bytes(&out, buffer_bytes(&mocks->calls));
    test_request_reply_buffer(mocks->waiter, &out);
    buffer_close(&mocks->calls);
    *mocks = (struct driver_mocks){0};
    d->stage->vtable->interrupt(d->stage);
}

static void submit_call(void *ctx, const struct mock_call *call)
{
    struct driver *d = ctx;
    struct buffer *out = &d->mocks.calls;
    write_array(out, 4);
    write_u64(out, call->handler_id);
    write_u64(out, call->number);
    write_u64(out, call->host + 1);
    write_raw(out, call->input);
    d->mocks.count++;
    deliver_calls(d);
}

struct mock_handler action_next_handler(struct test_request *request)
{
    if (test_request_next_is_nil(request)) {
        return (struct mock_handler){0};
    }
    return (struct mock_handler){
        .submit = submit_call, .ctx = request->driver, .id = read_u64(&request->params)};
}

/* mock_calls [] -> [[handler, number, node, input], ...]. Waits for at least one call. */
void action_mock_calls(struct test_request *request)
{
    struct driver *d = request->driver;
    if (d->mocks.waiter != NULL) {
        test_request_fail(request, ERR_BUSY, "another task is already waiting for mock calls");
        return;
    }
    d->mocks.waiter = request;
    deliver_calls(d);
}

void driver_mocks_close(struct driver_mocks *mocks)
{
    free(mocks->waiter);
    buffer_close(&mocks->calls);
}
