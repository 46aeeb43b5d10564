/* Immutable key-value record in a single allocation. Separator keys are records with an empty
 * value. */
#ifndef MK_STATE_RECORD_H
#define MK_STATE_RECORD_H

#include <stddef.h>
#include <stdint.h>

#include "base/bytes.h"
#include "state/pool.h"
#include "state/state.h"

struct lifetime;

struct record {
    struct object object;
    uint16_t key_size;
    uint8_t bytes[]; /* key, then value */
};

/* The key and value must be within the size limits. */
struct record *record_new(struct lifetime *l, struct bytes key, struct bytes value);

static inline struct bytes record_key(const struct record *r)
{
    return bytes_of(r->bytes, r->key_size);
}

static inline struct bytes record_value(const struct record *r)
{
    size_t before = offsetof(struct record, bytes) + r->key_size;
    return bytes_of(r->bytes + r->key_size, r->object.size_bytes - before);
}

/* Hashes the key and value. The result is independent of byte order. */
struct state_hash record_hash(const struct record *r);

#endif
