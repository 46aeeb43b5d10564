/* Lazy decoding of command arguments. A large nested table is pushed as an empty table that holds
 * its MessagePack encoding (value_packed_key) and is decoded on first access. This is transparent
 * to scripts, but C code must call machine_unpack() before raw access. */
#ifndef MK_MACHINE_PACKED_H
#define MK_MACHINE_PACKED_H

#include <lua.h>

/* Registers the metatable. Call once per lua_State. [-0, +0, m] */
void machine_packed_open(lua_State *L);

/* Decodes the value at index in place if it is a packed table. [-0, +0, e] */
void machine_unpack(lua_State *L, int index);

#endif
