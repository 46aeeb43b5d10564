/* Discrete-event scheduler of the simulation.
 *
 * All activity runs as callbacks ordered by (time, sequence), so a seed fully determines a run on
 * any platform. Components mix their actions into a trace hash, which identifies equal runs.
 *
 * Times are microseconds since the start of the simulation ("true time"). See sim_clock.h for
 * per-host clocks. */
#ifndef MK_SIM_WORLD_H
#define MK_SIM_WORLD_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/rng.h"

struct world;

/* Scheduled callback. Callbacks cannot be canceled; pass a generation number in arg to detect stale
 * calls. */
typedef void (*world_fn)(void *ctx, uint64_t arg);

struct world *world_new(uint64_t seed);
/* Drops pending callbacks. Accepts NULL. */
void world_free(struct world *w);

uint64_t world_now_us(const struct world *w);
/* Returns a seed for a component's private generator, keeping random streams independent. */
uint64_t world_next_seed(struct world *w);

/* Schedule fn(ctx, arg). A time in the past means now. Callbacks for the same time run in the order
 * in which they were scheduled. */
void world_at(struct world *w, uint64_t time_us, world_fn fn, void *ctx, uint64_t arg);
void world_after(struct world *w, uint64_t delay_us, world_fn fn, void *ctx, uint64_t arg);

/* Runs the next callback if it is due by until_us. Returns false if none is due or the simulation
 * has stopped. */
bool world_step(struct world *w, uint64_t until_us);
/* Returns the time of the next callback, or UINT64_MAX. */
uint64_t world_next_us(const struct world *w);
/* Runs all callbacks due by time_us and advances the clock to that time. Returns false if the
 * simulation stopped. */
bool world_run_until(struct world *w, uint64_t time_us);
/* Stops the simulation after a failure. */
void world_stop(struct world *w);
bool world_stopped(const struct world *w);

/* Add values to the trace hash. */
void world_mix(struct world *w, uint64_t a, uint64_t b);
void world_mix_bytes(struct world *w, struct bytes data);
uint64_t world_trace_hash(const struct world *w);
/* Returns the number of callbacks that have run. */
uint64_t world_calls(const struct world *w);

#endif
