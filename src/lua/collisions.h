/* Protection against hash flooding. Lua hashes numeric keys without a seed, so a client can send a
 * map whose keys all collide and which takes quadratic time to decode. */
#ifndef MK_LUA_COLLISIONS_H
#define MK_LUA_COLLISIONS_H

#include <stdint.h>

#include "wire/reader.h"

/* Collisions among this many keys are too cheap to matter. */
enum { COLLISIONS_KEYS_MIN = 32 };

/* Estimates how many key comparisons it takes to insert the numeric keys of a map into a Lua table,
 * beyond the comparisons that well-distributed keys need. pairs is positioned at the first of count
 * pairs. The result depends only on the input, so it can decide the outcome of a replicated
 * command. */
uint64_t collisions_estimate(struct reader pairs, uint32_t count);

#endif
