#include "wire/entry.h"

#include <string.h>

#include "base/assert.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum {
    ENTRY_FIELDS = 8,
    ENTRY_HEAD_CODE = 0x90 | ENTRY_FIELDS, /* First byte of an entry: a MessagePack fixarray. */
    /* Upper bound on the encoded size of everything except the payload. */
    ENTRY_OVERHEAD_BYTES = 128,
};

/* Lengths of the array that wraps a command, named after the last part that it includes. */
enum { FIELDS_WITH_FENCE = 2, FIELDS_WITH_USER = 4, FIELDS_WITH_FENCE_KEY = 5 };

void entry_encode(const struct entry *e, struct buffer *out)
{
    static const uint8_t no_session[ENTRY_SESSION_BYTES];
    ASSERT(e->kind < ENTRY_KIND_COUNT);
    ASSERT(e->machine.size <= ENTRY_MACHINE_NAME_MAX);

    bool has_session = memcmp(e->session, no_session, sizeof no_session) != 0;
    buffer_reserve(out, e->payload.size + ENTRY_OVERHEAD_BYTES);
    write_array(out, ENTRY_FIELDS);
    write_u64(out, e->kind);
    write_str(out, e->machine);
    write_bin(out, bytes_of(e->session, has_session ? sizeof e->session : 0));
    write_u64(out, e->seq);
    write_i64(out, e->first_sent_ms);
    write_i64(out, e->cluster_time_ms);
    write_i64(out, e->wall_ms);
    write_bin(out, e->payload);
}

static int64_t read_time(struct reader *r)
{
    uint64_t time_ms = read_u64(r);
    if (time_ms > ENTRY_TIME_MS_MAX) {
        reader_fail(r, ERR_INVALID);
    }
    return (int64_t)time_ms;
}

enum err entry_decode(struct bytes body, struct entry *out)
{
    struct reader r = reader_of(body);
    read_array_of(&r, ENTRY_FIELDS);
    uint32_t kind = read_u32_max(&r, ENTRY_KIND_COUNT - 1);
    *out = (struct entry){.kind = (enum entry_kind)kind};
    out->machine = read_str(&r, ENTRY_MACHINE_NAME_MAX);
    struct bytes session = read_bin(&r, ENTRY_SESSION_BYTES);
    if (session.size == ENTRY_SESSION_BYTES) {
        memcpy(out->session, session.data, sizeof out->session);
    } else if (session.size != 0) {
        reader_fail(&r, ERR_INVALID);
    }
    out->seq = read_u64(&r);
    out->first_sent_ms = read_time(&r);
    out->cluster_time_ms = read_time(&r);
    out->wall_ms = read_time(&r);
    out->payload = read_bin(&r, SIZE_MAX);
    return reader_end(&r);
}

enum entry_kind entry_peek_kind(struct bytes body)
{
    /* The array header and the kind take one byte each. */
    if (body.size < 2 || body.data[0] != ENTRY_HEAD_CODE || body.data[1] >= ENTRY_KIND_COUNT) {
        return ENTRY_KIND_COUNT;
    }
    return (enum entry_kind)body.data[1];
}

const char *entry_kind_name(enum entry_kind kind)
{
    switch (kind) {
    case ENTRY_NOOP:
        return "noop";
    case ENTRY_COMMAND:
        return "command";
    case ENTRY_CONFIG:
        return "config";
    case ENTRY_MACHINE:
        return "machine";
    case ENTRY_SESSION:
        return "session";
    case ENTRY_TIME:
        return "time";
    case ENTRY_SKIP:
        return "skip";
    case ENTRY_VERSION:
        return "version";
    case ENTRY_KIND_COUNT:
        break;
    }
    return "unknown";
}

/* Returns the number of elements in the array that wraps [cmd, args], or 0 if there is none. */
static uint32_t count_origin_fields(const struct entry_origin *origin)
{
    if (origin->fence_key.size > 0) {
        return FIELDS_WITH_FENCE_KEY;
    }
    if (origin->user.size > 0) {
        return FIELDS_WITH_USER;
    }
    return origin->fence != 0 ? FIELDS_WITH_FENCE : 0;
}

void entry_begin_command(const struct entry_origin *origin, struct buffer *out)
{
    uint32_t count = count_origin_fields(origin);
    if (count > 0) {
        write_array(out, count);
        write_u64(out, origin->fence);
    }
}

void entry_end_command(const struct entry_origin *origin, struct buffer *out)
{
    uint32_t count = count_origin_fields(origin);
    if (count >= FIELDS_WITH_USER) {
        write_str(out, origin->user);
        write_bool(out, origin->is_admin);
    }
    if (count == FIELDS_WITH_FENCE_KEY) {
        write_str(out, origin->fence_key);
    }
}

bool entry_has_fence(struct bytes payload)
{
    struct reader r = reader_of(payload);
    read_array(&r);
    return reader_peek(&r) == WIRE_UINT && read_u64(&r) != 0;
}

struct bytes entry_command(struct bytes payload, struct entry_origin *out)
{
    *out = (struct entry_origin){0};
    struct reader r = reader_of(payload);
    uint32_t count = read_array(&r);
    /* A plain [cmd, args] also has two elements, but does not start with an integer. */
    const bool may_have_origin =
        count == FIELDS_WITH_FENCE || count == FIELDS_WITH_USER || count == FIELDS_WITH_FENCE_KEY;
    if (!may_have_origin || reader_peek(&r) != WIRE_UINT) {
        return payload;
    }
    out->fence = read_u64(&r);
    struct bytes command = read_raw(&r);
    if (count >= FIELDS_WITH_USER) {
        out->user = read_str_or_bin(&r, SIZE_MAX);
        out->is_admin = read_bool(&r);
    }
    if (count == FIELDS_WITH_FENCE_KEY) {
        out->fence_key = read_str_or_bin(&r, SIZE_MAX);
    }
    return command;
}
