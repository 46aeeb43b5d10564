/* Default paths and directory helpers. */
#ifndef MK_CLI_ADMIN_PATHS_H
#define MK_CLI_ADMIN_PATHS_H

#include <pwd.h>
#include <stdbool.h>
#include <sys/stat.h>

#include "base/err.h"

/* Defaults for a system-wide installation. */
#define PATHS_DIR    "/etc/moonkeeper" /* base for relative paths in node.lua */
#define PATHS_CONFIG PATHS_DIR "/node.lua"
#define PATHS_DATA   "/var/lib/moonkeeper"
#define PATHS_USER   "moonkeeper" /* service account, if it exists */

enum { PATHS_DIRECTORY_BYTES = 4096, PATHS_NAME_BYTES = 256 };
struct paths_split {
    char directory[PATHS_DIRECTORY_BYTES];
    char name[PATHS_NAME_BYTES]; /* file name; "" if the path is an existing directory */
};
/* Splits a path into directory and file name. Returns false if the path is invalid. */
bool paths_split(const char *path, struct paths_split *out);

/* Creates a directory and any missing parents with mode 0700 and the given owner. If owner is NULL,
 * they belong to the current user. Errors: same as mkdir(2) and chown(2). */
enum err paths_make_directory(const char *path, const struct passwd *owner, struct errmsg *errmsg);
/* When running as root, permanently switches to the directory's owner so that new files stay
 * readable by that user. The process must be single-threaded. Errors: INVALID. */
enum err paths_become_owner(const char *directory, struct errmsg *errmsg);
/* Like paths_become_owner(), but that user cannot inspect or trace the process afterward. The
 * owner is taken from info, and directory is only for messages. */
enum err paths_become_untrusted_owner(const char *directory, const struct stat *info,
                                      struct errmsg *errmsg);
/* Removes a directory recursively, ignoring errors. */
void paths_remove_tree(const char *path);

#endif
