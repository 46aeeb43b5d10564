/* uthash, configured to use the keyed function of hash.h. Include this file instead of uthash.h. */
#ifndef MK_BASE_HASH_TABLE_H
#define MK_BASE_HASH_TABLE_H

#include "base/hash.h"

#define HASH_FUNCTION(key, size, hash) ((hash) = (unsigned)hash_bytes(bytes_of(key, size)))
#include <uthash.h>

#endif
