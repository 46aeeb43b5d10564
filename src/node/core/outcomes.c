#include "node/core/outcomes.h"

#include "base/assert.h"
#include "base/min.h"
#include "store/store.h"
#include "wire/reader.h"
#include "wire/writer.h"

/* An export must fit into one piece of the saved changes (struct store_changes). */
enum { EXPORTED_MAX = STORE_ENTRY_BYTES_MAX / 2 };

void outcomes_close(struct outcomes *o)
{
    buffer_close(&o->list);
}

commit_outcome outcomes_at(const struct outcomes *o, raft_index index)
{
    ASSERT(index >= o->first);
    ASSERT(index - o->first < o->list.size);
    return o->list.data[index - o->first];
}

void outcomes_compact(struct outcomes *o, raft_index upto)
{
    if (upto >= o->first) {
        buffer_consume(&o->list, upto + 1 - o->first);
        o->first = upto + 1;
    }
}

void outcomes_set_end(struct outcomes *o, raft_index last_applied)
{
    const raft_index end = last_applied + 1;
    const bool reaches_end = o->first != 0 && end >= o->first && end - o->first <= o->list.size;
    if (!reaches_end) {
        o->first = end;
    }
    o->list.size = end - o->first;
}

struct slice outcomes_export(const struct outcomes *o)
{
    const size_t count = min_u64(o->list.size, EXPORTED_MAX);
    const size_t omitted = o->list.size - count;
    struct buffer out = {0};
    write_array(&out, 2);
    write_u64(&out, o->first + omitted);
    write_bin(&out, bytes_of(count > 0 ? o->list.data + omitted : NULL, count));
    const struct slice encoded = slice_copy(buffer_bytes(&out));
    buffer_close(&out);
    return encoded;
}

bool outcomes_import(struct outcomes *o, struct bytes encoded)
{
    struct reader r = reader_of(encoded);
    read_array_of(&r, 2);
    const raft_index first = read_u64(&r);
    const struct bytes list = read_bin(&r, EXPORTED_MAX);
    if (reader_end(&r) != ERR_OK) {
        return false;
    }
    for (size_t i = 0; i < list.size; i++) {
        if ((list.data[i] & ~COMMIT_DUPLICATE) >= ERR_COUNT) {
            return false;
        }
    }
    o->first = first;
    buffer_clear(&o->list);
    buffer_add_bytes(&o->list, list);
    return true;
}
