#include "script/http/fields.h"

#include <lauxlib.h>
#include <string.h>

#include "wire/writer.h"

bool fields_is_token(const char *text, size_t size)
{
    static const char marks[] = "!#$%&'*+-.^_`|~";
    for (size_t i = 0; i < size; i++) {
        char c = text[i];
        bool is_alphanumeric =
            (c >= '0' && c <= '9') || (c >= 'A' && c <= 'Z') || (c >= 'a' && c <= 'z');
        if (c == 0 || (!is_alphanumeric && strchr(marks, c) == NULL)) {
            return false;
        }
    }
    return size > 0;
}

/* Rejects control characters to prevent header injection. */
static bool is_valid_header_value(const char *text, size_t size)
{
    for (size_t i = 0; i < size; i++) {
        if (((unsigned char)text[i] < ' ' && text[i] != '\t') || text[i] == 0x7f) {
            return false;
        }
    }
    return true;
}

struct http_field *fields_push(lua_State *L, int index, size_t *count)
{
    luaL_checktype(L, index, LUA_TTABLE);
    lua_Integer list_length = luaL_len(L, index);
    luaL_argcheck(L, list_length / 2 <= HTTP_FIELDS_MAX, index, "too many headers");
    *count = (size_t)list_length / 2;
    struct http_field *fields = lua_newuserdatauv(L, (*count + 1) * sizeof *fields, 0);
    size_t total_bytes = 0;
    for (size_t i = 0; i < *count; i++) {
        size_t name_size, value_size;
        lua_rawgeti(L, index, (lua_Integer)(2 * i + 1));
        lua_rawgeti(L, index, (lua_Integer)(2 * i + 2));
        const char *name = luaL_checklstring(L, -2, &name_size);
        const char *value = luaL_checklstring(L, -1, &value_size);
        luaL_argcheck(L, fields_is_token(name, name_size), index,
                      "header name must be an ASCII token");
        luaL_argcheck(L, is_valid_header_value(value, value_size), index,
                      "header value must not contain line breaks or other control characters");
        total_bytes += name_size + value_size;
        fields[i] = (struct http_field){.name = name, .value = value};
        lua_pop(L, 2);
    }
    luaL_argcheck(L, total_bytes <= HTTP_FIELD_BYTES_MAX, index,
                  lua_pushfstring(L, "headers exceed %d KiB", HTTP_FIELD_BYTES_MAX >> 10));
    return fields;
}

void fields_write(struct buffer *out, const struct http_field *fields, size_t count)
{
    write_array(out, (uint32_t)(2 * count));
    for (size_t i = 0; i < count; i++) {
        write_text(out, fields[i].name);
        write_text(out, fields[i].value);
    }
}
