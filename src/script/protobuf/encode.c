#include "script/protobuf/encode.h"

#include <lauxlib.h>
#include <string.h>

#include "base/base64.h"
#include "base/json_text.h"

enum { VARINT_BYTES_MAX = 10 };

struct splice {
    size_t offset;
    struct spool *spool;
};

/* Encoder state at the start of a nested message. */
struct mark {
    size_t offset, splices, spliced_bytes;
};

static void add_fields(lua_State *L, struct protobuf_encoder *e,
                       const ProtobufCMessageDescriptor *type, int keys);

static size_t splice_count(const struct protobuf_encoder *e)
{
    return e->splices.size / sizeof(struct splice);
}

static struct splice *splice_at(const struct protobuf_encoder *e, size_t i)
{
    return (struct splice *)(void *)e->splices.data + i;
}

/* ---- the value on top of the stack ----------------------------------------------------------- */

static void check_value(lua_State *L, const ProtobufCFieldDescriptor *field, bool is_valid)
{
    if (!is_valid) {
        luaL_error(L, "cannot encode field %s: unexpected %s", field->name, luaL_typename(L, -1));
    }
}

static struct bytes to_bytes(lua_State *L, const ProtobufCFieldDescriptor *field)
{
    size_t size;
    check_value(L, field, lua_type(L, -1) == LUA_TSTRING);
    const char *data = lua_tolstring(L, -1, &size);
    return bytes_of(data, size);
}

static lua_Integer to_integer(lua_State *L, const ProtobufCFieldDescriptor *field)
{
    int is_integer;
    if (field->type == PROTOBUF_C_TYPE_BOOL) {
        return lua_toboolean(L, -1);
    }
    lua_Integer value = lua_tointegerx(L, -1, &is_integer);
    check_value(L, field, is_integer);
    return value;
}

static bool is_present(lua_State *L, const ProtobufCFieldDescriptor *field, int lua_kind)
{
    bool is_oneof = (field->flags & PROTOBUF_C_FIELD_FLAG_ONEOF) != 0;
    switch (lua_kind) {
    case LUA_TNUMBER:
        return is_oneof || to_integer(L, field) != 0;
    case LUA_TSTRING:
        return is_oneof || lua_rawlen(L, -1) > 0;
    case LUA_TTABLE:
        return field->label != PROTOBUF_C_LABEL_REPEATED || lua_rawlen(L, -1) > 0;
    case LUA_TUSERDATA: {
        const struct spool *spool = luaL_testudata(L, -1, SPOOL_METATABLE);
        return spool == NULL || spool->size > 0;
    }
    default:
        return lua_toboolean(L, -1);
    }
}

/* ---- wire format ----------------------------------------------------------------------------- */

static size_t write_varint(uint64_t value, uint8_t *out)
{
    size_t size = 0;
    for (; value >= 0x80; value >>= 7) {
        out[size++] = (uint8_t)(value | 0x80);
    }
    out[size++] = (uint8_t)value;
    return size;
}

/* Appends a tag and the varint that follows it: a value or a length. */
static void add_tagged(struct buffer *out, const ProtobufCFieldDescriptor *field,
                       ProtobufCWireType wire_type, uint64_t value)
{
    uint8_t *at = buffer_reserve(out, (size_t)2 * VARINT_BYTES_MAX);
    size_t size = write_varint((uint64_t)field->id << 3 | wire_type, at);
    out->size += size + write_varint(value, at + size);
}

/* Replaces the one-byte placeholder before a nested message with the length of that message. */
static void set_length(struct protobuf_encoder *e, struct mark start)
{
    uint8_t length[VARINT_BYTES_MAX];
    size_t size = e->out.size - start.offset;
    size_t extra = write_varint(size + e->spliced_bytes - start.spliced_bytes, length) - 1;
    buffer_reserve(&e->out, extra);
    uint8_t *message = e->out.data + start.offset;
    memmove(message + extra, message, size);
    memcpy(message - 1, length, extra + 1);
    e->out.size += extra;
    for (size_t i = start.splices; i < splice_count(e); i++) {
        splice_at(e, i)->offset += extra;
    }
}

static void add_wire_value(lua_State *L, struct protobuf_encoder *e,
                           const ProtobufCFieldDescriptor *field, int keys)
{
    if (field->type == PROTOBUF_C_TYPE_MESSAGE) {
        add_tagged(&e->out, field, PROTOBUF_C_WIRE_TYPE_LENGTH_PREFIXED, 0);
        const struct mark start = {e->out.size, splice_count(e), e->spliced_bytes};
        add_fields(L, e, field->descriptor, keys);
        set_length(e, start);
    } else if (field->type == PROTOBUF_C_TYPE_BYTES || field->type == PROTOBUF_C_TYPE_STRING) {
        struct bytes value = to_bytes(L, field);
        add_tagged(&e->out, field, PROTOBUF_C_WIRE_TYPE_LENGTH_PREFIXED, value.size);
        buffer_add_bytes(&e->out, value);
    } else {
        add_tagged(&e->out, field, PROTOBUF_C_WIRE_TYPE_VARINT, (uint64_t)to_integer(L, field));
    }
}

/* ---- JSON ------------------------------------------------------------------------------------ */

/* Appends text that occurs only in JSON. */
static void add_json(struct protobuf_encoder *e, const char *text)
{
    if (e->is_json) {
        buffer_add_bytes(&e->out, bytes_of_string(text));
    }
}

