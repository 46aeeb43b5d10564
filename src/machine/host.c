/* The lua_State of the machines: memory, the instruction limit, protected calls and what their
 * errors mean. */
#include <lauxlib.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "lua/value.h"
#include "machine/bytecode.h"
#include "machine/internal.h"
#include "machine/packed.h"
#include "machine/sandbox.h"
#include "machine/weigh.h"

enum {
    /* Strings of this size are never shared, so making one always asks for memory. */
    COUNTED_STRING_BYTES = 80,
    BYTES_PER_UNIT = 16,
    OBJECT_UNITS = 4,
    ERROR_VALUE_BYTES_MAX = 64 * 1024,
    ERROR_UNITS = 1000000,
    SOURCE_BYTES_PER_UNIT = 32,
    PACKING_BYTES_KEPT_MAX = 64 * 1024,
    MEMORY_BYTES_MAX_DEFAULT = 1024 * 1024 * 1024,
    /* Below this, the collector's own pace will do. */
    COLLECTED_BYTES_MIN = 64 * 1024 * 1024,
};

/* ---- memory -------------------------------------------------------------------------------- */

/* What an allocation costs the command. Lua says the type of a new object in the place of the old
 * size. Which of the others it makes (to grow a table, to keep a short string) and when depends on
 * the seed of its hash and on what is still in memory: the instructions pay for those. */
static uint64_t allocation_units(const void *old, size_t old_size, size_t new_size)
{
    if (old != NULL || old_size == 0 ||
        (old_size == LUA_TSTRING && new_size < COUNTED_STRING_BYTES)) {
        return 0;
    }
    return OBJECT_UNITS + new_size / BYTES_PER_UNIT;
}

static bool is_refused(const struct machines *m, const struct machine_request *request)
{
    return m->refused.new_size == request->new_size && m->refused.old == request->old &&
           m->refused.old_size == request->old_size;
}

/* This node has no memory. Lua collects garbage and asks for the same again, once; whatever else it
 * does then is the end of the command, and of this node's applying. */
static void *get_memory(struct machines *m, const struct machine_request *request)
{
    void *block =
        machine_memory_resize(&m->memory, request->old, request->old_size, request->new_size);
    if (block != NULL && m->refused.new_size == 0) {
        return block;
    }
    if (m->refused.new_size != 0 && (block == NULL || !is_refused(m, request))) {
        m->run.out_of_memory = true;
    }
    m->refused = block == NULL ? *request : (struct machine_request){0};
    return block;
}

/* The allocator. It refuses when the command has no units left, which is the same on every node,
 * and when this node's cap is reached, which is not. */
static void *allocate(void *ctx, void *old, size_t old_size, size_t new_size)
{
    struct machines *m = ctx;
    if (new_size == 0 || (old != NULL && new_size <= old_size)) {
        return machine_memory_resize(&m->memory, old, old_size, new_size);
    }
    uint64_t units = allocation_units(old, old_size, new_size);
    if (units > m->run.meter.left) {
        m->run.meter.exhausted = true;
        return NULL;
    }
    const struct machine_request request = {.old = old, .old_size = old_size, .new_size = new_size};
    void *block = get_memory(m, &request);
    if (block == NULL) {
        return NULL;
    }
    meter_spend(&m->run.meter, units); /* only now: a refused attempt is asked again */
    if (units > 0 && old_size == LUA_TSTRING && new_size >= MACHINE_WEIGHED_STRING_BYTES &&
        !m->run.has_long_string) {
        m->run.has_long_string = true;
        machine_weigh_begin(m->L, true);
    }
    return block;
}

/* Lua waits until there is several times as much garbage as there is data. Where that is much, do
 * not wait: the cap is for what is in use. */
void machine_collect(struct machines *m)
{
    if (m->memory.used_bytes > m->collect_at_bytes) {
        lua_gc(m->L, LUA_GCCOLLECT);
        size_t twice = 2 * m->memory.used_bytes;
        m->collect_at_bytes = twice > COLLECTED_BYTES_MIN ? twice : COLLECTED_BYTES_MIN;
    }
}

/* ---- protected calls ----------------------------------------------------------------------- */

struct entered {
    const struct machine_call *call;
    enum err outcome;
    size_t result_size; /* before the call */
};

static int enter(lua_State *L)
{
    struct entered *entered = lua_touserdata(L, 1);
    lua_settop(L, 0);
    entered->outcome = entered->call->body(L, entered->call->ctx);
    return 0;
}

/* Codes that error{code=...} may ask for. Those of the node's own doing are not among them. */
static enum err code_of(const char *name)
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

