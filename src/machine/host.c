/* The lua_State shared by all state machines: allocator, instruction limit, protected calls and
 * error mapping. */
#include <lauxlib.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/min.h"
#include "lua/value.h"
#include "machine/internal.h"
#include "machine/packed.h"
#include "machine/sandbox/bytecode.h"
#include "machine/sandbox/cost.h"
#include "machine/sandbox/freeze.h"
#include "machine/sandbox/sandbox.h"

enum {
    BYTES_PER_UNIT = 16,
    OBJECT_UNITS = 4, /* Cost of a new object, apart from its size. */
    ERROR_VALUE_BYTES_MAX = 64 * 1024,
    READ_ERROR_UNITS = 1000000,         /* Budget for converting the error of a failed call. */
    SOURCE_BYTES_PER_UNIT = 32,         /* For machine_run.error_units. */
    PACKING_BYTES_KEPT_MAX = 64 * 1024, /* A larger scratch buffer is freed after the call. */
    GC_PAUSE_PERCENT = 400,
    /* Heap size below which collections are never forced. */
    COLLECTED_BYTES_MIN = 64 * 1024 * 1024,
};

/* Reaching this limit stops every node, so the largest budget must run out first. Table growth can
 * take almost 48 bytes per instruction, and migrate can execute 30 million (install.c). */
static const size_t MEMORY_BYTES_MAX_DEFAULT = (size_t)2 * 1024 * 1024 * 1024;

void machine_record_line(lua_State *L)
{
    lua_Debug at;
    for (int level = 0; lua_getstack(L, level, &at) && lua_getinfo(L, "l", &at); level++) {
        if (at.currentline > 0) {
            machine_current_run(L)->line = at.currentline;
            return;
        }
    }
}

/* ---- memory -------------------------------------------------------------------------------- */

/* Returns the cost of an allocation. For a new object, Lua passes its type as old_size. Table
 * growth and short strings are free, because those allocations depend on the hash seed and GC
 * state; the instruction count covers them. */
static uint64_t allocation_units(const void *old, size_t old_size, size_t new_size)
{
    const bool is_new_object = old == NULL && old_size != 0;
    const bool is_short_string = old_size == LUA_TSTRING && new_size < MACHINE_COST_MESSAGE_BYTES;
    if (!is_new_object || is_short_string) {
        return 0;
    }
    return OBJECT_UNITS + new_size / BYTES_PER_UNIT;
}

static bool is_retry(const struct machines *m, const struct machine_alloc_request *request)
{
    return m->failed_alloc.new_size == request->new_size && m->failed_alloc.old == request->old &&
           m->failed_alloc.old_size == request->old_size;
}

/* Allocates and tracks failures. After a failure, Lua collects garbage and retries once. Anything
 * other than a successful retry is fatal: the node must stop applying entries. */
static void *try_allocate(struct machines *m, const struct machine_alloc_request *request)
{
    void *block = heap_resize(&m->memory, request->old, request->old_size, request->new_size);
    const bool follows_failure = m->failed_alloc.new_size != 0;
    if (block != NULL && !follows_failure) {
        return block;
    }
    if (follows_failure && (block == NULL || !is_retry(m, request))) {
        m->run.out_of_memory = true;
    }
    m->failed_alloc = block == NULL ? *request : (struct machine_alloc_request){0};
    return block;
}

/* Lua allocator. Fails when the command's budget is exhausted (deterministic) or the local memory
 * limit is reached (nondeterministic). */
static void *allocate(void *ctx, void *old, size_t old_size, size_t new_size)
{
    struct machines *m = ctx;
    if (new_size == 0 || (old != NULL && new_size <= old_size)) {
        return heap_resize(&m->memory, old, old_size, new_size);
    }
    uint64_t units = allocation_units(old, old_size, new_size);
    if (units > m->run.meter.left) {
        meter_spend(&m->run.meter, units); /* exhausts the budget and leaves none of it */
        /* The state does not exist yet during lua_newstate(). */
        if (m->L != NULL) {
            machine_record_line(m->L);
        }
        return NULL;
    }
    const struct machine_alloc_request request = {
        .old = old, .old_size = old_size, .new_size = new_size};
    void *block = try_allocate(m, &request);
    if (block == NULL) {
        return NULL;
    }
    meter_spend(&m->run.meter, units); /* charge only on success, since Lua retries failures */
    /* Instructions on a long string take time in proportion to its size, so each instruction is
     * metered from now on (cost.h). Only new objects cost units, so old_size is a type here. */
    const bool is_long_string =
        units > 0 && old_size == LUA_TSTRING && new_size >= MACHINE_COST_STRING_BYTES;
    if (is_long_string && !m->run.has_long_string && !m->run.is_bounded) {
        m->run.has_long_string = true;
        machine_cost_begin(m->L, true);
    }
    return block;
}

