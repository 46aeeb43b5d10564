/* Source checks and rewriting for state machines.
 *
 * For a table with holes, Lua's `#` depends on insertion history and the hash seed. `#x` is
 * therefore rewritten to `_LEN^x`, where the __pow metamethod of _LEN computes a deterministic
 * length (base.c). `^` is the only binary operator that binds its right operand exactly as `#`
 * does.
 *
 * The source may not use `^`, whose rounding depends on the CPU, or the names _LEN and _ENV. Line
 * numbers are preserved. */
#ifndef MK_MACHINE_SANDBOX_SOURCE_H
#define MK_MACHINE_SANDBOX_SOURCE_H

#include <stdbool.h>

#include "base/bytes.h"
#include "base/err.h"

#define MACHINE_LENGTH_NAME "_LEN"

/* Appends the rewritten source to out, including the rewrites of operands.h. Syntax errors are left
 * for the compiler to report. Errors: INVALID, with the line and reason in errmsg. */
enum err machine_source_translate(struct bytes source, struct buffer *out, struct errmsg *errmsg);

#endif
