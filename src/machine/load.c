/* Loads a state machine: compiles and runs its source, then validates and freezes the result. */
#include <lauxlib.h>
#include <stdlib.h>
#include <string.h>
#include <xxhash.h>

#include "auth/permissions.h"
#include "base/alloc.h"
#include "base/assert.h"
#include "base/user_text.h"
#include "lua/compile.h"
#include "lua/user_source.h"
#include "machine/internal.h"
#include "machine/sandbox/bytecode.h"
#include "machine/sandbox/freeze.h"
#include "machine/sandbox/source.h"

/* Budget for running and validating the main chunk, which blocks the node's event loop. */
enum { LOAD_INSTRUCTIONS_MAX = 1000000 };

#define FIRST_CHUNK_NAME "=machine" /* until the name of the state machine is known */

struct load_context {
    struct machines *m;
    struct bytes source;
    struct buffer translated; /* empty if the bytecode is cached */
    struct buffer bytecode;
    struct machine *machine;
    struct errmsg *errmsg;
};

static bool is_valid_name(const char *name, size_t size)
{
    if (size == 0 || size > MACHINE_NAME_BYTES_MAX || name[0] < 'a' || name[0] > 'z') {
        return false;
    }
    for (size_t i = 0; i < size; i++) {
        char c = name[i];
        if (!(c >= 'a' && c <= 'z') && !(c >= '0' && c <= '9') && c != '_' && c != '-' &&
            c != '.') {
            return false;
        }
    }
    return true;
}

static bool is_bundled(const struct machine *machine)
{
    const char *name = machine->info.name;
    return strcmp(name, "kv") == 0 || strcmp(name, AUTH_USERS_MACHINE) == 0 ||
           strcmp(name, AUTH_APPS_MACHINE) == 0 || strcmp(name, AUTH_JOBS_MACHINE) == 0;
}

/* Sets l->bytecode to the normalized form of l->translated. [-0, +0, e] */
static void compile_translation(lua_State *L, struct load_context *l, const char *chunk_name)
{
    const struct meter before = l->m->run.meter;
    const struct bytes text = buffer_bytes(&l->translated);
    if (luaL_loadbufferx(L, (const char *)text.data, text.size, chunk_name, "t") != LUA_OK) {
        lua_error(L);
    }
    l->m->run.meter = before; /* The caller is charged for loading the result instead. */
    struct errmsg reason;
    buffer_clear(&l->bytecode);
    if (machine_bytecode_normalize(L, -1, &l->bytecode, &reason) != ERR_OK) {
        luaL_error(L, "%s", reason.text);
    }
    lua_pop(L, 1);
}

/* Yields the same bytecode as compile_translation(), for the cache of a simulation. */
static void compile_for_cache(lua_State *scratch, struct bytes source, const char *chunk_name,
                              struct buffer *out)
{
    struct buffer text = {0};
    struct errmsg ignored;
    if (machine_source_translate(source, &text, &ignored) != ERR_OK ||
        luaL_loadbufferx(scratch, (const char *)text.data, text.size, chunk_name, "t") != LUA_OK ||
        machine_bytecode_normalize(scratch, -1, out, &ignored) != ERR_OK) {
        buffer_clear(out);
    }
    buffer_close(&text);
}

/* Pushes the normalized chunk. [-0, +1, e] */
static void push_chunk(lua_State *L, struct load_context *l, const char *chunk_name)
{
    struct bytes bytecode = compile_get_cached(compile_for_cache, l->source, chunk_name);
    if (bytecode.size == 0) {
        compile_translation(L, l, chunk_name);
        bytecode = buffer_bytes(&l->bytecode);
    }
    if (luaL_loadbufferx(L, (const char *)bytecode.data, bytecode.size, "", "b") != LUA_OK) {
        lua_error(L);
    }
}

/* Compiles and runs the source under chunk_name, and pushes its result. */
static void run_source(lua_State *L, struct load_context *l, const char *chunk_name)
{
    push_chunk(L, l, chunk_name);
    lua_rawgeti(L, LUA_REGISTRYINDEX, l->m->environment_ref);
    lua_setupvalue(L, -2, 1); /* _ENV, the one upvalue of every main function */
    lua_call(L, 0, 1);
}

