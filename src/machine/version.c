/* Reads and writes the active cluster version; see MACHINES_CLUSTER_VERSION. */
#include "base/assert.h"
#include "machine/internal.h"
#include "wire/reader.h"
#include "wire/writer.h"

static const uint8_t key[] = {MACHINES_KEY_SYSTEM, MACHINES_KEY_CLUSTER_VERSION};

uint32_t machines_cluster_version(const struct state *state)
{
    struct bytes value;
    if (!state_get(state, bytes_of(key, sizeof key), &value)) {
        return 0;
    }
    struct reader r = reader_of(value);
    return read_u32_max(&r, UINT32_MAX);
}

void machines_set_cluster_version(struct machines *m, uint32_t version)
{
    struct buffer value = {0};
    write_u64(&value, version);
    enum err e = state_set(m->state, bytes_of(key, sizeof key), buffer_bytes(&value));
    ASSERT(e == ERR_OK);
    buffer_close(&value);
}
