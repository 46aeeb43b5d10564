/* The global `ngx` of OpenResty's libraries.
 *
 * A portable library tests for `ngx`, and expects all of OpenResty if it exists. Our substitute is
 * partial, so it is not a real global: only the files that use it unconditionally see it. */
#ifndef MK_SCRIPT_SANDBOX_OPENRESTY_H
#define MK_SCRIPT_SANDBOX_OPENRESTY_H

#include <lua.h>

#include "base/bytes.h"

/* If the source needs `ngx`, makes it visible to the compiled chunk on top of the stack.
 * Stack: [-0, +0]. Raises: out of memory. */
void openresty_provide(lua_State *L, struct bytes source);

#endif
