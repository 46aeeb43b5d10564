#include "script/protobuf/encode.h"

#include <lauxlib.h>
#include <string.h>

#include "base/base64.h"
#include "base/json_text.h"
#include "script/protobuf/text_buffer.h"
#include "wire/reader.h"

enum { VARINT_BYTES_MAX = 10 };

/* A spool whose contents belong at an offset of the output. They are not copied there, but moved
 * into place by protobuf_encoder_finish(). */
struct splice {
    size_t offset;
    struct spool *spool;
};

/* Encoder state at the start of a nested message. */
struct mark {
    size_t offset, splices, spliced_bytes;
};

/* Value of a field that is not a message. The type of the field selects the member. */
struct scalar {
    struct bytes text;
    int64_t number;
};

static bool is_text(const ProtobufCFieldDescriptor *field)
{
    return field->type == PROTOBUF_C_TYPE_BYTES || field->type == PROTOBUF_C_TYPE_STRING;
}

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

/* Returns true if the value must be encoded. A default value is omitted unless it selects a member
 * of a oneof. A value of the wrong type may count as present, and is rejected when it is
 * encoded. */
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

/* Returns the number of bytes written, which is at most VARINT_BYTES_MAX. */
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
    size_t spliced_bytes = e->spliced_bytes - start.spliced_bytes;
    /* If the length needs more than the placeholder, the message and its splices must move. */
    size_t extra = write_varint(size + spliced_bytes, length) - 1;
    buffer_reserve(&e->out, extra);
    uint8_t *message = e->out.data + start.offset;
    memmove(message + extra, message, size);
    memcpy(message - 1, length, extra + 1);
    e->out.size += extra;
    for (size_t i = start.splices; i < splice_count(e); i++) {
        splice_at(e, i)->offset += extra;
    }
}