/* Reads the name and version from the definition on top of the stack, and hashes the source. */
static enum err read_info(lua_State *L, struct load_context *l)
{
    struct machine_info *info = &l->machine->info;
    if (!lua_istable(L, -1)) {
        return err_format(
            l->errmsg, ERR_INVALID,
            "source must return a table: return { name = ..., version = ..., apply = { ... } }");
    }
    size_t size = 0;
    lua_getfield(L, -1, "name");
    const char *name = lua_type(L, -1) == LUA_TSTRING ? lua_tolstring(L, -1, &size) : "";
    if (!is_valid_name(name, size)) {
        return err_format(
            l->errmsg, ERR_INVALID,
            "name must be a lowercase letter followed by letters, digits, _ - or . (%d bytes "
            "at most)",
            MACHINE_NAME_BYTES_MAX);
    }
    memcpy(info->name, name, size);
    lua_pop(L, 1);
    lua_getfield(L, -1, "version");
    if (!lua_isinteger(L, -1) || lua_tointeger(L, -1) < 1) {
        return err_format(l->errmsg, ERR_INVALID, "version must be a positive integer");
    }
    info->version = (uint64_t)lua_tointeger(L, -1);
    lua_pop(L, 1);
    info->hash = XXH3_64bits(l->source.data, l->source.size);
    return ERR_OK;
}

/* Allowed fields of a state machine definition. */
static const struct field {
    const char *name;
    int type;
    bool required;
} fields[] = {
    {"name", LUA_TSTRING, true},
    {"version", LUA_TNUMBER, true},
    {"init", LUA_TFUNCTION, false},
    {"apply", LUA_TTABLE, true},
    {"query", LUA_TTABLE, false},
    {"migrate", LUA_TFUNCTION, false},
    {"wake", LUA_TFUNCTION, false},
    {"migrate_step", LUA_TFUNCTION, false},
    {"compatible_from", LUA_TNUMBER, false},
};
enum { FIELDS_COUNT = sizeof fields / sizeof *fields };

static const struct field *find_field(const char *name)
{
    for (size_t i = 0; i < FIELDS_COUNT; i++) {
        if (strcmp(fields[i].name, name) == 0) {
            return &fields[i];
        }
    }
    return NULL;
}

/* Formats the error for an unknown field. */
static enum err reject_field(struct load_context *l, const char *name)
{
    if (strcmp(name, "snapshot") == 0 || strcmp(name, "restore") == 0) {
        return err_format(l->errmsg, ERR_INVALID,
                          "state machines cannot define %s: st is saved and restored automatically",
                          name);
    }
    return err_format(l->errmsg, ERR_INVALID,
                      "unknown state machine field %s; expected name, version, init, apply, query, "
                      "migrate, migrate_step, compatible_from or wake",
                      name);
}

/* Checks that the definition on top of the stack has only known fields, of the right types. */
static enum err check_fields(lua_State *L, struct load_context *l)
{
    for (size_t i = 0; i < FIELDS_COUNT; i++) {
        int type = lua_getfield(L, -1, fields[i].name);
        lua_pop(L, 1);
        bool is_omitted = type == LUA_TNIL && !fields[i].required;
        if (type != fields[i].type && !is_omitted) {
            return err_format(l->errmsg, ERR_INVALID, "%s must be a %s, not a %s", fields[i].name,
                              lua_typename(L, fields[i].type), lua_typename(L, type));
        }
    }
    const char *unknown = NULL; /* smallest name, since iteration order differs between nodes */
    lua_pushnil(L);
    while (lua_next(L, -2)) {
        lua_pop(L, 1);
        bool is_text = lua_type(L, -1) == LUA_TSTRING;
        const char *name = is_text ? lua_tostring(L, -1) : luaL_typename(L, -1);
        bool is_known = is_text && find_field(name) != NULL;
        if (!is_known && (unknown == NULL || strcmp(name, unknown) < 0)) {
            unknown = name;
        }
    }
    return unknown == NULL ? ERR_OK : reject_field(l, unknown);
}