static void add_json_enum(struct buffer *out, const ProtobufCEnumDescriptor *type, int number)
{
    const ProtobufCEnumValue *value = protobuf_c_enum_descriptor_get_value(type, number);
    if (value != NULL) {
        json_add_text(out, bytes_of_string(value->name));
    } else {
        buffer_add_format(out, "%d", number);
    }
}

static void add_json_value(lua_State *L, struct protobuf_encoder *e,
                           const ProtobufCFieldDescriptor *field, int keys)
{
    switch (field->type) {
    case PROTOBUF_C_TYPE_MESSAGE:
        add_fields(L, e, field->descriptor, keys);
        break;
    case PROTOBUF_C_TYPE_BYTES:
        add_json(e, "\"");
        base64_add(&e->out, to_bytes(L, field));
        add_json(e, "\"");
        break;
    case PROTOBUF_C_TYPE_STRING:
        json_add_text(&e->out, to_bytes(L, field));
        break;
    case PROTOBUF_C_TYPE_BOOL:
        add_json(e, lua_toboolean(L, -1) ? "true" : "false");
        break;
    case PROTOBUF_C_TYPE_ENUM:
        add_json_enum(&e->out, field->descriptor, (int)to_integer(L, field));
        break;
    case PROTOBUF_C_TYPE_UINT64:
        buffer_add_format(&e->out, "\"%llu\"", (unsigned long long)to_integer(L, field));
        break;
    default:
        buffer_add_format(&e->out, "\"%lld\"", (long long)to_integer(L, field));
    }
}

/* ---- messages -------------------------------------------------------------------------------- */

static void add_value(lua_State *L, struct protobuf_encoder *e,
                      const ProtobufCFieldDescriptor *field, int keys)
{
    if (e->out.size > SPOOL_BYTES_MAX) { /* A table can refer to one string many times. */
        luaL_error(L, "cannot encode field %s: the message is too large", field->name);
    }
    if (e->is_json) {
        add_json_value(L, e, field, keys);
    } else {
        add_wire_value(L, e, field, keys);
    }
}

void protobuf_encode_elements(lua_State *L, struct protobuf_encoder *e,
                              const ProtobufCFieldDescriptor *field, int keys)
{
    check_value(L, field, lua_istable(L, -1));
    for (lua_Integer i = 1; lua_rawgeti(L, -1, i) != LUA_TNIL; i++) {
        add_json(e, i > 1 ? "," : "");
        add_value(L, e, field, keys);
        lua_pop(L, 1);
    }
    lua_pop(L, 1);
}

static void add_repeated(lua_State *L, struct protobuf_encoder *e,
                         const ProtobufCFieldDescriptor *field)
{
    struct spool *spool = luaL_testudata(L, -1, SPOOL_METATABLE);
    add_json(e, "[");
    if (spool != NULL) {
        const struct splice splice = {.offset = e->out.size, .spool = spool};
        buffer_add(&e->splices, &splice, sizeof splice);
        e->spliced_bytes += spool->size;
    } else {
        protobuf_encode_elements(L, e, field, 0);
    }
    add_json(e, "]");
}

static void add_fields(lua_State *L, struct protobuf_encoder *e,
                       const ProtobufCMessageDescriptor *type, int keys)
{
    /* A response can be nested more deeply than its request. */
    if (!lua_istable(L, -1) || ++e->depth > 2 * PROTOBUF_DEPTH_MAX) {
        luaL_error(L, "cannot encode %s: expected a table without cycles", type->short_name);
    }
    luaL_checkstack(L, 6, NULL);
    const char *opening = "\"";
    add_json(e, "{");
    for (unsigned i = 0; i < type->n_fields; i++) {
        const ProtobufCFieldDescriptor *field = &type->fields[i];
        if (keys != 0) {
            lua_pushvalue(L, keys + (int)i);
        } else {
            lua_pushstring(L, field->name);
        }
        if (is_present(L, field, lua_rawget(L, -2))) {
            add_json(e, opening);
            add_json(e, field->name);
            add_json(e, "\":");
            opening = ",\"";
            if (field->label == PROTOBUF_C_LABEL_REPEATED) {
                add_repeated(L, e, field);
            } else {
                add_value(L, e, field, 0);
            }
        }
        lua_pop(L, 1);
    }
    add_json(e, "}");
    e->depth--;
}

void protobuf_encode(lua_State *L, struct protobuf_encoder *e,
                     const ProtobufCMessageDescriptor *type)
{
    add_fields(L, e, type, 0);
}

enum err protobuf_encoder_finish(struct protobuf_encoder *e, struct spool *out)
{
    enum err err = ERR_OK;
    size_t start = 0, count = splice_count(e);
    for (size_t i = 0; i <= count && err == ERR_OK; i++) {
        size_t end = i < count ? splice_at(e, i)->offset : e->out.size;
        err = spool_add(out, bytes_of(end > start ? e->out.data + start : NULL, end - start));
        if (i < count && splice_at(e, i)->spool != out) {
            spool_move(out, splice_at(e, i)->spool);
        }
        start = end;
    }
    return err;
}

void protobuf_encoder_close(struct protobuf_encoder *e)
{
    buffer_close(&e->out);
    buffer_close(&e->splices);
}
