/* The source files of an app. A file comes from the app's specification if that includes it, and
 * otherwise from the file system. A deployed app cannot read relative paths from the file system.
 *
 * The contents are kept, so that a reload can recognize an unchanged app and the app manager can
 * save a copy. These functions block the script thread while they read a file, but a hung mount does
 * so only once, and briefly; see read_now() in port/files.h. */
#ifndef MK_SCRIPT_CORE_SOURCES_H
#define MK_SCRIPT_CORE_SOURCES_H

#include <lua.h>
#include <sys/queue.h>

#include "script/script.h"

/* The modules of a LuaRocks tree, and the default package.path of a script in a directory. */
#define SOURCES_ROCKS "/lua_modules/share/lua/5.4/"
#define SOURCES_PATH(dir) \
    dir "/?.lua;" dir "/?/init.lua;" dir SOURCES_ROCKS "?.lua;" dir SOURCES_ROCKS "?/init.lua"

struct app;

struct sources {
    const struct app *app; /* NULL outside a script host */
    uint64_t spec_hash;    /* hash of the paths and the code in the app's specification */
    bool is_deployed;
    bool is_stale; /* a file changed between two reads */
    uint32_t files_count;
    SLIST_HEAD(, source_file) files;
};

void sources_init(struct sources *sources, const struct app *app, const struct script_app *spec);
void sources_close(struct sources *sources);

/* Gets the contents of a file, which are borrowed until the next call for the same path.
 * Errors: NOT_FOUND, IO, TOO_LARGE, TIMEOUT, BUSY. errmsg includes the path. */
enum err sources_read(struct sources *sources, const char *path, struct bytes *out,
                      struct errmsg *errmsg);
/* Gets the contents of a file without reading it again. Returns false unless the file is in the
 * specification or its last read has succeeded. */
bool sources_find(const struct sources *sources, const char *path, struct bytes *text,
                  bool *is_from_spec);
/* Reads a whole file into an empty buffer, which stays empty after a failure. Errors: NOT_FOUND,
 * TOO_LARGE, IO. */
enum err sources_read_file(const char *path, struct buffer *out, struct errmsg *errmsg);
/* Compiles the contents of a file with user_source_load(), and returns the status of lua_load().
 * Stack: [-0, +1]. Raises: out of memory. */
int sources_compile(lua_State *L, const char *path, struct bytes text);
/* Compiles every file that has been read or specified, except in a LuaRocks tree, and discards the
 * result. Returns the first lua_load() status other than LUA_OK. Stack: [-0, +1] with the message on
 * failure, otherwise [-0, +0]. Raises: out of memory. */
int sources_check_syntax(lua_State *L, const struct sources *sources);

/* Returns true if spec refers to the same code and none of the files read so far has changed. */
bool sources_are_current(const struct sources *sources, const struct script_app *spec);
/* Returns a hash of the contents of all files, which is independent of their paths and order. */
uint64_t sources_hash(const struct sources *sources);
/* Pushes a table that maps paths to contents. Stack: [-0, +1]. Raises: out of memory. */
void sources_push(lua_State *L, const struct sources *sources);
/* Appends the NUL-terminated path of each file that the app has tried to read. */
void sources_list_paths(const struct sources *sources, struct buffer *out);

#endif
