#include "wire/grpc_message.h"

#include "base/assert.h"

size_t grpc_message_size(struct bytes messages)
{
    if (messages.size < GRPC_PREFIX_BYTES) {
        return 0;
    }
    /* The length is big-endian, and follows the one-byte compression flag. */
    size_t size = 0;
    for (size_t i = 1; i < GRPC_PREFIX_BYTES; i++) {
        size = size << 8 | messages.data[i];
    }
    return size;
}

struct bytes grpc_message_take(struct bytes *messages)
{
    const size_t size = grpc_message_size(*messages);
    ASSERT(GRPC_PREFIX_BYTES + size <= messages->size);
    const uint8_t *data = messages->data + GRPC_PREFIX_BYTES;
    *messages = bytes_of(data + size, messages->size - GRPC_PREFIX_BYTES - size);
    return bytes_of(data, size);
}
