#include "script/protobuf/decode.h"

#include <lauxlib.h>

#include "base/assert.h"

/* ---- limits ---------------------------------------------------------------------------------- */

/* A varint has 7 bits per byte. Tags and lengths are 32-bit values. */
enum { VARINT32_BYTES_MAX = 5, VARINT_BYTES_MAX = 10 };
/* A tag consists of the field number and, in its lowest bits, the wire type. */
enum { WIRE_TYPE_BITS = 3, WIRE_TYPE_MASK = (1 << WIRE_TYPE_BITS) - 1 };

/* Removes a varint from the input. Returns false if it is truncated or longer than bytes_max. */
static bool take_varint(struct bytes *in, size_t bytes_max, uint64_t *out)
{
    *out = 0;
    for (size_t i = 0; i < in->size && i < bytes_max; i++) {
        *out |= (uint64_t)(in->data[i] & 0x7f) << (7 * i);
        if (in->data[i] < 0x80) {
            *in = bytes_of(in->data + i + 1, in->size - i - 1);
            return true;
        }
    }
    return false;
}

/* Removes one field from the input, or returns false if it is malformed. The payload of a varint is
 * empty. */
static bool take_field(struct bytes *in, unsigned *number, struct bytes *payload)
{
    uint64_t tag, ignored, size = 0;
    if (!take_varint(in, VARINT32_BYTES_MAX, &tag) || tag > UINT32_MAX) {
        return false;
    }
    switch (tag & WIRE_TYPE_MASK) {
    case PROTOBUF_C_WIRE_TYPE_VARINT:
        if (!take_varint(in, VARINT_BYTES_MAX, &ignored)) {
            return false;
        }
        break;
    case PROTOBUF_C_WIRE_TYPE_LENGTH_PREFIXED:
        if (!take_varint(in, VARINT32_BYTES_MAX, &size)) {
            return false;
        }
        break;
    case PROTOBUF_C_WIRE_TYPE_64BIT:
        size = 8;
        break;
    case PROTOBUF_C_WIRE_TYPE_32BIT:
        size = 4;
        break;
    default:
        return false;
    }
    if (size > in->size) {
        return false;
    }
    *number = (unsigned)(tag >> WIRE_TYPE_BITS);
    *payload = bytes_of(in->data, (size_t)size);
    *in = bytes_of(in->data + size, in->size - (size_t)size);
    return true;
}

/* Bounds the stack, memory and time that protobuf-c needs, because it enforces no limits. A
 * singular message field may occur only once, since merging occurrences takes quadratic time. Adds
 * the number of values at all levels to *values. */
static enum err check_limits(const ProtobufCMessageDescriptor *type, struct bytes in,
                             unsigned depth, size_t *values)
{
    uint64_t seen = 0; /* one bit for each message field that has occurred */
    ASSERT(type->n_fields <= 64);
    if (depth > PROTOBUF_DEPTH_MAX) {
        return ERR_TOO_LARGE;
    }
    while (in.size > 0) {
        unsigned number;
        struct bytes payload;
        if (!take_field(&in, &number, &payload)) {
            return ERR_INVALID;
        }
        const ProtobufCFieldDescriptor *field =
            protobuf_c_message_descriptor_get_field(type, number);
        bool is_packed = field != NULL && (field->flags & PROTOBUF_C_FIELD_FLAG_PACKED) != 0;
        /* Each byte of a packed field can be an element. */
        *values += 1 + (is_packed ? payload.size : 0);
        if (*values > PROTOBUF_VALUES_MAX) {
            return ERR_TOO_LARGE;
        }
        if (field != NULL && field->type == PROTOBUF_C_TYPE_MESSAGE) {
            uint64_t bit = UINT64_C(1) << (field - type->fields);
            if (field->label != PROTOBUF_C_LABEL_REPEATED && (seen & bit) != 0) {
                return ERR_INVALID;
            }
            seen |= bit;
            enum err e = check_limits(field->descriptor, payload, depth + 1, values);
            if (e != ERR_OK) {
                return e;
            }
        }
    }
    return ERR_OK;
}

/* ---- conversion ------------------------------------------------------------------------------ */

static void push_message(lua_State *L, const ProtobufCMessage *message);

