/* Fuzzes the messages between a node and a runner. An accepted request must round-trip. */
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#include "base/assert.h"
#include "os/process/runner_protocol.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

static void check_round_trip(const struct supervisor_spec *spec)
{
    struct buffer once = {0}, again = {0};
    struct runner_request copy;
    runner_request_encode(spec, &once);
    ASSERT(runner_request_decode(buffer_bytes(&once), &copy) == ERR_OK);
    runner_request_encode(&copy.spec, &again);
    ASSERT(bytes_equal(buffer_bytes(&once), buffer_bytes(&again)));
    runner_request_close(&copy);
    buffer_close(&once);
    buffer_close(&again);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    struct bytes input = bytes_of(data, size);
    struct runner_request request;
    if (runner_request_decode(input, &request) == ERR_OK) {
        ASSERT(request.spec.argv[0] != NULL);
        ASSERT(request.spec.deferral.position < PROCESS_CLEANUPS_MAX);
        check_round_trip(&request.spec);
    }
    runner_request_close(&request);
    struct supervisor_event event;
    if (runner_event_decode(input, &event) == ERR_OK) {
        ASSERT(event.pid >= 0);
        ASSERT(memchr(event.name, 0, sizeof event.name) != NULL);
    }
    struct runner_control control;
    if (runner_control_decode(input, &control) == ERR_OK) {
        ASSERT(control.signal >= 0);
        ASSERT(control.signal <= UINT8_MAX);
    }
    ASSERT(runner_greeting_decode(input) >= 0);
    return 0;
}
