/* Finds the Lua source files in a directory tree. */
#ifndef MK_OS_LUA_FILES_H
#define MK_OS_LUA_FILES_H

#include "base/bytes.h"
#include "base/err.h"

/* Appends a MessagePack array of the relative paths of all *.lua files below directory, in no
 * particular order. Follows symbolic links and skips names that start with a period. A search for
 * tests also skips lua_modules, and a link to a directory that is being searched. An app may use such
 * a link to give its modules a prefix.
 * Errors: NOT_FOUND (not a directory), IO, TOO_LARGE (more than 10,000 entries). */
enum err lua_files_list(const char *directory, bool is_for_tests, struct buffer *out,
                        struct errmsg *errmsg);

#endif
