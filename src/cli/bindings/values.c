/* Views (see bindings.h) and conversions between Lua values, MessagePack and JSON. */
#include <string.h>

#include "cli/bindings/bindings.h"
#include "lua/json.h"
#include "lua/value.h"
#include "wire/view.h"
#include "wire/writer.h"

#define VIEW_TYPE "cli.view"

/* The user values of a view remember where the element after the last one read begins, so that a
 * loop over an array takes linear time. Both are nil at first. */
enum { NEXT_POSITION = 1, NEXT_OFFSET, USER_VALUES = NEXT_OFFSET };

static struct bytes check_view(lua_State *L, int index)
{
    return bytes_of(luaL_checkudata(L, index, VIEW_TYPE), lua_rawlen(L, index));
}

/* Like view_at(), for the view at stack index 1. [-0, +0, -] */
static struct bytes read_element(lua_State *L, struct bytes view, uint32_t position)
{
    lua_getiuservalue(L, 1, NEXT_POSITION);
    lua_getiuservalue(L, 1, NEXT_OFFSET);
    const size_t offset = (size_t)lua_tointeger(L, -1);
    const bool is_next = offset > 0 && offset < view.size && lua_tointeger(L, -2) == position;
    lua_pop(L, 2);

    struct reader rest = reader_of(bytes_of(view.data + offset, view.size - offset));
    const struct bytes element = is_next ? read_raw(&rest) : view_at(view, position);
    if (element.size > 0) {
        lua_pushinteger(L, (lua_Integer)position + 1);
        lua_setiuservalue(L, 1, NEXT_POSITION);
        lua_pushinteger(L, element.data + element.size - view.data);
        lua_setiuservalue(L, 1, NEXT_OFFSET);
    }
    return element;
}

/* view[key] -> the field of a map, or the element of an array counted from 1 | nil */
static int index_view(lua_State *L)
{
    struct bytes view = check_view(L, 1), element = {0};
    if (!lua_isinteger(L, 2)) {
        element = view_get(view, luaL_checkstring(L, 2));
    } else if (lua_tointeger(L, 2) >= 1 && lua_tointeger(L, 2) <= UINT32_MAX) {
        element = read_element(L, view, (uint32_t)lua_tointeger(L, 2) - 1);
    }
    bindings_push(L, element);
    return 1;
}

static int count_view(lua_State *L)
{
    lua_pushinteger(L, view_count(check_view(L, 1)));
    return 1;
}

/* Pushes a view that holds a copy of the encoded value. [-0, +1, m] */
static void push_view(lua_State *L, struct bytes value)
{
    static const luaL_Reg methods[] = {
        {"__index", index_view}, {"__len", count_view}, {NULL, NULL}};
    void *copy = lua_newuserdatauv(L, value.size, USER_VALUES);
    if (value.size > 0) {
        memcpy(copy, value.data, value.size);
    }
    if (luaL_newmetatable(L, VIEW_TYPE)) {
        luaL_setfuncs(L, methods, 0);
    }
    lua_setmetatable(L, -2);
}

void bindings_push_decoded(lua_State *L, struct bytes value)
{
    struct errmsg errmsg = {""};
    if (view_is_nil(value)) {
        lua_pushnil(L);
    } else {
        bindings_check(L, value_decode(L, value, &(struct value_limits){0}, &errmsg), &errmsg);
    }
}

void bindings_push(lua_State *L, struct bytes value)
{
    struct reader r = reader_of(value);
    enum wire_type type = reader_peek(&r);
    const bool exceeds_lua_range = type == WIRE_UINT && read_u64(&r) > INT64_MAX;
    if (type == WIRE_MAP || type == WIRE_ARRAY || exceeds_lua_range) {
        push_view(L, value);
    } else {
        bindings_push_decoded(L, value);
    }
}

void bindings_push_u64(lua_State *L, uint64_t number)
{
    struct buffer *encoded = value_buffer_push(L);
    write_u64(encoded, number);
    bindings_push(L, buffer_bytes(encoded));
    lua_remove(L, -2);
}