/* Lua also reports LUA_ERRMEM if a command itself raises the string "not enough memory". */
bool machine_is_memory_error(const struct machines *m, int status)
{
    bool has_failed = m->run.out_of_memory || m->failed_alloc.new_size != 0;
    return status == LUA_ERRMEM && has_failed;
}

/* Forces a collection when a large heap doubles in size, so that garbage does not push the heap
 * over the memory limit. */
void machine_collect(struct machines *m)
{
    if (m->memory.used_bytes > m->collect_at_bytes) {
        lua_gc(m->L, LUA_GCCOLLECT);
        m->collect_at_bytes = max_u64(2 * m->memory.used_bytes, COLLECTED_BYTES_MIN);
    }
}

/* ---- protected calls ----------------------------------------------------------------------- */

/* A protected call in progress. */
struct frame {
    const struct machine_call *call;
    enum err outcome;   /* returned by the body, or by read_error() */
    size_t result_size; /* size of call->result before the call */
};

static int call_body(lua_State *L)
{
    struct frame *frame = lua_touserdata(L, 1);
    lua_settop(L, 0);
    frame->outcome = frame->call->body(L, frame->call->ctx);
    return 0;
}

/* Maps error{code=...} to an error code. Codes reserved for the node become ERR_REJECTED. */
static enum err parse_error_code(const char *name)
{
    static const enum err allowed[] = {ERR_CONFLICT,  ERR_FENCED, ERR_NOT_FOUND,     ERR_REJECTED,
                                       ERR_TOO_LARGE, ERR_BUSY,   ERR_INVALID,       ERR_EXISTS,
                                       ERR_EXPIRED,   ERR_DENIED, ERR_QUOTA_EXCEEDED};
    enum err code = err_from_name(name);
    for (size_t i = 0; i < sizeof allowed / sizeof *allowed; i++) {
        if (allowed[i] == code) {
            return code;
        }
    }
    return ERR_REJECTED;
}

/* Converts the Lua error at index 1 to a code and message. A table is also appended to
 * call->result. */
static enum err read_error(lua_State *L, const struct machine_call *call)
{
    struct errmsg *errmsg = call->errmsg;
    enum err code = ERR_REJECTED;
    if (lua_type(L, 1) == LUA_TSTRING || lua_type(L, 1) == LUA_TNUMBER) {
        machine_normalize_nan(L, 1);
        return err_format(errmsg, code, "%s", lua_tostring(L, 1));
    }
    if (lua_type(L, 1) != LUA_TTABLE) {
        return err_format(errmsg, code, "error object is a %s value", luaL_typename(L, 1));
    }
    machine_unpack(L, 1);
    /* A table that is defined at file level is frozen, so raw reads find its fields only in its
     * contents. Bundled state machines skip this step, and such a table yields neither its code nor
     * its message for them. */
    if (call->tracks_tables) {
        machine_contents_push(L, 1);
        lua_replace(L, 1);
    }
    lua_pushliteral(L, "code");
    if (lua_rawget(L, 1) == LUA_TSTRING) {
        code = parse_error_code(lua_tostring(L, -1));
    }
    lua_pushliteral(L, "message");
    bool has_message = lua_rawget(L, 1) == LUA_TSTRING;
    err_format(errmsg, code, "%s", has_message ? lua_tostring(L, -1) : err_message(code));
    if (call->result != NULL) {
        size_t start = call->result->size;
        if (value_encode(L, 1, ERROR_VALUE_BYTES_MAX, call->result, NULL) != ERR_OK) {
            call->result->size = start; /* omit unserializable error values */
        }
    }
    return code;
}

static int call_read_error(lua_State *L)
{
    struct frame *frame = lua_touserdata(L, 2);
    lua_settop(L, 1);
    frame->outcome = read_error(L, frame->call);
    return 0;
}

