#include "state/record.h"

#include <string.h>

#include "base/assert.h"
#include "base/checksum.h"
#include "state/lifetime.h"

struct record *record_new(struct lifetime *l, struct bytes key, struct bytes value)
{
    ASSERT(key.size <= STATE_KEY_BYTES_MAX);
    ASSERT(value.size <= STATE_VALUE_BYTES_MAX);
    size_t size = offsetof(struct record, bytes) + key.size + value.size;
    struct record *r = lifetime_alloc(l, size);
    r->key_size = (uint16_t)key.size;
    if (key.size > 0) {
        memcpy(r->bytes, key.data, key.size);
    }
    if (value.size > 0) {
        memcpy(r->bytes + key.size, value.data, value.size);
    }
    return r;
}

/* Seeding with the key length distinguishes ("ab", "c") from ("a", "bc"). */
struct state_hash record_hash(const struct record *r)
{
    size_t size = r->object.size_bytes - offsetof(struct record, bytes);
    XXH128_hash_t h = XXH3_128bits_withSeed(r->bytes, size, r->key_size);
    return (struct state_hash){.lo = h.low64, .hi = h.high64};
}

/* The hash of the pair must equal record_hash() of a record with the same contents. */
struct state_hash state_hash_add_pair(struct state_hash sum, struct bytes key, struct bytes value)
{
    XXH3_state_t *x = XXH3_createState();
    ASSERT(x != NULL);
    XXH3_128bits_reset_withSeed(x, key.size);
    XXH3_128bits_update(x, key.data, key.size);
    XXH3_128bits_update(x, value.data, value.size);
    XXH128_hash_t h = XXH3_128bits_digest(x);
    XXH3_freeState(x);
    return state_hash_add(sum, (struct state_hash){.lo = h.low64, .hi = h.high64});
}
