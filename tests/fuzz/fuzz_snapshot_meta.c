/* Fuzzes the snapshot metadata decoder. Accepted input must round-trip. */
#include <stdint.h>

#include "base/assert.h"
#include "base/bytes.h"
#include "node/apply/snapshots.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    struct snapshot_meta meta, again;
    struct buffer first = {0}, second = {0};
    if (snapshot_meta_decode(bytes_of(data, size), &meta) == ERR_OK) {
        snapshot_meta_encode(&meta, &first);
        enum err err = snapshot_meta_decode(buffer_bytes(&first), &again);
        ASSERT(err == ERR_OK);
        snapshot_meta_encode(&again, &second);
        ASSERT(bytes_equal(buffer_bytes(&first), buffer_bytes(&second)));
    }
    buffer_close(&first);
    buffer_close(&second);
    return 0;
}