/* Returns the outcome of a call that ended with this Lua status, and empties the stack. A failed
 * allocation takes precedence over all other outcomes, because other nodes may not have had it. */
static enum err finish_call(struct machines *m, struct frame *frame, int status)
{
    lua_State *L = m->L;
    struct errmsg *errmsg = frame->call->errmsg;
    enum err e = frame->outcome;
    if (frame->call->result != NULL && (status != LUA_OK || e != ERR_OK)) {
        frame->call->result->size = frame->result_size; /* discard partial output */
    }
    if (m->run.meter.exhausted && !m->run.out_of_memory) {
        e = err_format(errmsg, ERR_REJECTED, "command exceeded the instruction limit");
    } else if (machine_is_memory_error(m, status)) {
        m->run.out_of_memory = true;
    } else if (status != LUA_OK) {
        /* Reading the error may allocate, so use a protected call. LUA_MINSTACK covers both
         * pushes. */
        meter_fill(&m->run.meter, READ_ERROR_UNITS);
        lua_pushcfunction(L, call_read_error);
        lua_insert(L, -2);
        lua_pushlightuserdata(L, frame);
        lua_sethook(L, NULL, 0, 0);
        if (lua_pcall(L, 2, 0, 0) != LUA_OK) {
            frame->outcome = err_format(errmsg, ERR_REJECTED, "the error value is too large");
        }
        e = frame->outcome;
    }
    if (m->run.out_of_memory) {
        e = err_format(errmsg, ERR_IO,
                       "state machines exceeded this node's memory limit of %zu bytes",
                       m->memory.limit_bytes);
    }
    lua_settop(L, 0);
    machine_collect(m);
    if (m->run.packing.capacity > PACKING_BYTES_KEPT_MAX) {
        buffer_close(&m->run.packing);
    }
    return e;
}

enum err machine_call(struct machines *m, const struct machine_call *call)
{
    lua_State *L = m->L;
    ASSERT(lua_gettop(L) == 0);
    struct frame frame = {.call = call,
                          .outcome = ERR_OK,
                          .result_size = call->result != NULL ? call->result->size : 0};
    uint64_t units = call->instructions_max != 0 ? call->instructions_max : m->instructions_max;
    meter_fill(&m->run.meter, units);
    m->run.out_of_memory = false;
    m->run.is_inconsistent = false;
    m->run.is_rejecting = false;
    m->run.tracks_tables = call->tracks_tables;
    m->run.random_is_seeded = false;
    m->run.is_bounded = call->is_bounded;
    m->run.has_long_string = false;
    m->run.coverage = call->coverage;
    m->run.error_units = 1 + call->source_bytes / SOURCE_BYTES_PER_UNIT +
                         MACHINE_COST_MESSAGE_BYTES / BYTES_PER_UNIT;
    m->failed_alloc = (struct machine_alloc_request){0};
    if (call->is_bounded) {
        machine_cost_begin_unmetered(L);
    } else {
        machine_cost_begin(L, call->precise_metering);
    }
    lua_pushcfunction(L, call_body);
    lua_pushlightuserdata(L, &frame);
    int status = lua_pcall(L, 1, 0, 0);
    /* An error can leave the meter filled with the tracking budget (see machine_run()), which is
     * larger than `units`. The minimum keeps the difference from wrapping around. */
    m->spent = units - min_u64(m->run.meter.left, units);
    return finish_call(m, &frame, status);
}

/* ---- calling a state machine ----------------------------------------------------------------- */

bool machine_tracks_tables(const struct machine *machine)
{
    return !machine->is_bundled;
}

void machine_push_st(lua_State *L, const struct machine *machine)
{
    if (machine_current_run(L)->tracks_tables) {
        st_push_tracked(L, machine->st);
    } else {
        st_push_view(L, machine->st);
    }
}

void machine_call_function(lua_State *L, int arguments)
{
    struct machine_run *run = machine_current_run(L);
    if (run->tracks_tables) {
        lua_Debug function;
        lua_pushvalue(L, -arguments - 1);
        lua_getinfo(L, ">S", &function);
        run->line = function.linedefined;
    }
    lua_call(L, arguments, 2);
    /* `return nil, err` rejects the command, as if the function had raised err. */
    if (run->tracks_tables && lua_isnil(L, -2) && lua_toboolean(L, -1)) {
        run->is_rejecting = true;
        lua_error(L);
    }
    lua_pop(L, 1);
}

