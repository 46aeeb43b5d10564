/* State machine host internals, private to src/machine. */
#ifndef MK_MACHINE_INTERNAL_H
#define MK_MACHINE_INTERNAL_H

#include <lua.h>

#include "base/log.h"
#include "lua/heap.h"
#include "machine/kv.h"
#include "machine/machine.h"
#include "machine/run.h"
#include "machine/st.h"
#include "machine/subscriptions/subscriptions.h"
#include "state/state.h"

/* See maintenance.h. The values are stored in the state. */
enum machine_activity { MACHINE_READY, MACHINE_MIGRATING, MACHINE_REMOVING };

/* An installed state machine. The *_ref fields are Lua registry references. */
struct machine {
    struct machine_info info;
    struct st *st; /* owned; passes to the next version on an upgrade */
    int apply_ref; /* tables: name -> function; LUA_NOREF: none */
    int query_ref;
    int init_ref; /* functions, or LUA_NOREF */
    int migrate_ref;
    int migrate_step_ref;
    int wake_ref;
    uint64_t compatible_from; /* oldest version whose callers are supported, or 0 */
    enum machine_activity activity;
    bool is_bundled;       /* has the name of a state machine that moonkeeper provides */
    bool is_builtin_kv;    /* see machine_kv_is_builtin() */
    bool precise_metering; /* needs per-instruction metering; see cost.h */
    uint64_t load_units;   /* cost of loading the source */
    uint64_t dumped_index; /* index of the first dump since the data last changed, or 0 */
    size_t source_bytes;
    struct coverage_file *coverage; /* NULL if lines are not counted */
};

/* Arguments of an allocator call. */
struct machine_alloc_request {
    void *old;
    size_t old_size;
    size_t new_size;
};

struct machines {
    lua_State *L;
    struct state *state;
    const struct log *log;
    struct coverage *coverage;
    struct machine_run run;
    struct heap memory;
    struct machine_alloc_request failed_alloc; /* last failed allocation; new_size is 0 if none */
    struct machine_kv kv;
    struct subscriptions subscriptions;
    size_t collect_at_bytes;   /* threshold of machine_collect() */
    uint64_t instructions_max; /* the command limit */
    uint64_t spent;            /* cost of the last call */
    uint64_t refused_bytes;    /* see machines_refused_bytes() */
    int environment_ref;       /* registry references to the sandbox's globals and to `meta` */
    int meta_ref;
    struct machine **list; /* sorted by name */
    size_t count;
};

/* A protected call into Lua. All Lua allocation must happen inside body, which may raise errors.
 * Errors: the return value of body, or the code of the raised error (machine.h). If the error value
 * is a table and result is not NULL, the table is written to result. ERR_IO indicates a local
 * failure. */
struct machine_call {
    enum err (*body)(lua_State *L, void *ctx);
    void *ctx;
    uint64_t instructions_max; /* 0 for the command limit */
    bool precise_metering;     /* meter every instruction; see cost.h */
    /* The function runs a bounded number of instructions, so only its other costs are metered. Any
     * hook slows down each instruction, even between its calls. */
    bool is_bounded;
    bool tracks_tables;             /* see machine_tracks_tables() */
    size_t source_bytes;            /* source size of the called state machine */
    struct coverage_file *coverage; /* coverage of the called state machine, or NULL */
    struct buffer *result;
    struct errmsg *errmsg;
};
enum err machine_call(struct machines *m, const struct machine_call *call);

/* Returns true if a state machine sees st as tracked tables (st.h). The bundled state machines never
 * do: they are written for views, and the kv fast path and subscriptions depend on the order of
 * their writes. */
bool machine_tracks_tables(const struct machine *machine);
/* Pushes the `st` argument of a state machine's function. [-0, +1, m] */
void machine_push_st(lua_State *L, const struct machine *machine);
/* Calls a state machine's function and leaves its result. With tracked tables, `return nil, err`
 * raises err. [-(arguments + 1), +1, e] */
void machine_call_function(lua_State *L, int arguments);
/* Like machine_call(), for a body that calls a function of the machine. Sets the fields of call
 * that depend on the machine, and afterward writes the tables that the function assigned to st.
 * A separate tracking budget pays for that step and for detaching tables (st_tracked.c). It exceeds
 * the budget of the call by one command limit. */
enum err machine_run(struct machines *m, const struct machine *machine, struct machine_call *call);

/* Opens a transaction, makes st writable and selects the normal quota. */
void machine_begin_changes(struct machines *m, const struct machine *machine);
/* Commits that transaction if outcome is ERR_OK, and rolls it back otherwise. */
void machine_end_changes(struct machines *m, struct machine *machine, enum err outcome);
/* Checks the net effect of the command that has just run, and records a refusal for
 * machines_refused_bytes(). quota may be NULL. Errors: QUOTA_EXCEEDED. */
enum err machine_check_quota(struct machines *m, const struct machine_quota *quota,
                             uint64_t before_bytes, struct errmsg *errmsg);

/* Runs a full collection if the heap has grown past the threshold. */
void machine_collect(struct machines *m);

/* Returns the state machine with this name, or NULL. */
struct machine *machine_find(const struct machines *m, struct bytes name);

/* Creates an empty host. options->state may be NULL if nothing will be installed. */
struct machines *machine_host_new(const struct machines_options *options, struct errmsg *errmsg);

/* Compiles and runs source, then freezes its result. The caller owns *out, whose st is NULL.
 * Errors: INVALID, TOO_LARGE, IO. */
enum err machine_load(struct machines *m, struct bytes source, struct machine **out,
                      struct errmsg *errmsg);
/* Frees a state machine that is not in the list, and its st, which must not be attached. Accepts
 * NULL. */
void machine_unload(struct machines *m, struct machine *machine);

/* Deletes the source of an installed state machine from the state, and frees it. */
void machine_uninstall(struct machines *m, struct machine *machine);

/* Append a state machine's source key or data prefix to out. */
void machine_source_key(struct buffer *out, const char *name);
void machine_data_prefix(struct buffer *out, const char *name);

#endif
