#include "cli/admin/root_path.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "cli/admin/paths.h"

enum { LINKS_MAX = 40 };

/* Each step starts from a descriptor, so a rename cannot invalidate the steps before it. */
struct walk {
    int directory_fd;
    struct stat directory;   /* of directory_fd; zero until the walk has entered "/" */
    char name[NAME_MAX + 1]; /* current component */
    char rest[PATH_MAX];     /* remainder of the path */
    struct root_path_options options;
    int links_count;
    bool is_exposed; /* Another account can replace a directory that has been entered. */
};

/* Returns true if an account other than root can write to the directory. ACLs need no separate
 * check: if one grants write access, the group bits include it. */
static bool is_shared(const struct stat *directory)
{
    return directory->st_uid != 0 || (directory->st_mode & (S_IWGRP | S_IWOTH)) != 0;
}

static enum err fail_with(int errnum, struct errmsg *errmsg)
{
    return err_format(errmsg, err_from_errno(errnum), "%s",
                      errnum == ENOENT ? "no such directory" : strerror(errnum));
}

/* Makes a subdirectory, or "/", the current directory of the walk. Unless stays_root is set, the
 * process becomes the owner of that directory. */
static enum err enter_directory(struct walk *w, const char *name, struct errmsg *errmsg)
{
    /* In a sticky directory such as /tmp, only root can replace a subdirectory of root. */
    const bool is_protected = w->directory.st_uid == 0 && (w->directory.st_mode & S_ISVTX) != 0;
    if (is_shared(&w->directory) && !is_protected) {
        w->is_exposed = true;
    }
    const int fd = openat(w->directory_fd, name, O_PATH | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC);
    if (fd < 0) {
        return fail_with(errno, errmsg);
    }
    if (w->directory_fd >= 0) {
        close(w->directory_fd);
    }
    w->directory_fd = fd;
    if (fstat(fd, &w->directory) != 0) {
        return fail_with(errno, errmsg);
    }
    if (w->options.stays_root) {
        return ERR_OK;
    }
    return paths_become_untrusted_owner(name, &w->directory, errmsg);
}

/* Puts the target of the link w->name in front of the rest of the path, if root can trust it. */
static enum err follow_link(struct walk *w, const struct stat *link, struct errmsg *errmsg)
{
    /* The owner alone proves nothing, because another account can rename a link of root. */
    if (link->st_uid != 0 || is_shared(&w->directory)) {
        return err_format(errmsg, ERR_DENIED,
                          "another account could have planted the symbolic link \"%s\"; remove the "
                          "link, or use the path of its target",
                          w->name);
    }
    char target[PATH_MAX];
    const ssize_t size = readlinkat(w->directory_fd, w->name, target, sizeof target);
    if (size < 0) {
        return fail_with(errno, errmsg);
    }
    const size_t rest_size = strlen(w->rest) + 1;
    w->links_count++;
    if (w->links_count > LINKS_MAX || (size_t)size + rest_size > sizeof w->rest) {
        return err_format(errmsg, ERR_IO, "too many levels of symbolic links");
    }
    memmove(w->rest + size, w->rest, rest_size);
    memcpy(w->rest, target, (size_t)size);
    return w->rest[0] == '/' ? enter_directory(w, "/", errmsg) : ERR_OK;
}

/* Moves the next component from w->rest to w->name, and follows or enters it as necessary. */
static enum err resolve_component(struct walk *w, struct errmsg *errmsg)
{
    const char *start = w->rest + strspn(w->rest, "/");
    const size_t size = strcspn(start, "/");
    if (size >= sizeof w->name) {
        return fail_with(ENAMETOOLONG, errmsg);
    }
    memcpy(w->name, start, size);
    w->name[size] = 0;
    memmove(w->rest, start + size, strlen(start + size) + 1);

    const bool is_last = w->rest[0] == 0;
    struct stat info;
    if (fstatat(w->directory_fd, w->name, &info, AT_SYMLINK_NOFOLLOW) != 0) {
        return is_last && errno == ENOENT ? ERR_OK : fail_with(errno, errmsg);
    }
    if (S_ISLNK(info.st_mode) && (w->options.follows_last || !is_last)) {
        return follow_link(w, &info, errmsg);
    }
    return is_last ? ERR_OK : enter_directory(w, w->name, errmsg);
}

enum err root_path_resolve(const char *path, struct root_path_options options,
                           struct root_path *out, struct errmsg *errmsg)
{
    *out = (struct root_path){0};
    if (geteuid() != 0) {
        return ERR_OK;
    }
    struct walk w = {.directory_fd = AT_FDCWD, .options = options};
    snprintf(w.rest, sizeof w.rest, "%s", path);
    enum err e = enter_directory(&w, "/", errmsg);
    /* Once the process has become another account, the kernel can safely resolve the path. */
    while (e == ERR_OK && w.rest[0] != 0 && geteuid() == 0) {
        e = resolve_component(&w, errmsg);
    }
    out->is_exposed = w.is_exposed || is_shared(&w.directory);
    if (e == ERR_OK && out->is_exposed && geteuid() == 0) {
        snprintf(out->pinned, sizeof out->pinned, "/proc/self/fd/%d/%s", w.directory_fd, w.name);
        out->pinned_fd = w.directory_fd;
    } else if (w.directory_fd >= 0) {
        close(w.directory_fd);
    }
    /* If the path is not exposed, no other account can plant a link in place of the missing
     * directory. The caller may then use the path as it is, and meet the error itself. */
    if (e == ERR_NOT_FOUND && !out->is_exposed) {
        return ERR_OK;
    }
    return e;
}

void root_path_close(struct root_path *path)
{
    if (path->pinned[0] != 0) {
        close(path->pinned_fd);
    }
    *path = (struct root_path){0};
}
