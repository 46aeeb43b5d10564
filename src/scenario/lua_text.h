/* Formats MessagePack values as Lua source. */
#ifndef MK_SCENARIO_LUA_TEXT_H
#define MK_SCENARIO_LUA_TEXT_H

#include "base/bytes.h"
#include "wire/reader.h"

/* Appends text as a quoted Lua string that consists of printable ASCII. */
void lua_text_string(struct buffer *out, struct bytes text);
/* Appends the next value of r. Sets an error on r for unsupported types or excessive nesting. */
void lua_text_value(struct buffer *out, struct reader *r);

#endif
