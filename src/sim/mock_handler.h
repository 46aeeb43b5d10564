/* A test-defined function that determines the outcome of a mock program run or HTTP request. */
#ifndef MK_SIM_MOCK_HANDLER_H
#define MK_SIM_MOCK_HANDLER_H

#include <stdint.h>

#include "base/bytes.h"

struct mock_call {
    uint64_t handler_id;
    uint64_t number; /* index of the run or request */
    uint32_t host;
    struct bytes input; /* MessagePack: the argument list or the request */
};

/* A zeroed structure means that there is no handler. */
struct mock_handler {
    /* Queues a call. The test supplies the outcome later, outside this callback. */
    void (*submit)(void *ctx, const struct mock_call *call);
    void *ctx;
    uint64_t id;
};

#endif
