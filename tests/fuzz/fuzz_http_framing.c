/* Fuzzes HTTP request framing. The result must not depend on how the input is split. */
#include <stddef.h>
#include <stdint.h>

#include "base/assert.h"
#include "wire/http_framing.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    struct http_framing whole = {0}, chunks = {0};
    size_t line = 0, request = 0, chunk_line = 0, chunk_request = 0, at = 0;
    const char *error = http_framing_feed(&whole, bytes_of(data, size), &line, &request);
    const char *chunk_error = NULL;
    for (; at < size && chunk_error == NULL; at++) {
        chunk_error =
            http_framing_feed(&chunks, bytes_of(data + at, 1), &chunk_line, &chunk_request);
    }
    ASSERT(error == chunk_error);
    if (error != NULL) {
        ASSERT(line == chunk_line + size - at && request == chunk_request + size - at);
        ASSERT(line <= request && request <= size);
    } else {
        ASSERT(whole.state == chunks.state && whole.left == chunks.left);
    }
    return 0;
}
