/* Reads the active cluster version; see MACHINES_CLUSTER_VERSION. */
#include "machine/machine.h"
#include "state/state.h"
#include "wire/reader.h"

uint32_t machines_cluster_version(const struct state *state)
{
    static const uint8_t key[] = {MACHINES_KEY_SYSTEM, MACHINES_KEY_CLUSTER_VERSION};
    struct bytes value;
    if (!state_get(state, bytes_of(key, sizeof key), &value)) {
        return 1;
    }
    struct reader r = reader_of(value);
    return read_u32_max(&r, UINT32_MAX);
}
