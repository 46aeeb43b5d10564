/* The "moonkeeper.protobuf" module: codecs for the messages in protobuf/etcd.proto. It serves
 * bundled:etcd and is not part of the public API. Besides its functions, it describes the schema:
 *
 *   methods["package.Service/Method"] = {input = TYPE, output = TYPE}
 *   types[TYPE] = list of {name, kind, repeated, type (of a message), values (of an enum)}
 *   chunk_bytes = maximum size of the result of spool:read()
 *
 * TYPE is the name of a message. A format is "protobuf" or "json". A spool holds encoded data outside
 * the Lua heap, and a list is a spool that collects the elements of a repeated field. */
#include <lauxlib.h>

#include "script/api/api.h"
#include "script/core/report.h"
#include "script/core/thread.h"
#include "script/protobuf/decode.h"
#include "script/protobuf/encode.h"
#include "script/tasks/task.h"

/* Upvalue of all functions: a table that maps type names to descriptors. */
#define DESCRIPTORS lua_upvalueindex(1)

/* A spool userdata. */
struct lua_spool {
    struct spool spool; /* must be first */
    /* The repeated field whose elements a list holds, or NULL if the spool holds a message. */
    const ProtobufCFieldDescriptor *field;
    bool is_json;
};

static const ProtobufCMessageDescriptor *check_type(lua_State *L, int index)
{
    lua_pushvalue(L, index);
    luaL_argcheck(L, lua_rawget(L, DESCRIPTORS) != LUA_TNIL, index, "unknown message type");
    const ProtobufCMessageDescriptor *type = lua_touserdata(L, -1);
    lua_pop(L, 1);
    return type;
}

static bool check_is_json(lua_State *L, int index)
{
    static const char *const formats[] = {"protobuf", "json", NULL};
    return luaL_checkoption(L, index, NULL, formats) == 1;
}

/* Pushes an empty spool that is charged to the user of the current task. Stack: [-0, +1]. */
static struct lua_spool *push_spool(lua_State *L)
{
    struct script_host *host = thread_app(L)->host;
    struct lua_spool *s = lua_newuserdatauv(L, sizeof *s, 0);
    *s = (struct lua_spool){0};
    spool_init(&s->spool, host->current != NULL ? host->current->account : NULL);
    luaL_setmetatable(L, SPOOL_METATABLE);
    return s;
}

/* Ends a binding with the value on top of the stack if e is ERR_OK, or else with nil and the
 * error. */
static int return_result(lua_State *L, enum err e)
{
    return e == ERR_OK ? 1 : report_fail(L, e, err_message(e));
}

enum { ENCODER_INDEX = 4 };

/* Calls fn with the first three arguments, followed by an encoder at ENCODER_INDEX. The encoder is
 * freed even if fn raises an error. */
static int call_with_encoder(lua_State *L, lua_CFunction fn)
{
    struct protobuf_encoder encoder = {0};
    lua_settop(L, ENCODER_INDEX - 1);
    lua_pushlightuserdata(L, &encoder);
    lua_pushcfunction(L, fn);
    lua_insert(L, 1);
    int status = lua_pcall(L, ENCODER_INDEX, LUA_MULTRET, 0);
    protobuf_encoder_close(&encoder);
    return status == LUA_OK ? lua_gettop(L) : lua_error(L);
}

/* ---- messages -------------------------------------------------------------------------------- */

/* decode(type, bytes) -> table | nil, err */
static int decode(lua_State *L)
{
    size_t size;
    const char *data = luaL_checklstring(L, 2, &size);
    return return_result(L, protobuf_decode(L, check_type(L, 1), bytes_of(data, size)));
}

/* The part of encode() that runs under call_with_encoder(). Argument 2 is the descriptor. */
static int encode_protected(lua_State *L)
{
    struct protobuf_encoder *encoder = lua_touserdata(L, ENCODER_INDEX);
    encoder->is_json = check_is_json(L, 1);
    lua_settop(L, 3); /* The table to encode must be on top. */
    protobuf_encode(L, encoder, lua_touserdata(L, 2));
    if (encoder->spliced_bytes == 0 && encoder->out.size <= SPOOL_SMALL_BYTES) {
        lua_pushlstring(L, (const char *)encoder->out.data, encoder->out.size);
        return 1;
    }
    struct spool *spool = &push_spool(L)->spool;
    enum err e = protobuf_encoder_finish(encoder, spool);
    if (e != ERR_OK) {
        spool_clear(spool);
    }
    return return_result(L, e);
}

/* encode(format, type, table) -> string | spool | nil, err
 * Returns a spool if the message is large or contains lists, which it empties. */