static enum err read_compatible_from(lua_State *L, struct load_context *l)
{
    bool is_absent = lua_getfield(L, -1, "compatible_from") == LUA_TNIL;
    lua_Integer version = lua_isinteger(L, -1) ? lua_tointeger(L, -1) : 0;
    lua_pop(L, 1);
    if (!is_absent && (version < 1 || (uint64_t)version > l->machine->info.version)) {
        return err_format(l->errmsg, ERR_INVALID,
                          "compatible_from must be an integer between 1 and the version");
    }
    l->machine->compatible_from = (uint64_t)version;
    return ERR_OK;
}

/* Checks that the given field maps names to functions. */
static enum err check_functions(lua_State *L, struct load_context *l, const char *field)
{
    if (lua_getfield(L, -1, field) == LUA_TTABLE) {
        lua_pushnil(L);
        while (lua_next(L, -2)) {
            if (lua_type(L, -2) != LUA_TSTRING || !lua_isfunction(L, -1)) {
                return err_format(l->errmsg, ERR_INVALID, "%s must be a table of named functions",
                                  field);
            }
            lua_pop(L, 1);
        }
    }
    lua_pop(L, 1);
    return ERR_OK;
}

/* Returns a registry reference to a field of the definition, using the backing table for frozen
 * tables. Returns LUA_NOREF if the field is absent. */
static int ref_field(lua_State *L, const char *field)
{
    int type = lua_getfield(L, -1, field);
    if (type == LUA_TTABLE) {
        machine_contents_push(L, -1);
        lua_remove(L, -2);
    }
    if (type == LUA_TNIL) {
        lua_pop(L, 1);
        return LUA_NOREF;
    }
    return luaL_ref(L, LUA_REGISTRYINDEX);
}

/* Validates and freezes the definition on top of the stack. */
static enum err check_definition(lua_State *L, struct load_context *l)
{
    /* read_info() saw the result of the first run, and this is the result of the second. */
    if (!lua_istable(L, -1)) {
        return ERR_INVALID;
    }
    enum err e = check_fields(L, l);
    if (e != ERR_OK) {
        return e;
    }
    e = read_compatible_from(L, l);
    if (e != ERR_OK) {
        return e;
    }
    e = check_functions(L, l, "apply");
    if (e != ERR_OK) {
        return e;
    }
    e = check_functions(L, l, "query");
    if (e != ERR_OK) {
        return e;
    }
    e = machine_freeze(L, -1, &l->machine->precise_metering, l->errmsg);
    return e == ERR_VERSION ? ERR_INVALID : e;
}

static enum err load(lua_State *L, void *ctx)
{
    struct load_context *l = ctx;
    /* Run once to get the name, then again with that chunk name so that errors read "kv:12:". */
    run_source(L, l, FIRST_CHUNK_NAME);
    enum err e = read_info(L, l);
    if (e != ERR_OK) {
        return e;
    }
    char chunk_name[sizeof "=" + MACHINE_NAME_BYTES_MAX];
    snprintf(chunk_name, sizeof chunk_name, "=%s", l->machine->info.name);
    lua_settop(L, 0);
    run_source(L, l, chunk_name);
    e = check_definition(L, l);
    if (e != ERR_OK) {
        return e;
    }
    machine_contents_push(L, -1);
    struct machine *machine = l->machine;
    machine->init_ref = ref_field(L, "init");
    machine->migrate_ref = ref_field(L, "migrate");
    machine->migrate_step_ref = ref_field(L, "migrate_step");
    machine->wake_ref = ref_field(L, "wake");
    machine->apply_ref = ref_field(L, "apply");
    machine->query_ref = ref_field(L, "query");
    return ERR_OK;
}

