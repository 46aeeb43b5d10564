/* Path resolution for root, which other accounts must not be able to redirect.
 *
 * A directory is *shared* if an account other than root can write to it. Root follows a symbolic
 * link only if it owns the link and the link's directory is not shared. At the first directory that
 * another account owns, the process becomes that account, and thus has no privileges to protect. */
#ifndef MK_CLI_ADMIN_ROOT_PATH_H
#define MK_CLI_ADMIN_ROOT_PATH_H

#include <stdbool.h>

#include "base/err.h"
#include "port/files.h"

struct root_path_options {
    bool follows_last; /* Follow a link in the last component. */
    bool stays_root;   /* Treat another account's directory like any other shared one. */
};

struct root_path {
    bool is_exposed; /* Another account can change which file the path names. */
    /* If not empty, the caller must use this path instead, and must not follow a link in its last
     * component. It leads through a descriptor that stays open until root_path_close(). */
    char pinned[FILES_PATH_MAX + 1];
    int pinned_fd;
};

/* Resolves an absolute path, whose last component need not exist. Only zeroes *out unless the
 * process runs as root. The process must be single-threaded. Errors: DENIED (untrusted link),
 * NOT_FOUND (directory of an exposed path), INVALID, IO. */
enum err root_path_resolve(const char *path, struct root_path_options options,
                           struct root_path *out, struct errmsg *errmsg);
/* Accepts a zeroed object. */
void root_path_close(struct root_path *path);

#endif
