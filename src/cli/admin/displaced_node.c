#include "cli/admin/displaced_node.h"

#include <errno.h>
#include <glob.h>
#include <libgen.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "base/alloc.h"
#include "base/bytes.h"
#include "daemon/addresses.h"

static bool is_missing(const char *path)
{
    return access(path, F_OK) != 0 && errno == ENOENT;
}

/* Appends the path that daemon_local_address() gave while the directory existed. Returns false if
 * its parent is missing too. */
static bool add_socket_path(const char *data_dir, struct buffer *out)
{
    char resolved[PATH_MAX];
    if (realpath(data_dir, resolved) != NULL) {
        buffer_add_format(out, "%s/" LOCAL_SOCKET_NAME, resolved);
        return true;
    }
    char *parent = alloc_string(data_dir), *name = alloc_string(data_dir);
    const bool has_parent = realpath(dirname(parent), resolved) != NULL;
    if (has_parent) {
        buffer_add_format(out, "%s/%s/" LOCAL_SOCKET_NAME,
                          strcmp(resolved, "/") == 0 ? "" : resolved, basename(name));
    }
    free(parent);
    free(name);
    return has_parent;
}

/* Returns a process that has the socket with this inode number open, or 0. */
static pid_t find_socket_owner(const char *inode)
{
    char wanted[64], target[sizeof wanted];
    const int size = snprintf(wanted, sizeof wanted, "socket:[%s]", inode);
    glob_t links;
    if (glob("/proc/[0-9]*/fd/*", GLOB_NOSORT, NULL, &links) != 0) {
        return 0;
    }
    pid_t owner = 0;
    for (size_t i = 0; i < links.gl_pathc; i++) {
        const char *link = links.gl_pathv[i];
        if (readlink(link, target, sizeof target) == size &&
            memcmp(target, wanted, (size_t)size) == 0) {
            owner = (pid_t)strtol(link + strlen("/proc/"), NULL, 10);
            break;
        }
    }
    globfree(&links);
    return owner;
}

/* Returns the owner of the socket in a line of /proc/net/unix, if that socket was bound to `path`
 * and has lost its file, or else 0. The line keeps the path that was given to bind(). */
static pid_t find_displaced_owner(const char *line, const char *path)
{
    char inode[24];
    int path_at = 0;
    if (sscanf(line, "%*s %*s %*s %*s %*s %*s %23s %n", inode, &path_at) != 1 ||
        strcmp(line + path_at, path) != 0) {
        return 0;
    }
    const pid_t owner = find_socket_owner(inode);
    if (owner == 0) {
        return 0;
    }
    /* If either process is in a container or in the chroot of an image, the path names another file
     * for the owner, which may well exist. */
    struct buffer owners_path = {0};
    buffer_add_format(&owners_path, "/proc/%d/root%s", (int)owner, path);
    const bool is_displaced = is_missing(buffer_text(&owners_path));
    buffer_close(&owners_path);
    return is_displaced ? owner : 0;
}

static pid_t search_sockets(const char *path)
{
    FILE *sockets = fopen("/proc/net/unix", "re");
    if (sockets == NULL) {
        return 0;
    }
    char line[256];
    pid_t found = 0;
    while (found == 0 && fgets(line, sizeof line, sockets) != NULL) {
        line[strcspn(line, "\n")] = 0;
        found = find_displaced_owner(line, path);
    }
    fclose(sockets);
    return found;
}

pid_t displaced_node_find(const char *data_dir)
{
    struct buffer path = {0};
    pid_t found = 0;
    if (add_socket_path(data_dir, &path) && is_missing(buffer_text(&path))) {
        found = search_sockets(buffer_text(&path));
    }
    buffer_close(&path);
    return found;
}
