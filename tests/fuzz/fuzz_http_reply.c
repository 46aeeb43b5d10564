/* Fuzzes the MessagePack encoding of HTTP responses. */
#include <stddef.h>
#include <stdint.h>

#include "base/assert.h"
#include "wire/http_reply.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

static void read_reply(struct bytes in)
{
    struct http_reply reply, again;
    struct buffer copy = {0};
    struct reader r;
    if (read_http_reply(in, &reply) != ERR_OK) {
        return;
    }
    uint32_t count = http_reply_fields(&reply, &r);
    for (uint32_t i = 0; i < count && r.err == ERR_OK; i++) {
        char name[256];
        read_text(&r, name, sizeof name);
        read_str_or_bin(&r, UINT32_MAX);
    }
    write_http_reply(&copy, &reply);
    ASSERT(read_http_reply(buffer_bytes(&copy), &again) == ERR_OK);
    ASSERT(again.status == reply.status && bytes_equal(again.body, reply.body));
    buffer_close(&copy);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    read_reply(bytes_of(data, size));
    return 0;
}