static int encode(lua_State *L)
{
    luaL_checktype(L, 3, LUA_TTABLE);
    /* encode_protected() lacks the upvalue DESCRIPTORS, so the type is looked up here. */
    lua_pushlightuserdata(L, (void *)(uintptr_t)check_type(L, 2));
    lua_replace(L, 2);
    return call_with_encoder(L, encode_protected);
}

/* ---- spools ---------------------------------------------------------------------------------- */

/* list(format, type, field) -> an empty spool that can be the value of this repeated field */
static int new_list(lua_State *L)
{
    bool is_json = check_is_json(L, 1);
    const char *name = luaL_checkstring(L, 3);
    const ProtobufCFieldDescriptor *field =
        protobuf_c_message_descriptor_get_field_by_name(check_type(L, 2), name);
    luaL_argcheck(L,
                  field != NULL && field->label == PROTOBUF_C_LABEL_REPEATED &&
                      field->type == PROTOBUF_C_TYPE_MESSAGE,
                  3, "not a repeated message field");
    struct lua_spool *s = push_spool(L);
    s->field = field;
    s->is_json = is_json;
    return 1;
}

/* Returns the list at index 1 and prepares the encoder for appending to it. */
static struct lua_spool *check_list(lua_State *L, struct protobuf_encoder *encoder)
{
    struct lua_spool *s = luaL_checkudata(L, 1, SPOOL_METATABLE);
    luaL_argcheck(L, s->field != NULL, 1, "not a list");
    encoder->is_json = s->is_json;
    encoder->continues_list = s->spool.size > 0;
    return s;
}

static int add_protected(lua_State *L)
{
    struct protobuf_encoder *encoder = lua_touserdata(L, ENCODER_INDEX);
    struct lua_spool *s = check_list(L, encoder);
    lua_pushvalue(L, 2);
    protobuf_encode_elements(L, encoder, s->field);
    lua_pushboolean(L, true);
    return return_result(L, protobuf_encoder_finish(encoder, &s->spool));
}

/* list:add(elements) -> true | nil, err */
static int add_elements(lua_State *L)
{
    return call_with_encoder(L, add_protected);
}

/* list:add_packed(elements, keys) -> true | nil, err
 * elements is a MessagePack array of maps, and keys gives the map key for each field name. */
static int add_packed(lua_State *L)
{
    struct protobuf_encoder encoder = {0};
    struct lua_spool *s = check_list(L, &encoder);
    const ProtobufCMessageDescriptor *type = s->field->descriptor;
    struct bytes elements, keys[PROTOBUF_PACKED_FIELDS_MAX];
    elements.data = (const uint8_t *)luaL_checklstring(L, 2, &elements.size);
    luaL_checktype(L, 3, LUA_TTABLE);
    luaL_argcheck(L, type->n_fields <= PROTOBUF_PACKED_FIELDS_MAX, 1, "too many fields");
    for (unsigned i = 0; i < type->n_fields; i++) {
        lua_getfield(L, 3, type->fields[i].name); /* The stack keeps the string alive. */
        keys[i] = bytes_of_string(luaL_checkstring(L, -1));
    }
    enum err e = protobuf_encode_packed(&encoder, s->field, elements, keys);
    if (e == ERR_OK) {
        e = protobuf_encoder_finish(&encoder, &s->spool);
    }
    protobuf_encoder_close(&encoder);
    lua_pushboolean(L, true);
    return return_result(L, e);
}

/* spool:reserve(size) -> true | nil, err. Reserves space in the budget for the next size bytes. */
static int reserve_spool(lua_State *L)
{
    struct spool *spool = luaL_checkudata(L, 1, SPOOL_METATABLE);
    lua_Integer size = luaL_checkinteger(L, 2);
    luaL_argcheck(L, size >= 0, 2, "negative size");
    lua_pushboolean(L, true);
    return return_result(L, spool_reserve(spool, (size_t)size));
}

/* spool:read() -> the next SPOOL_SMALL_BYTES bytes, or all remaining bytes if there are fewer */
static int read_spool(lua_State *L)
{
    char chunk[SPOOL_SMALL_BYTES];
    struct spool *spool = luaL_checkudata(L, 1, SPOOL_METATABLE);
    size_t size = spool->size < sizeof chunk ? spool->size : sizeof chunk;
    spool_read(spool, size, chunk);
    lua_pushlstring(L, chunk, size);
    return 1;
}

/* #spool -> the number of unread bytes */
static int get_spool_size(lua_State *L)
{
    const struct spool *spool = luaL_checkudata(L, 1, SPOOL_METATABLE);
    lua_pushinteger(L, (lua_Integer)spool->size);
    return 1;
}

/* spool:clear() */
static int clear_spool(lua_State *L)
{
    spool_clear(luaL_checkudata(L, 1, SPOOL_METATABLE));
    return 0;
}

/* ---- schema ---------------------------------------------------------------------------------- */

