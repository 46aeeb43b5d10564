#include "scenario/lua_text.h"

#include <math.h>

#include "lua/value.h"

void lua_text_string(struct buffer *out, struct bytes text)
{
    buffer_add_u8(out, '"');
    for (size_t i = 0; i < text.size; i++) {
        uint8_t c = text.data[i];
        if (c >= ' ' && c < 127 && c != '"' && c != '\\') {
            buffer_add_u8(out, c);
        } else {
            buffer_add_format(out, "\\%03u", c);
        }
    }
    buffer_add_u8(out, '"');
}

static void add_float(struct buffer *out, double number)
{
    if (isnan(number)) {
        buffer_add_format(out, "0/0");
    } else if (isinf(number)) {
        buffer_add_format(out, number > 0 ? "1/0" : "-1/0");
    } else {
        /* The flag # keeps the point, without which 2.0 would become an integer. */
        buffer_add_format(out, "%#.17g", number);
    }
}

static void add_value(struct buffer *out, struct reader *r, int depth);

static void add_table(struct buffer *out, struct reader *r, int depth)
{
    bool is_map = reader_peek(r) == WIRE_MAP;
    uint32_t count = is_map ? read_map(r) : read_array(r);
    buffer_add_u8(out, '{');
    for (uint32_t i = 0; i < count && r->err == ERR_OK; i++) {
        if (is_map) {
            buffer_add_u8(out, '[');
            add_value(out, r, depth + 1);
            buffer_add_format(out, "]=");
        }
        add_value(out, r, depth + 1);
        buffer_add_u8(out, ',');
    }
    buffer_add_u8(out, '}');
}

static void add_value(struct buffer *out, struct reader *r, int depth)
{
    if (depth > VALUE_DEPTH_MAX) {
        reader_fail(r, ERR_INVALID);
        return;
    }
    switch (reader_peek(r)) {
    case WIRE_NIL:
        read_nil(r);
        buffer_add_format(out, "nil");
        break;
    case WIRE_BOOL:
        buffer_add_format(out, read_bool(r) ? "true" : "false");
        break;
    case WIRE_UINT:
    case WIRE_INT:
        buffer_add_format(out, "%lld", (long long)read_i64(r));
        break;
    case WIRE_FLOAT:
        add_float(out, read_f64(r));
        break;
    case WIRE_STR:
    case WIRE_BIN:
        lua_text_string(out, read_str_or_bin(r, UINT32_MAX));
        break;
    case WIRE_ARRAY:
    case WIRE_MAP:
        add_table(out, r, depth);
        break;
    default:
        reader_fail(r, ERR_INVALID);
        break;
    }
}

void lua_text_value(struct buffer *out, struct reader *r)
{
    add_value(out, r, 0);
}
