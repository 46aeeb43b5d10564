#include "wire/http_reply.h"

enum { REPLY_FIELDS = 3, STATUS_MAX = 999 };

void write_http_reply(struct buffer *out, const struct http_reply *reply)
{
    write_array(out, REPLY_FIELDS);
    write_u64(out, (uint64_t)reply->status);
    if (reply->fields.size > 0) {
        write_raw(out, reply->fields);
    } else {
        write_array(out, 0);
    }
    write_str(out, reply->body);
}

enum err read_http_reply(struct bytes from, struct http_reply *out)
{
    struct reader r = reader_of(from);
    read_array_of(&r, REPLY_FIELDS);
    out->status = (int)read_u32_max(&r, STATUS_MAX);
    out->fields = read_raw(&r);
    out->body = read_str_or_bin(&r, UINT32_MAX);
    return reader_end(&r);
}

uint32_t http_reply_fields(const struct http_reply *reply, struct reader *out)
{
    *out = reader_of(reply->fields);
    return reply->fields.size > 0 ? read_array(out) / 2 : 0;
}