/* Stack indexes in api_protobuf_open(). */
enum { MODULE = 1, DESCRIPTORS_TABLE, TYPES, METHODS };

static void set_type(lua_State *L, const char *key, const ProtobufCMessageDescriptor *type);

/* Pushes the description of a field, and registers the type of a message. Stack: [-0, +1]. */
static void push_field(lua_State *L, const ProtobufCFieldDescriptor *field)
{
    static const char *const kinds[] = {
        [PROTOBUF_C_TYPE_INT64] = "integer",   [PROTOBUF_C_TYPE_UINT64] = "integer",
        [PROTOBUF_C_TYPE_BOOL] = "bool",       [PROTOBUF_C_TYPE_ENUM] = "enum",
        [PROTOBUF_C_TYPE_STRING] = "string",   [PROTOBUF_C_TYPE_BYTES] = "bytes",
        [PROTOBUF_C_TYPE_MESSAGE] = "message",
    };
    lua_newtable(L);
    lua_pushstring(L, field->name);
    lua_setfield(L, -2, "name");
    lua_pushstring(L, kinds[field->type]);
    lua_setfield(L, -2, "kind");
    lua_pushboolean(L, field->label == PROTOBUF_C_LABEL_REPEATED);
    lua_setfield(L, -2, "repeated");
    if (field->type == PROTOBUF_C_TYPE_MESSAGE) {
        set_type(L, "type", field->descriptor);
    } else if (field->type == PROTOBUF_C_TYPE_ENUM) {
        const ProtobufCEnumDescriptor *type = field->descriptor;
        lua_newtable(L);
        for (unsigned i = 0; i < type->n_values; i++) {
            lua_pushinteger(L, type->values[i].value);
            lua_setfield(L, -2, type->values[i].name);
        }
        lua_setfield(L, -2, "values");
    }
}

/* Stores the type's name in the table on top of the stack, and registers the type if it is new.
 * Stack: [-0, +0]. */
static void set_type(lua_State *L, const char *key, const ProtobufCMessageDescriptor *type)
{
    luaL_checkstack(L, 6, NULL);
    lua_pushstring(L, type->short_name);
    lua_setfield(L, -2, key);
    if (!luaL_getsubtable(L, TYPES, type->short_name)) {
        lua_pushlightuserdata(L, (void *)(uintptr_t)type);
        lua_setfield(L, DESCRIPTORS_TABLE, type->short_name);
        for (unsigned i = 0; i < type->n_fields; i++) {
            push_field(L, &type->fields[i]);
            lua_rawseti(L, -2, (lua_Integer)i + 1);
        }
    }
    lua_pop(L, 1);
}

static void register_service(lua_State *L, const ProtobufCServiceDescriptor *service)
{
    for (unsigned i = 0; i < service->n_methods; i++) {
        lua_pushfstring(L, "%s/%s", service->name, service->methods[i].name);
        lua_newtable(L);
        set_type(L, "input", service->methods[i].input);
        set_type(L, "output", service->methods[i].output);
        lua_rawset(L, METHODS);
    }
}

/* Stack: [-0, +0]. */
static void register_spool_metatable(lua_State *L)
{
    static const luaL_Reg spool_methods[] = {
        {"add", add_elements},    {"add_packed", add_packed}, {"reserve", reserve_spool},
        {"read", read_spool},     {"clear", clear_spool},     {"__len", get_spool_size},
        {"__close", clear_spool}, {"__gc", clear_spool},      {NULL, NULL},
    };
    luaL_newmetatable(L, SPOOL_METATABLE);
    luaL_setfuncs(L, spool_methods, 0);
    lua_pushboolean(L, false);
    lua_setfield(L, -2, "__metatable");
    /* __index is a separate table, because a script that reached the metatable could replace __gc. */
    luaL_newlib(L, spool_methods);
    lua_setfield(L, -2, "__index");
    lua_pop(L, 1);
}

int api_protobuf_open(lua_State *L)
{
    static const luaL_Reg functions[] = {
        {"decode", decode}, {"encode", encode}, {"list", new_list}, {NULL, NULL}};
    register_spool_metatable(L);
    lua_settop(L, 0);
    lua_newtable(L); /* MODULE */
    lua_newtable(L); /* DESCRIPTORS_TABLE */
    lua_newtable(L); /* TYPES */
    lua_newtable(L); /* METHODS */
    for (size_t i = 0; protobuf_services[i] != NULL; i++) {
        register_service(L, protobuf_services[i]);
    }
    lua_setfield(L, MODULE, "methods");
    lua_setfield(L, MODULE, "types");
    lua_pushinteger(L, SPOOL_SMALL_BYTES);
    lua_setfield(L, MODULE, "chunk_bytes");
    luaL_setfuncs(L, functions, 1); /* Pops DESCRIPTORS_TABLE, which becomes the upvalue. */
    return 1;
}
