/* The loader of an app's settings file, which all tools share. Nodes receive only its result.
 *
 * lua/moonkeeper/runtime/settings_file.lua defines what the file can do. It runs in a child
 * process, because no Lua hook can interrupt a library function such as string.find. */
#ifndef MK_CONFIG_SETTINGS_FILE_H
#define MK_CONFIG_SETTINGS_FILE_H

#include <stdbool.h>

#include "base/bytes.h"
#include "base/err.h"

struct settings_file {
    struct bytes values;  /* the returned table, as MessagePack */
    struct bytes paths;   /* MessagePack array of the files that were read or found missing */
    bool is_empty;        /* The table has no entries. */
    bool configures_node; /* The table is unmistakably the configuration of a node. */
    struct buffer memory; /* backs values and paths */
};

/* Evaluates a file. Even after a failure, out has its paths and must be closed. Errors: NOT_FOUND,
 * IO, INVALID. */
enum err settings_file_load(const char *path, struct settings_file *out, struct errmsg *errmsg);
void settings_file_close(struct settings_file *file);

/* Checks that a loaded file is meant for an app. Errors: INVALID. */
enum err settings_file_check_kind(const char *path, const struct settings_file *file,
                                  struct errmsg *errmsg);
/* Checks that a file that was given as a script does more than return data. Errors: INVALID. */
enum err settings_file_check_is_script(const char *path, struct errmsg *errmsg);
/* Takes a file that was rejected as the configuration of a node. If it has none of a node's
 * settings, returns a static hint that names the commands that accept it. Otherwise, returns
 * NULL. */
const char *settings_file_suggest_commands(const char *path);

#endif
