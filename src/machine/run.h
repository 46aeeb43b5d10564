/* Context of the running command: its remaining budget and entry metadata. The lua_State's extra
 * space points to this context. Budgets and costs are in units of one simple VM instruction. */
#ifndef MK_MACHINE_RUN_H
#define MK_MACHINE_RUN_H

#include <math.h>
#include <stdbool.h>
#include <stdint.h>

#include <lua.h>

#include "base/rng.h"
#include "lua/coverage.h"
#include "lua/meter.h"
#include "lua/value.h"
#include "machine/machine.h"
#include "machine/st.h"

enum {
    MACHINE_STRING_BYTES_MAX = 8 * 1024 * 1024,
    MACHINE_VALUES_MAX = 8000, /* maximum number of results from a library function */
};

/* Scanning or copying this many bytes costs as much as one instruction. */
enum { MACHINE_BYTES_PER_UNIT = 16 };

/* The limit that applies to the running command, selected with meta.quota(). */
enum quota_class { QUOTA_NORMAL, QUOTA_RESERVE, QUOTA_EXEMPT };

struct machine_run {
    struct machines *machines;
    struct meter meter;
    /* Set if an allocation and its retry both failed. This is fatal regardless of the command's
     * result. */
    bool out_of_memory;
    /* Set during an update that cannot be interrupted safely. pcall does not catch an error that
     * leaves it set, so the command is rolled back. */
    bool is_inconsistent;
    bool is_rejecting; /* The error that is being raised is a deliberate rejection. */
    /* Where the budget ran out or, until then, where the called function is defined. */
    int line;
    const void *root_call;   /* Lua's outermost call record; see cost.c */
    bool tracks_tables;      /* st is a tracked table (st.h) */
    uint64_t tracking_units; /* rest of the tracking budget; see machine_run() */
    /* Cost of a caught error. Lua scans the function's bytecode to name the offending variable. */
    uint64_t error_units;
    bool is_bounded;                /* see struct machine_call */
    bool has_long_string;           /* a long string was allocated; see cost.h */
    struct coverage_file *coverage; /* receives the line events, or NULL */
    struct machine_position at;
    enum quota_class quota_class;
    uint64_t quota_percent; /* usage of the state quota before a command; otherwise 0 */
    uint64_t quota_bytes;   /* the state quota during a command; 0: not available */
    uint64_t fence;
    struct bytes user;     /* borrowed for the run; empty: none */
    struct bytes admin;    /* likewise */
    struct buffer packing; /* scratch: machine/packed.h */
    struct rng random;     /* seeded from the `at` field on first use */
    bool random_is_seeded;
};

/* Returns the decoding limits for command arguments. The memory estimate is deterministic. */
static inline struct value_limits machine_argument_limits(struct machine_run *run)
{
    return (struct value_limits){.memory_bytes_max = 32 * 1024 * 1024,
                                 .packed_bytes_min = 256,
                                 .packing = &run->packing,
                                 .meter = &run->meter};
}

static inline struct machine_run *machine_current_run(lua_State *L)
{
    return *(struct machine_run **)lua_getextraspace(L);
}

/* Returns true if the status of a protected call means that an allocation has failed. */
bool machine_is_memory_error(const struct machines *m, int status);

/* Sets machine_run.line from the innermost Lua function. Does not allocate. [-0, +0, -] */
void machine_record_line(lua_State *L);

/* Charges for work done in C. Raises an error if the budget is exhausted. [-0, +0, e] */
static inline void machine_charge(lua_State *L, uint64_t units)
{
    if (!meter_spend(&machine_current_run(L)->meter, units)) {
        st_raise_exhausted(L);
    }
}

/* Raises an error if code that cannot raise one has exhausted the budget. [-0, +0, e] */
static inline void machine_check_budget(lua_State *L)
{
    machine_charge(L, 0);
}

/* Charges for scanning or copying bytes. */
static inline void machine_charge_bytes(lua_State *L, size_t size_bytes)
{
    machine_charge(L, 1 + size_bytes / MACHINE_BYTES_PER_UNIT);
}

/* Clears the sign if the value at index is a NaN. The CPU chooses that sign and the C library prints
 * it, so this must precede every conversion of a number to text. [-0, +0, -] */
static inline void machine_normalize_nan(lua_State *L, int index)
{
    if (lua_type(L, index) == LUA_TNUMBER && isnan(lua_tonumber(L, index))) {
        index = lua_absindex(L, index);
        lua_pushnumber(L, fabs(NAN));
        lua_replace(L, index);
    }
}

#endif
