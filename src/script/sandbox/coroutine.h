/* Coroutine library for apps. It matches the standard library (manual §6.2), except that scheduler
 * yields propagate through it: a coroutine may block (sleep, propose, ...), which blocks the
 * enclosing task. Scripts cannot resume or close task threads or blocked coroutines. */
#ifndef MK_SCRIPT_SANDBOX_COROUTINE_H
#define MK_SCRIPT_SANDBOX_COROUTINE_H

#include <lua.h>

/* Stack: [-0, +1 (the library)]. Raises: out of memory. */
int coroutine_open(lua_State *L);

#endif