/* What the error at index 1 means. */
static enum err read_error(lua_State *L, void *ctx)
{
    const struct machine_call *call = ctx;
    struct why *why = call->why;
    enum err code = ERR_REJECTED;
    if (lua_type(L, 1) == LUA_TSTRING || lua_type(L, 1) == LUA_TNUMBER) {
        return err_why(why, code, "%s", lua_tostring(L, 1));
    }
    if (lua_type(L, 1) != LUA_TTABLE) {
        return err_why(why, code, "error with a %s value", luaL_typename(L, 1));
    }
    machine_unpack(L, 1);
    lua_pushliteral(L, "code");
    if (lua_rawget(L, 1) == LUA_TSTRING) {
        code = code_of(lua_tostring(L, -1));
    }
    lua_pushliteral(L, "message");
    bool has_message = lua_rawget(L, 1) == LUA_TSTRING;
    err_why(why, code, "%s", has_message ? lua_tostring(L, -1) : err_message(code));
    size_t start = call->result != NULL ? call->result->size : 0;
    if (call->result != NULL &&
        value_encode(L, 1, ERROR_VALUE_BYTES_MAX, call->result, NULL) != ERR_OK) {
        call->result->size = start; /* an error value that is no data is just not shown */
    }
    return code;
}

static int enter_read_error(lua_State *L)
{
    struct entered *entered = lua_touserdata(L, 2);
    lua_settop(L, 1);
    entered->outcome = read_error(L, (void *)entered->call);
    return 0;
}

static enum err finish(struct machines *m, struct entered *entered, int status)
{
    lua_State *L = m->L;
    struct why *why = entered->call->why;
    enum err e = entered->outcome;
    if (entered->call->result != NULL && (status != LUA_OK || e != ERR_OK)) {
        entered->call->result->size = entered->result_size; /* it may end in its middle */
    }
    if (m->run.meter.exhausted && !m->run.out_of_memory) {
        e = err_why(why, ERR_REJECTED, "the command ran over its instruction limit");
    } else if (status == LUA_ERRMEM) {
        m->run.out_of_memory = true;
    } else if (status != LUA_OK) {
        /* Reading the error can take memory too. Both pushes fit in what a C function has. */
        meter_fill(&m->run.meter, ERROR_UNITS);
        lua_pushcfunction(L, enter_read_error);
        lua_insert(L, -2);
        lua_pushlightuserdata(L, entered);
        lua_sethook(L, NULL, 0, 0);
        if (lua_pcall(L, 2, 0, 0) != LUA_OK) {
            entered->outcome = err_why(why, ERR_REJECTED, "the error value is too large");
        }
        e = entered->outcome;
    }
    if (m->run.out_of_memory) {
        e = err_why(why, ERR_IO, "the state machines need more than %zu bytes of memory here",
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
    struct entered entered = {.call = call,
                              .outcome = ERR_OK,
                              .result_size = call->result != NULL ? call->result->size : 0};
    uint64_t units = call->instructions_max != 0 ? call->instructions_max : m->instructions_max;
    meter_fill(&m->run.meter, units);
    m->run.out_of_memory = false;
    m->run.random_is_seeded = false;
    m->run.has_long_string = false;
    m->run.error_units = 1 + call->source_bytes / SOURCE_BYTES_PER_UNIT;
    m->refused = (struct machine_request){0};
    machine_weigh_begin(L, call->weighed);
    lua_pushcfunction(L, enter);
    lua_pushlightuserdata(L, &entered);
    int status = lua_pcall(L, 1, 0, 0);
    m->spent = units - m->run.meter.left;
    return finish(m, &entered, status);
}

/* ---- life ---------------------------------------------------------------------------------- */

static enum err open_state(lua_State *L, void *ctx)
{
    struct machines *m = ctx;
    if (!machine_bytecode_is_known(L) || !machine_weigh_is_exact(L)) {
        return ERR_VERSION;
    }
    machine_sandbox_open(L);
    m->environment_ref = luaL_ref(L, LUA_REGISTRYINDEX);
    /* What lives on is small, what a command drops is not: wait longer between collections. */
    lua_gc(L, LUA_GCINC, 400, 0, 0);
    machine_meta_push(L);
    m->meta_ref = luaL_ref(L, LUA_REGISTRYINDEX);
    return ERR_OK;
}

struct machines *machine_host_new(const struct machines_options *options, struct why *why)
{
    struct machines *m = NEW(struct machines);
    m->state = options->state;
    m->log = options->log;
    m->instructions_max = options->instructions_max != 0 ? options->instructions_max
                                                         : MACHINES_INSTRUCTIONS_MAX_DEFAULT;
    m->memory.limit_bytes =
        options->memory_bytes_max != 0 ? options->memory_bytes_max : MEMORY_BYTES_MAX_DEFAULT;
    m->collect_at_bytes = COLLECTED_BYTES_MIN;
    m->run.machines = m;
    meter_fill(&m->run.meter, m->instructions_max);
    m->L = lua_newstate(allocate, m);
    if (m->L == NULL) {
        err_why(why, ERR_IO, "no Lua state can be made in %zu bytes", m->memory.limit_bytes);
        machines_free(m);
        return NULL;
    }
    *(struct machine_run **)lua_getextraspace(m->L) = &m->run;
    struct machine_call call = {.body = open_state, .ctx = m, .why = why};
    enum err e = machine_call(m, &call);
    if (e == ERR_OK) {
        return m;
    }
    if (e == ERR_VERSION) {
        err_why(why, e,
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
    machine_memory_close(&m->memory);
    buffer_close(&m->run.packing);
    machine_kv_close(&m->kv);
    for (size_t i = 0; i < m->count; i++) {
        st_free(m->list[i]->st);
        free(m->list[i]);
    }
    free(m->list);
    free(m);
}
