/* Keyed hash function for in-memory tables. A client that chooses the keys of a table cannot make
 * them collide, because the hash depends on a secret that differs in each process.
 *
 * For the same reason, a hash value must not be stored, sent, or allowed to determine the order of
 * any work. Iterating over a uthash table is safe, because it follows the order of insertion. */
#ifndef MK_BASE_HASH_H
#define MK_BASE_HASH_H

#include <stddef.h>
#include <stdint.h>

#include "base/bytes.h"

enum { HASH_SECRET_BYTES = 192 };

/* Replaces the secret with random bytes. Call this before creating any table or thread. */
void hash_set_secret(const uint8_t secret[HASH_SECRET_BYTES]);
uint64_t hash_bytes(struct bytes key);

#endif
