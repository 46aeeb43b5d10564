/* App pointer and flags, stored in the extra space of each lua_State. A new coroutine inherits the
 * main state's value, which has no flags set. */
#ifndef MK_SCRIPT_CORE_THREAD_H
#define MK_SCRIPT_CORE_THREAD_H

#include <lua.h>
#include <stdbool.h>
#include <stdint.h>

struct app;

enum thread_flag {
    THREAD_TASK = 1, /* a task's main coroutine, which scripts cannot resume or close */
    /* The coroutine has yielded to the scheduler; scripts cannot resume or close it. */
    THREAD_WAITING = 2,
    THREAD_CLOSING = 4, /* running <close> handlers; cannot yield */
};

/* The flags occupy the low bits of the app pointer, which its alignment leaves zero. */
enum { THREAD_FLAGS = THREAD_TASK | THREAD_WAITING | THREAD_CLOSING };

static inline uintptr_t *thread_word(lua_State *L)
{
    return (uintptr_t *)lua_getextraspace(L);
}
static inline struct app *thread_app(lua_State *L)
{
    return (struct app *)(*thread_word(L) & ~(uintptr_t)THREAD_FLAGS);
}
static inline void thread_init(lua_State *L, struct app *app)
{
    *thread_word(L) = (uintptr_t)app;
}
static inline void thread_set(lua_State *L, enum thread_flag flag, bool on)
{
    *thread_word(L) = on ? *thread_word(L) | (uintptr_t)flag : *thread_word(L) & ~(uintptr_t)flag;
}
static inline bool thread_is(lua_State *L, enum thread_flag flag)
{
    return (*thread_word(L) & (uintptr_t)flag) != 0;
}

#endif