/* Runs the source and sets l->machine, which the caller must unload even on failure. */
static enum err create_machine(struct load_context *l)
{
    struct machines *m = l->m;
    struct machine *machine = NEW(struct machine);
    machine->init_ref = LUA_NOREF;
    machine->migrate_ref = LUA_NOREF;
    machine->migrate_step_ref = LUA_NOREF;
    machine->wake_ref = LUA_NOREF;
    machine->apply_ref = LUA_NOREF;
    machine->query_ref = LUA_NOREF;
    machine->coverage = m->coverage != NULL ? coverage_find(m->coverage, l->source, "") : NULL;
    l->machine = machine;
    struct machine_call call = {.body = load,
                                .ctx = l,
                                .instructions_max = LOAD_INSTRUCTIONS_MAX,
                                .precise_metering = true,
                                .source_bytes = l->source.size,
                                .coverage = machine->coverage,
                                .errmsg = l->errmsg};
    enum err e = machine_call(m, &call);
    /* A long string created at load time may be used by any command. */
    if (m->run.has_long_string) {
        machine->precise_metering = true;
    }
    machine->source_bytes = l->source.size;
    machine->is_bundled = is_bundled(machine);
    machine->is_builtin_kv = machine_kv_is_builtin(l->source);
    const uint64_t spent = LOAD_INSTRUCTIONS_MAX - m->run.meter.left;
    machine->load_units = spent + l->source.size;
    return e;
}

enum err machine_load(struct machines *m, struct bytes source, struct machine **out,
                      struct errmsg *errmsg)
{
    *out = NULL;
    if (source.size > MACHINE_SOURCE_BYTES_MAX) {
        return err_format(errmsg, ERR_TOO_LARGE, "state machine source must be at most %d bytes",
                          MACHINE_SOURCE_BYTES_MAX);
    }
    struct load_context l = {.m = m, .source = source, .errmsg = errmsg};
    enum err e = ERR_OK;
    /* Only a simulation has a cache. Cached bytecode has already been translated and checked. */
    if (compile_get_cached(compile_for_cache, source, FIRST_CHUNK_NAME).size == 0) {
        e = machine_source_translate(source, &l.translated, errmsg);
    }
    if (e == ERR_OK) {
        e = create_machine(&l);
    }
    buffer_close(&l.translated);
    buffer_close(&l.bytecode);
    if (e != ERR_OK) {
        machine_unload(m, l.machine);
        return e == ERR_IO ? ERR_IO : ERR_INVALID;
    }
    *out = l.machine;
    return ERR_OK;
}

void machine_unload(struct machines *m, struct machine *machine)
{
    if (machine == NULL) {
        return;
    }
    luaL_unref(m->L, LUA_REGISTRYINDEX, machine->init_ref);
    luaL_unref(m->L, LUA_REGISTRYINDEX, machine->migrate_ref);
    luaL_unref(m->L, LUA_REGISTRYINDEX, machine->migrate_step_ref);
    luaL_unref(m->L, LUA_REGISTRYINDEX, machine->wake_ref);
    luaL_unref(m->L, LUA_REGISTRYINDEX, machine->apply_ref);
    luaL_unref(m->L, LUA_REGISTRYINDEX, machine->query_ref);
    st_free(machine->st);
    free(machine);
}

enum err machines_check(struct bytes source, struct machine_info *out, struct errmsg *errmsg)
{
    struct machines_options options = {.state = NULL};
    struct machines *m = machine_host_new(&options, errmsg);
    if (m == NULL) {
        return ERR_IO;
    }
    source = user_text_skip_mark(source);
    struct machine *machine = NULL;
    struct errmsg reason = {""}, cause;
    enum err e = machine_load(m, source, &machine, &reason);
    if (e == ERR_OK) {
        ASSERT(machine != NULL);
        *out = machine->info;
        machine_unload(m, machine);
    } else if (e == ERR_INVALID && user_source_explain(source, &cause)) {
        /* The errors of machine_load() are replicated, so they must not depend on the release. */
        err_format(errmsg, e, "%s; %s", reason.text, cause.text);
    } else {
        err_format(errmsg, e, "%s", reason.text);
    }
    machines_free(m);
    return e;
}