static enum err write_view(struct value_writer *w, int index, void *ctx)
{
    (void)ctx;
    if (luaL_testudata(w->L, index, VIEW_TYPE) == NULL) {
        return err_format(w->errmsg, ERR_INVALID, "cannot encode userdata");
    }
    write_raw(w->out, check_view(w->L, index));
    return ERR_OK;
}

void bindings_write(lua_State *L, int index, struct buffer *out)
{
    struct errmsg errmsg = {""};
    struct value_writer w = {.L = L,
                             .out = out,
                             .end_bytes_max = SIZE_MAX,
                             .errmsg = &errmsg,
                             .userdata = write_view,
                             .has_unlimited_maps = true};
    bindings_check(L, value_write(&w, index), &errmsg);
}

struct buffer *bindings_encode(lua_State *L, int index)
{
    luaL_checkany(L, index);
    struct buffer *encoded = value_buffer_push(L);
    bindings_write(L, index, encoded);
    return encoded;
}

static struct bytes check_bytes(lua_State *L, int index)
{
    size_t size;
    const char *data = luaL_checklstring(L, index, &size);
    return bytes_of(data, size);
}

/* decode(value) -> the value with ordinary tables in place of views */
static int core_decode(lua_State *L)
{
    bindings_push_decoded(L, buffer_bytes(bindings_encode(L, 1)));
    return 1;
}

/* to_msgpack(value) -> string */
static int core_to_msgpack(lua_State *L)
{
    const struct buffer *encoded = bindings_encode(L, 1);
    lua_pushlstring(L, (const char *)encoded->data, encoded->size);
    return 1;
}

/* from_msgpack(string) -> the value as ordinary tables. Exits on failure. */
static int core_from_msgpack(lua_State *L)
{
    bindings_push_decoded(L, check_bytes(L, 1));
    return 1;
}

/* binary(string) -> a view that is sent as binary data, even if the string is valid UTF-8 */
static int core_binary(lua_State *L)
{
    struct bytes data = check_bytes(L, 1);
    struct buffer *encoded = value_buffer_push(L);
    write_bin(encoded, data);
    push_view(L, buffer_bytes(encoded));
    return 1;
}

static bool has_option(lua_State *L, int index, const char *name)
{
    if (lua_isnoneornil(L, index)) {
        return false;
    }
    lua_getfield(L, index, name);
    const bool is_set = lua_toboolean(L, -1);
    lua_pop(L, 1);
    return is_set;
}

/* json(text, { any_size?, rounds_integers? }?) -> value | nil, message. Without rounds_integers, an
 * integer that cannot be represented exactly is an error. */
static int core_json(lua_State *L)
{
    struct errmsg errmsg = {""};
    struct bytes text = check_bytes(L, 1);
    const struct json_options options = {
        .has_any_size = has_option(L, 2, "any_size"),
        .has_exact_integers = !has_option(L, 2, "rounds_integers"),
    };
    struct buffer *value = value_buffer_push(L);
    const enum err e = json_to_msgpack_with(text, options, value, &errmsg);
    if (e != ERR_OK) {
        lua_pushnil(L);
        lua_pushstring(L, errmsg.text);
        return 2;
    }
    bindings_push(L, buffer_bytes(value));
    return 1;
}

/* to_json(value, is_strict?) -> JSON text on a single line. If is_strict, a value that JSON cannot
 * represent raises an error, as in mk.json.encode. */
static int core_to_json(lua_State *L)
{
    const struct json_style style = {.lenient = !lua_toboolean(L, 2)};
    struct errmsg errmsg = {""};
    struct buffer *value = bindings_encode(L, 1), *text = value_buffer_push(L);
    const enum err e = json_from_msgpack(buffer_bytes(value), &style, text, &errmsg);
    if (e != ERR_OK && !style.lenient) {
        return luaL_error(L, "%s", errmsg.text);
    }
    bindings_check(L, e, &errmsg);
    lua_pushstring(L, buffer_text(text));
    buffer_close(value); /* The garbage collector does not know the size of a buffer. */
    buffer_close(text);
    return 1;
}

const luaL_Reg bindings_value_functions[] = {
    {"binary", core_binary},
    {"decode", core_decode},
    {"from_msgpack", core_from_msgpack},
    {"json", core_json},
    {"to_json", core_to_json},
    {"to_msgpack", core_to_msgpack},
    {NULL, NULL},
};
