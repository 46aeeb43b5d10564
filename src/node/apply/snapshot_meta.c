#include "node/apply/snapshots.h"

#include "wire/reader.h"
#include "wire/writer.h"

enum { META_VERSION = 3, FIELDS = 5 };

void snapshot_meta_encode(const struct snapshot_meta *meta, struct buffer *out)
{
    write_array(out, FIELDS);
    write_u64(out, META_VERSION);
    write_i64(out, meta->cluster_time_ms);
    write_i64(out, meta->wall_ms);
    membership_encode(&meta->members, out);
    if (meta->last_changes.size > 0) {
        write_raw(out, meta->last_changes);
    } else {
        write_nil(out);
    }
}

static int64_t read_time(struct reader *r)
{
    int64_t time_ms = read_i64(r);
    if (r->err == ERR_OK && (time_ms < 0 || time_ms > ENTRY_TIME_MS_MAX)) {
        reader_fail(r, ERR_INVALID);
    }
    return time_ms;
}

enum err snapshot_meta_decode(struct bytes encoded, struct snapshot_meta *out)
{
    struct reader r = reader_of(encoded);
    uint32_t count = read_array(&r);
    uint64_t version = read_u64(&r);
    if (r.err == ERR_OK && (version != META_VERSION || count != FIELDS)) {
        reader_fail(&r, ERR_VERSION);
    }
    out->cluster_time_ms = read_time(&r);
    out->wall_ms = read_time(&r);
    struct bytes members = read_raw(&r);
    out->last_changes = read_raw(&r);
    enum err e = reader_end(&r);
    if (e != ERR_OK) {
        return e;
    }
    return membership_decode(members, &out->members);
}