static void add_wire_scalar(struct protobuf_encoder *e, const ProtobufCFieldDescriptor *field,
                            struct scalar value)
{
    if (is_text(field)) {
        add_tagged(&e->out, field, PROTOBUF_C_WIRE_TYPE_LENGTH_PREFIXED, value.text.size);
        buffer_add_bytes(&e->out, value.text);
    } else {
        add_tagged(&e->out, field, PROTOBUF_C_WIRE_TYPE_VARINT, (uint64_t)value.number);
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

static void add_json_name(struct protobuf_encoder *e, const ProtobufCFieldDescriptor *field)
{
    if (e->is_json) {
        const bool is_first_field = e->out.data[e->out.size - 1] == '{';
        add_json(e, is_first_field ? "\"" : ",\"");
        add_json(e, field->name);
        add_json(e, "\":");
    }
}

/* Appends the comma before the element with the zero-based index i. */
static void add_json_separator(struct protobuf_encoder *e, uint64_t i)
{
    add_json(e, i > 0 || e->continues_list ? "," : "");
    e->continues_list = false;
}

static void add_json_scalar(struct protobuf_encoder *e, const ProtobufCFieldDescriptor *field,
                            struct scalar value)
{
    switch (field->type) {
    case PROTOBUF_C_TYPE_BYTES:
        add_json(e, "\"");
        base64_add(&e->out, value.text);
        add_json(e, "\"");
        break;
    case PROTOBUF_C_TYPE_STRING:
        json_add_text(&e->out, value.text);
        break;
    case PROTOBUF_C_TYPE_BOOL:
        add_json(e, value.number != 0 ? "true" : "false");
        break;
    case PROTOBUF_C_TYPE_ENUM:
        add_json_enum(&e->out, field->descriptor, (int)value.number);
        break;
    /* The JSON mapping represents 64-bit integers as strings. */
    case PROTOBUF_C_TYPE_UINT64:
        buffer_add_format(&e->out, "\"%llu\"", (unsigned long long)value.number);
        break;
    default:
        buffer_add_format(&e->out, "\"%lld\"", (long long)value.number);
    }
}

/* ---- messages -------------------------------------------------------------------------------- */

static void add_scalar(struct protobuf_encoder *e, const ProtobufCFieldDescriptor *field,
                       struct scalar value)
{
    if (e->is_json) {
        add_json_scalar(e, field, value);
    } else {
        add_wire_scalar(e, field, value);
    }
}

/* Starts a nested message. Its length is not known yet, so it is 0 until end_nested(). */
static struct mark begin_nested(struct protobuf_encoder *e, const ProtobufCFieldDescriptor *field)
{
    if (!e->is_json) {
        add_tagged(&e->out, field, PROTOBUF_C_WIRE_TYPE_LENGTH_PREFIXED, 0);
    }
    return (struct mark){
        .offset = e->out.size, .splices = splice_count(e), .spliced_bytes = e->spliced_bytes};
}

static void end_nested(struct protobuf_encoder *e, struct mark start)
{
    if (!e->is_json) {
        set_length(e, start);
    }
}

/* Encodes the value on top of the stack as a singular field, or as one element of a repeated field.
 * Stack: [-0, +0]. */
static void add_value(lua_State *L, struct protobuf_encoder *e,
                      const ProtobufCFieldDescriptor *field)
{
    /* Even a small table can produce a large message by referring to one string many times. */
    if (e->out.size > SPOOL_BYTES_MAX) {
        luaL_error(L, "cannot encode field %s: the message is too large", field->name);
    }
    if (field->type == PROTOBUF_C_TYPE_MESSAGE) {
        const struct mark start = begin_nested(e, field);
        protobuf_encode(L, e, field->descriptor);
        end_nested(e, start);
    } else if (is_text(field) && lua_isuserdata(L, -1)) {
        struct text_buffer *buffer = text_buffer_check(L, -1);
        add_scalar(e, field, (struct scalar){.text = buffer_bytes(&buffer->text)});
        text_buffer_clear(buffer);
    } else if (is_text(field)) {
        add_scalar(e, field, (struct scalar){.text = to_bytes(L, field)});
    } else {
        add_scalar(e, field, (struct scalar){.number = to_integer(L, field)});
    }
}

void protobuf_encode_elements(lua_State *L, struct protobuf_encoder *e,
                              const ProtobufCFieldDescriptor *field)
{
    check_value(L, field, lua_istable(L, -1));
    for (lua_Integer i = 1; lua_rawgeti(L, -1, i) != LUA_TNIL; i++) {
        add_json_separator(e, (uint64_t)i - 1);
        add_value(L, e, field);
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
        protobuf_encode_elements(L, e, field);
    }
    add_json(e, "]");
}

void protobuf_encode(lua_State *L, struct protobuf_encoder *e,
                     const ProtobufCMessageDescriptor *type)
{
    /* A response can be nested more deeply than its request. */
    if (!lua_istable(L, -1) || e->depth >= 2 * PROTOBUF_DEPTH_MAX) {
        luaL_error(L, "cannot encode %s: expected a table without cycles", type->short_name);
    }
    e->depth++;
    luaL_checkstack(L, 6, NULL);
    add_json(e, "{");
    for (unsigned i = 0; i < type->n_fields; i++) {
        const ProtobufCFieldDescriptor *field = &type->fields[i];
        lua_pushstring(L, field->name);
        const int lua_kind = lua_rawget(L, -2);
        if (is_present(L, field, lua_kind)) {
            add_json_name(e, field);
            if (field->label == PROTOBUF_C_LABEL_REPEATED) {
                add_repeated(L, e, field);
            } else {
                add_value(L, e, field);
            }
        }
        lua_pop(L, 1);
    }
    add_json(e, "}");
    e->depth--;
}

/* ---- elements in MessagePack ----------------------------------------------------------------- */

/* Adds a field from its MessagePack value, unless it has the default value. */
static void add_msgpack_field(struct protobuf_encoder *e, const ProtobufCFieldDescriptor *field,
                              struct reader *r)
{
    struct scalar value = {0};
    if (is_text(field)) {
        value.text = read_str_or_bin(r, SIZE_MAX);
    } else {
        value.number = read_i64(r);
    }
    if (value.number != 0 || value.text.size > 0) {
        add_json_name(e, field);
        add_scalar(e, field, value);
    }
}

/* Returns the field that has this map key, or NULL. */
static const ProtobufCFieldDescriptor *find_field(const ProtobufCMessageDescriptor *type,
                                                  const struct bytes *keys, struct bytes key)
{
    for (unsigned i = 0; i < type->n_fields; i++) {
        if (bytes_equal(key, keys[i])) {
            return &type->fields[i];
        }
    }
    return NULL;
}

/* Adds the fields in the order of the map, which both formats allow. */
static void add_msgpack_fields(struct protobuf_encoder *e, const ProtobufCMessageDescriptor *type,
                               struct reader *r, const struct bytes *keys)
{
    add_json(e, "{");
    for (uint32_t left = read_map(r); left > 0 && r->err == ERR_OK; left--) {
        const ProtobufCFieldDescriptor *field = find_field(type, keys, read_str(r, SIZE_MAX));
        if (field == NULL) {
            reader_fail(r, ERR_INVALID);
        } else {
            add_msgpack_field(e, field, r);
        }
    }
    add_json(e, "}");
}

enum err protobuf_encode_packed(struct protobuf_encoder *e, const ProtobufCFieldDescriptor *field,
                                struct bytes elements, const struct bytes *keys)
{
    struct reader r = reader_of(elements);
    uint32_t count = read_array(&r);
    buffer_reserve(&e->out, elements.size);
    for (uint32_t i = 0; i < count && r.err == ERR_OK; i++) {
        add_json_separator(e, i);
        const struct mark start = begin_nested(e, field);
        add_msgpack_fields(e, field->descriptor, &r, keys);
        end_nested(e, start);
    }
    return reader_end(&r) == ERR_OK ? ERR_OK : ERR_INVALID;
}

/* ---- output ---------------------------------------------------------------------------------- */

/* Returns the range [lo, hi) of the output. */
static struct bytes output_range(const struct protobuf_encoder *e, size_t lo, size_t hi)
{
    return bytes_of(hi > lo ? e->out.data + lo : NULL, hi - lo);
}

enum err protobuf_encoder_finish(struct protobuf_encoder *e, struct spool *out)
{
    size_t start = 0;
    for (size_t i = 0; i < splice_count(e); i++) {
        const struct splice *splice = splice_at(e, i);
        const enum err err = spool_add(out, output_range(e, start, splice->offset));
        /* A script can make the table refer to the destination, which cannot be moved into
         * itself. */
        if (splice->spool != out) {
            spool_move(out, splice->spool);
        }
        if (err != ERR_OK) {
            return err;
        }
        start = splice->offset;
    }
    return spool_add(out, output_range(e, start, e->out.size));
}

void protobuf_encoder_close(struct protobuf_encoder *e)
{
    buffer_close(&e->out);
    buffer_close(&e->splices);
}