static enum err flush_st(lua_State *L, void *ctx)
{
    st_flush(L, ctx);
    return ERR_OK;
}

enum err machine_run(struct machines *m, const struct machine *machine, struct machine_call *call)
{
    call->precise_metering = machine->precise_metering;
    call->tracks_tables = machine_tracks_tables(machine);
    call->source_bytes = machine->source_bytes;
    call->coverage = machine->coverage;
    size_t start = call->result != NULL ? call->result->size : 0;
    const uint64_t tracking_units =
        m->instructions_max + max_u64(call->instructions_max, m->instructions_max);
    m->run.tracking_units = tracking_units;
    m->run.line = 0;
    enum err e = machine_call(m, call);
    m->spent += tracking_units - m->run.tracking_units;
    if (e != ERR_OK || !st_needs_flush(machine->st)) {
        return e;
    }
    /* The flush is a second call, which runs on the rest of the tracking budget. It overwrites
     * m->spent, so the cost of the first call is added back afterward. */
    uint64_t spent = m->spent;
    struct machine_call flush = *call;
    flush.body = flush_st;
    flush.ctx = machine->st;
    flush.instructions_max = max_u64(m->run.tracking_units, 1); /* 0 would select the default */
    e = machine_call(m, &flush);
    m->spent += spent;
    if (e != ERR_OK && call->result != NULL) {
        call->result->size = start;
    }
    return e;
}

/* ---- lifecycle ------------------------------------------------------------------------------- */

static enum err open_state(lua_State *L, void *ctx)
{
    struct machines *m = ctx;
    if (!machine_bytecode_is_supported(L) || !machine_cost_is_supported(L)) {
        return ERR_VERSION;
    }
    machine_cost_open(L);
    machine_sandbox_open(L);
    m->environment_ref = luaL_ref(L, LUA_REGISTRYINDEX);
    /* The live heap is small relative to the garbage from commands, so collect less often. */
    lua_gc(L, LUA_GCINC, GC_PAUSE_PERCENT, 0, 0);
    machine_meta_push(L);
    m->meta_ref = luaL_ref(L, LUA_REGISTRYINDEX);
    return ERR_OK;
}

struct machines *machine_host_new(const struct machines_options *options, struct errmsg *errmsg)
{
    struct machines *m = NEW(struct machines);
    m->state = options->state;
    m->subscriptions.state = options->state;
    m->log = options->log;
    m->coverage = options->coverage;
    m->instructions_max = options->instructions_max != 0 ? options->instructions_max
                                                         : MACHINES_INSTRUCTIONS_MAX_DEFAULT;
    m->memory.limit_bytes =
        options->memory_bytes_max != 0 ? options->memory_bytes_max : MEMORY_BYTES_MAX_DEFAULT;
    m->collect_at_bytes = COLLECTED_BYTES_MIN;
    m->run.machines = m;
    meter_fill(&m->run.meter, m->instructions_max);
    m->L = lua_newstate(allocate, m);
    if (m->L == NULL) {
        err_format(errmsg, ERR_IO, "cannot create a Lua state within the memory limit of %zu bytes",
                   m->memory.limit_bytes);
        machines_free(m);
        return NULL;
    }
    *(struct machine_run **)lua_getextraspace(m->L) = &m->run;
    struct machine_call call = {.body = open_state, .ctx = m, .errmsg = errmsg};
    enum err e = machine_call(m, &call);
    if (e == ERR_OK) {
        return m;
    }
    if (e == ERR_VERSION) {
        err_format(errmsg, e,
                   "cannot run state machines: %s has an unsupported bytecode format or call frame "
                   "layout. Rebuild moonkeeper with an unmodified Lua 5.4",
                   LUA_RELEASE);
    }
    machines_free(m);
    return NULL;
}

void machines_free(struct machines *m)
{
    if (m == NULL) {
        return;
    }
    if (m->L != NULL) {
        lua_close(m->L);
        m->L = NULL;
    }
    heap_close(&m->memory);
    buffer_close(&m->run.packing);
    machine_kv_close(&m->kv);
    subscriptions_close(&m->subscriptions);
    for (size_t i = 0; i < m->count; i++) {
        st_free(m->list[i]->st);
        free(m->list[i]);
    }
    free(m->list);
    free(m);
}
