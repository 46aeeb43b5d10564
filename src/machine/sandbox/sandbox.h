/* The deterministic, read-only environment of state machines:
 *
 *   assert error ipairs pairs pcall xpcall select tonumber tostring type
 *   string: byte char find format gmatch gsub len lower match rep reverse sub upper
 *   table: concat insert move pack remove sort unpack
 *   math: abs ceil floor fmod max maxinteger min mininteger modf pi huge sqrt tointeger type ult
 *   utf8: char charpattern codepoint codes len offset
 *   mk: null array copy only range size
 *
 * Unlike in standard Lua, pairs iterates in key order (integers, floats, strings; other keys are an
 * error), table.sort is stable and tolerates inconsistent comparators, and the length of a table
 * with holes is deterministic. Addresses are hidden: %p is rejected, and tostring and %s reject
 * tables and functions.
 *
 * Not available: metatables, coroutines, load, next, raw access, collectgarbage, math.random (use
 * meta.random), and math functions whose rounding depends on the CPU. */
#ifndef MK_MACHINE_SANDBOX_SANDBOX_H
#define MK_MACHINE_SANDBOX_SANDBOX_H

#include <lua.h>

/* Initializes a new lua_State and pushes the sandbox environment. The extra space must point to a
 * struct machine_run. [-0, +1, m] */
void machine_sandbox_open(lua_State *L);

/* Returns the deterministic length used by `#` and the table library. [-0, +0, e] */
lua_Integer machine_length(lua_State *L, int index);

/* Pushes an array of the keys of the Lua table at the absolute index, in the order of pairs. [-0,
 * +1, e] */
void machine_sorted_keys_push(lua_State *L, int table);

/* Each of these functions pushes a library. [-0, +1, m] */
void machine_base_push(lua_State *L);
void machine_string_push(lua_State *L);
void machine_table_push(lua_State *L);
void machine_utf8_push(lua_State *L);
/* Wraps the arithmetic metamethods of the string metatable on top of the stack to charge for
 * string-to-number coercion. [-0, +0, m] */
void machine_string_charge_arithmetic(lua_State *L);

/* Pushes the read-only meta object of the current run. Its fields are index, term, cluster_time_ms,
 * wall_ms, fence, user, admin, quota_percent, quota_bytes, random(m?, n?) and quota(class).
 * [-0, +1, m] */
void machine_meta_push(lua_State *L);

#endif
