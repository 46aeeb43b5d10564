/* Deterministic pseudorandom number generator (xoshiro256**, seeded by splitmix64). Not
 * cryptographically secure; use port/entropy.h for secrets.
 *
 * C does not specify the order of operands, arguments and initializers. To get the same values from
 * every compiler, draw each in its own statement. */
#ifndef MK_BASE_RNG_H
#define MK_BASE_RNG_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

struct rng {
    uint64_t state[4];
};

void rng_seed(struct rng *r, uint64_t seed);
uint64_t rng_next(struct rng *r);
/* Returns a uniform value in [lo, hi), or lo if the range is empty. */
uint64_t rng_range(struct rng *r, uint64_t lo, uint64_t hi);
/* Returns true with probability p. */
bool rng_chance(struct rng *r, double p);
/* Returns a uniform value in [0, 1). */
double rng_unit(struct rng *r);
/* Fills out from a struct rng, one step for each byte. Serves as a simulated entropy_port.fill. */
void rng_fill(void *rng, void *out, size_t size_bytes);

#endif