/* Pushes element i of an array of the field's type. Returns false if it is the default value. */
static bool push_value(lua_State *L, const ProtobufCFieldDescriptor *field, const void *values,
                       size_t i)
{
    switch (field->type) {
    case PROTOBUF_C_TYPE_BOOL:
        lua_pushboolean(L, ((const protobuf_c_boolean *)values)[i]);
        return lua_toboolean(L, -1);
    case PROTOBUF_C_TYPE_ENUM:
        lua_pushinteger(L, ((const int *)values)[i]);
        return lua_tointeger(L, -1) != 0;
    case PROTOBUF_C_TYPE_STRING:
        lua_pushstring(L, ((char *const *)values)[i]);
        return lua_rawlen(L, -1) > 0;
    case PROTOBUF_C_TYPE_BYTES: {
        const ProtobufCBinaryData *bytes = (const ProtobufCBinaryData *)values + i;
        lua_pushlstring(L, (const char *)bytes->data, bytes->len);
        return bytes->len > 0;
    }
    case PROTOBUF_C_TYPE_MESSAGE:
        push_message(L, ((ProtobufCMessage *const *)values)[i]);
        return !lua_isnil(L, -1);
    default:
        ASSERT(field->type == PROTOBUF_C_TYPE_INT64 || field->type == PROTOBUF_C_TYPE_UINT64);
        lua_pushinteger(L, ((const int64_t *)values)[i]);
        return lua_tointeger(L, -1) != 0;
    }
}

/* If the field is present, pushes its value and returns true. Otherwise pushes nothing. */
static bool push_field(lua_State *L, const ProtobufCMessage *message,
                       const ProtobufCFieldDescriptor *field)
{
    const void *member = (const char *)message + field->offset;
    /* protobuf-c stores here the length of a repeated field, or the ID of the member of a oneof
     * that is set. */
    const void *quantifier = (const char *)message + field->quantifier_offset;
    if (field->label == PROTOBUF_C_LABEL_REPEATED) {
        size_t count = *(const size_t *)quantifier;
        if (count == 0) {
            return false;
        }
        lua_createtable(L, (int)count, 0);
        for (size_t i = 0; i < count; i++) {
            push_value(L, field, *(void *const *)member, i);
            lua_rawseti(L, -2, (lua_Integer)i + 1);
        }
        return true;
    }
    bool is_oneof = (field->flags & PROTOBUF_C_FIELD_FLAG_ONEOF) != 0;
    if (is_oneof && *(const uint32_t *)quantifier != field->id) {
        return false;
    }
    if (push_value(L, field, member, 0) || is_oneof) {
        return true;
    }
    lua_pop(L, 1);
    return false;
}

/* Pushes nil for NULL. */
static void push_message(lua_State *L, const ProtobufCMessage *message)
{
    if (message == NULL) {
        lua_pushnil(L);
        return;
    }
    luaL_checkstack(L, 4, NULL);
    lua_createtable(L, 0, 2);
    for (unsigned i = 0; i < message->descriptor->n_fields; i++) {
        const ProtobufCFieldDescriptor *field = &message->descriptor->fields[i];
        if (push_field(L, message, field)) {
            lua_setfield(L, -2, field->name);
        }
    }
}

static int push_protected(lua_State *L)
{
    push_message(L, lua_touserdata(L, 1));
    return 1;
}

enum err protobuf_decode(lua_State *L, const ProtobufCMessageDescriptor *type, struct bytes encoded)
{
    size_t values = 0;
    enum err e = check_limits(type, encoded, 1, &values);
    if (e != ERR_OK) {
        return e;
    }
    ProtobufCMessage *message = protobuf_c_message_unpack(type, NULL, encoded.size, encoded.data);
    if (message == NULL) {
        return ERR_INVALID;
    }
    /* The call is protected so that the message is freed even if Lua runs out of memory. */
    lua_pushcfunction(L, push_protected);
    lua_pushlightuserdata(L, message);
    int status = lua_pcall(L, 1, 1, 0);
    protobuf_c_message_free_unpacked(message, NULL);
    if (status != LUA_OK) {
        lua_error(L);
    }
    return ERR_OK;
}
