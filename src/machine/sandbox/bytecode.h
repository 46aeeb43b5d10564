/* Bytecode analysis of state machine functions.
 *
 * A function must not assign to file-level locals, because that state would be outside st, missing
 * from snapshots and lost on restart. Lua has no API to detect this, so this module parses the
 * dumped function (Lua 5.4, version 0x54, format 0). */
#ifndef MK_MACHINE_SANDBOX_BYTECODE_H
#define MK_MACHINE_SANDBOX_BYTECODE_H

#include <stdbool.h>
#include <stdint.h>

#include <lua.h>

#include "base/bytes.h"
#include "base/err.h"

struct machine_bytecode {
    int assigned_upvalue;   /* 1-based upvalue assigned here or in a nested function, or 0 */
    bool has_variable_cost; /* contains variable-cost instructions; see cost.h */
};

/* Analyzes the Lua function at index, charging by code size. [-0, +0, e] Errors: VERSION
 * (unsupported dump format). */
enum err machine_bytecode_analyze(lua_State *L, int index, struct machine_bytecode *out);

/* Appends a dump of the Lua function at index in which each call has the line of the expression
 * that yields the called function. Error messages show that line, and the compiler's own choice
 * depends on its release. Instructions are not changed. [-0, +0, -]
 * Errors: VERSION, INVALID (has the constant "_ENV", which releases describe differently). */
enum err machine_bytecode_normalize(lua_State *L, int index, struct buffer *out,
                                    struct errmsg *errmsg);

/* Calls visit with the source line of each instruction that can cause a line event, in the Lua
 * function at index and in its nested functions. Works in any Lua state. [-0, +0, -] Errors:
 * VERSION. */
enum err machine_bytecode_visit_lines(lua_State *L, int index,
                                      void (*visit)(void *ctx, int64_t line), void *ctx);

/* Checks that the linked Lua library uses the expected dump format by analyzing two test functions.
 * [-0, +0, m] */
bool machine_bytecode_is_supported(lua_State *L);

#endif
