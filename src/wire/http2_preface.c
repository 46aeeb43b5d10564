#include "wire/http2_preface.h"

#include <string.h>

#include "wire/run_header.h"

/* Returns true if one of the arguments is a prefix of the other. */
static bool may_start_with(struct bytes in, struct bytes start)
{
    return in.size == 0 ||
           memcmp(in.data, start.data, in.size < start.size ? in.size : start.size) == 0;
}

struct http2_preface http2_preface_detect(struct bytes first)
{
    const struct bytes method = bytes_of_string("PRI "), name = bytes_of_string(RUN_HEADER ": ");
    const struct http2_preface unknown = {0}, http1 = {.protocol = HTTP_PROTOCOL_1};
    if (may_start_with(first, method)) {
        return first.size < method.size ? unknown
                                        : (struct http2_preface){.protocol = HTTP_PROTOCOL_2};
    }
    if (!may_start_with(first, name)) {
        return http1;
    }
    /* The run ID ends at the first control character, which must begin a CRLF. */
    const struct bytes crlf = bytes_of_string("\r\n");
    size_t end = name.size;
    while (end < first.size && first.data[end] >= ' ') {
        end++;
    }
    const struct bytes rest =
        end < first.size ? bytes_of(first.data + end, first.size - end) : (struct bytes){0};
    const size_t line_bytes = end + crlf.size;
    if (line_bytes > HTTP2_PREFACE_BYTES_MAX || !may_start_with(rest, crlf)) {
        return http1;
    }
    if (line_bytes > first.size) {
        return unknown;
    }
    return (struct http2_preface){.protocol = HTTP_PROTOCOL_2,
                                  .run = bytes_of(first.data + name.size, end - name.size),
                                  .offset = line_bytes};
}
