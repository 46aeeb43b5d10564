/* Fuzzes the MessagePack encoding of HTTP responses. */
#include <stddef.h>
#include <stdint.h>

#include "base/assert.h"
#include "wire/http_answer.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

static void read_answer(struct bytes in)
{
    struct http_answer answer, again;
    struct buffer copy = {0};
    struct reader r;
    if (read_http_answer(in, &answer) != ERR_OK) {
        return;
    }
    uint32_t count = http_answer_fields(&answer, &r);
    for (uint32_t i = 0; i < count && r.err == ERR_OK; i++) {
        char name[256];
        read_text(&r, name, sizeof name);
        read_str_or_bin(&r, UINT32_MAX);
    }
    write_http_answer(&copy, &answer);
    ASSERT(read_http_answer(buffer_bytes(&copy), &again) == ERR_OK);
    ASSERT(again.status == answer.status && bytes_equal(again.body, answer.body));
    buffer_close(&copy);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    read_answer(bytes_of(data, size));
    return 0;
}
