/* Scripts embedded in the binary. The path "bundled:cron" refers to scripts/cron.lua, which can
 * load its private modules scripts/cron/PART.lua with require "cron.PART". */
#ifndef MK_SCRIPT_CORE_BUNDLED_H
#define MK_SCRIPT_CORE_BUNDLED_H

#include <lua.h>
#include <stdbool.h>

#include "base/bytes.h"
#include "base/err.h"

/* Returns true if path has the "bundled:" prefix. */
bool is_bundled_path(const char *path);

/* Looks up the source of a bundled script (static storage). Errors: NOT_FOUND, with a suggestion
 * and the available names in errmsg. */
enum err bundled_find(const char *path, struct bytes *out, struct errmsg *errmsg);

/* Iterates over a bundled script's modules, named like "cron/PART.lua". Pass last = NULL to start.
 * Returns NULL at the end. */
struct embedded_file;
const struct embedded_file *bundled_next_module(const char *path, const struct embedded_file *last);

/* Pushes the compiled module or an error message, and returns the luaL_loadbufferx() status. The
 * chunk name has the form "bundled:cron/PART". */
int bundled_load_module(lua_State *L, const struct embedded_file *module);

/* Adds the modules that nodes load from the Lua library and from the bundled scripts to the bytecode cache
 * (lua/compile.h). This costs as much as about five test runs spend on compiling them. */
void bundled_precompile(void);

#endif
