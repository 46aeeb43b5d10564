/* Entry point of `moonkeeper apps console` in an app's Lua state. The console itself is
 * lua/moonkeeper/runtime/console.lua. The app manager reaches it by a call with the topic
 * CONSOLE_PREFIX plus the name of the app, for which the app needs no handler. */
#ifndef MK_SCRIPT_CALLS_CONSOLE_H
#define MK_SCRIPT_CALLS_CONSOLE_H

#include "script/core/host.h"

#define CONSOLE_PREFIX SCRIPT_INSPECT_PREFIX "console."

/* Maximum CPU time without yielding. Until the console yields, the app cannot renew its leases. */
enum { CONSOLE_BUDGET_US = 250000 };

/* Returns the app whose console has this topic. Returns NULL for other topics, and if the node has
 * disabled the console. */
struct app *console_find_app(const struct script_host *host, const char *topic);

/* Pushes the console's function and its first argument, a table with Lua's unrestricted debug
 * library. Sets the memory limit of the console. Stack: [-0, +2]. Raises: out of memory. */
void console_push(lua_State *L);

#endif
