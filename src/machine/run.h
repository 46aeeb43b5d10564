/* The command that is being run: what it may still do, and what it can see of its entry. The
 * lua_State of the machines points to one (lua_getextraspace). */
#ifndef MK_MACHINE_RUN_H
#define MK_MACHINE_RUN_H

#include <stdbool.h>
#include <stdint.h>

#include <lua.h>

#include "base/rng.h"
#include "lua/meter.h"
#include "lua/value.h"
#include "machine/machine.h"
#include "machine/st.h"

enum {
    MACHINE_STRING_BYTES_MAX = 8 * 1024 * 1024,
    MACHINE_VALUES_MAX = 8000, /* that a library function returns */
};

/* The limit that applies to the running command, selected with meta.quota(). */
enum quota_class { QUOTA_NORMAL, QUOTA_RESERVE, QUOTA_EXEMPT };

struct machine_run {
    struct machines *machines;
    struct meter meter;
    /* This node refused memory for good: whatever the command made of it, the node has failed. */
    bool out_of_memory;
    /* For an error that is caught: to name the variable at fault, Lua goes through the function. */
    uint64_t error_units;
    bool has_long_string; /* it had one in its hands: machine/weigh.h */
    struct machine_at at;
    enum quota_class quota_class;
    uint64_t fence;
    struct bytes user;     /* borrowed for the run; empty: none */
    struct bytes admin;    /* likewise */
    struct buffer packing; /* scratch: machine/packed.h */
    struct rng random;     /* seeded from at on first use */
    bool random_is_seeded;
};

/* Of the arguments of a command. The estimate of what they take in Lua is the same on every node.
 */
static inline struct value_limits machine_argument_limits(struct machine_run *run)
{
    return (struct value_limits){
        .memory_bytes_max = 32 * 1024 * 1024, .packed_bytes_min = 256, .packing = &run->packing};
}

static inline struct machine_run *machine_run_of(lua_State *L)
{
    return *(struct machine_run **)lua_getextraspace(L);
}

/* Pay for work that counts no instructions. Raises when nothing is left. [-0, +0, e] */
static inline void machine_spend(lua_State *L, uint64_t units)
{
    if (!meter_spend(&machine_run_of(L)->meter, units)) {
        st_raise_exhausted(L);
    }
}

/* For bytes that are looked at or copied. */
static inline void machine_spend_bytes(lua_State *L, size_t size_bytes)
{
    machine_spend(L, 1 + size_bytes / 16);
}

#endif
