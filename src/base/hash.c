#include "base/hash.h"

#include <stdbool.h>
#include <string.h>
#include <xxhash.h>

/* A full secret is used instead of a 64-bit seed, from which XXH3 would derive a secret with a
 * known structure. */
static uint8_t process_secret[HASH_SECRET_BYTES];
static bool has_secret;

void hash_set_secret(const uint8_t secret[HASH_SECRET_BYTES])
{
    memcpy(process_secret, secret, sizeof process_secret);
    has_secret = true;
}

uint64_t hash_bytes(struct bytes key)
{
    if (!has_secret) { /* Only test programs run without a secret. */
        return XXH3_64bits(key.data, key.size);
    }
    return XXH3_64bits_withSecret(key.data, key.size, process_secret, sizeof process_secret);
}
