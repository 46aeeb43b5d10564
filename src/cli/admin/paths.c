#include "cli/admin/paths.h"

#include <errno.h>
#include <ftw.h>
#include <grp.h>
#include <limits.h>
#include <pwd.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <unistd.h>

bool paths_split(const char *path, struct paths_split *out)
{
    struct stat status;
    *out = (struct paths_split){0};
    if (*path == 0 || strlen(path) >= sizeof out->directory) {
        return false;
    }
    if (stat(path, &status) == 0 && S_ISDIR(status.st_mode)) {
        snprintf(out->directory, sizeof out->directory, "%s", path);
        return true;
    }
    const char *slash = strrchr(path, '/');
    const char *name = slash != NULL ? slash + 1 : path;
    if (*name == 0 || strlen(name) >= sizeof out->name) {
        return false;
    }
    if (slash != NULL) {
        snprintf(out->directory, sizeof out->directory, "%.*s", (int)(name - path), path);
    } else {
        snprintf(out->directory, sizeof out->directory, ".");
    }
    snprintf(out->name, sizeof out->name, "%s", name);
    return true;
}

/* Leaves an existing directory unchanged. Returns false, with the cause in errno, on failure. */
static bool make_one_directory(const char *path, const struct passwd *owner)
{
    if (mkdir(path, 0700) != 0) {
        return errno == EEXIST;
    }
    return owner == NULL || lchown(path, owner->pw_uid, owner->pw_gid) == 0;
}

enum err paths_make_directory(const char *path, const struct passwd *owner, struct errmsg *errmsg)
{
    char part[PATH_MAX];
    if (strlen(path) >= sizeof part) {
        return err_format(errmsg, ERR_INVALID, "the path %s is too long", path);
    }
    /* Creates each prefix that ends at a slash or at the end of the path. A leading slash ends
     * none. */
    for (size_t i = 1; i <= strlen(path); i++) {
        if (path[i] != '/' && path[i] != 0) {
            continue;
        }
        snprintf(part, sizeof part, "%.*s", (int)i, path);
        if (!make_one_directory(part, owner)) {
            return err_format(errmsg, err_from_errno(errno), "cannot create the directory %s: %s",
                              part, strerror(errno));
        }
    }
    return ERR_OK;
}

enum err paths_become_untrusted_owner(const char *directory, const struct stat *info,
                                      struct errmsg *errmsg)
{
    if (geteuid() != 0 || info->st_uid == 0) {
        return ERR_OK;
    }
    const struct passwd *user = getpwuid(info->st_uid);
    gid_t group = user != NULL ? user->pw_gid : info->st_gid;
    /* The groups come first, because the process cannot change them after setuid(). */
    const int groups_result =
        user != NULL ? initgroups(user->pw_name, group) : setgroups(1, &group);
    if (groups_result != 0 || setgid(group) != 0 || setuid(info->st_uid) != 0) {
        return err_format(errmsg, ERR_INVALID, "cannot switch to user %u, the owner of %s: %s",
                          (unsigned)info->st_uid, directory, strerror(errno));
    }
    if (user != NULL) {
        setenv("HOME", user->pw_dir, 1);
    }
    return ERR_OK;
}

enum err paths_become_owner(const char *directory, struct errmsg *errmsg)
{
    struct stat info;
    if (stat(directory, &info) != 0) {
        return ERR_OK; /* The caller's own use of the directory reports the error. */
    }
    const uid_t previous = geteuid();
    enum err e = paths_become_untrusted_owner(directory, &info, errmsg);
    if (geteuid() != previous) {
        /* setuid() has cleared the flag that allows core dumps and tracing by the new user. */
        prctl(PR_SET_DUMPABLE, 1, 0, 0, 0);
    }
    return e;
}

static int remove_one(const char *path, const struct stat *info, int type, struct FTW *at)
{
    (void)info;
    (void)type;
    (void)at;
    (void)remove(path);
    return 0;
}

void paths_remove_tree(const char *path)
{
    enum { OPEN_DIRECTORIES_MAX = 8 };
    nftw(path, remove_one, OPEN_DIRECTORIES_MAX, FTW_DEPTH | FTW_PHYS);
}
