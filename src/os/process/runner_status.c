#include "os/process/runner_status.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <sys/stat.h>
#include <unistd.h>

bool runner_status_set(int directory_fd, const char *condition, bool holds)
{
    if (holds) { /* Unlike open(), this needs no free descriptor. */
        return mknodat(directory_fd, condition, S_IFREG | 0600, 0) == 0 || errno == EEXIST;
    }
    return unlinkat(directory_fd, condition, 0) == 0 || errno == ENOENT;
}

bool runner_status_has(const char *directory, const char *user, const char *condition)
{
    char path[PATH_MAX];
    struct stat info;
    snprintf(path, sizeof path, "%s/%s/%s", directory, user, condition);
    return lstat(path, &info) == 0; /* A link could lead to a file system that hangs. */
}

bool runner_status_any(const char *directory, const char *condition)
{
    DIR *accounts = opendir(directory);
    if (accounts == NULL) {
        return false;
    }
    bool holds = false;
    for (const struct dirent *entry; !holds && (entry = readdir(accounts)) != NULL;) {
        holds = entry->d_name[0] != '.' && runner_status_has(directory, entry->d_name, condition);
    }
    closedir(accounts);
    return holds;
}

/* Only root can create an entry, and systemd makes each account the owner of its directory. */
bool runner_status_has_uid(const char *directory, uid_t uid)
{
    DIR *entries = opendir(directory);
    if (entries == NULL) {
        return false;
    }
    bool found = false;
    const struct dirent *entry;
    while (!found && (entry = readdir(entries)) != NULL) {
        struct stat info;
        found = entry->d_name[0] != '.' &&
                fstatat(dirfd(entries), entry->d_name, &info, AT_SYMLINK_NOFOLLOW) == 0 &&
                S_ISDIR(info.st_mode) && info.st_uid == uid;
    }
    closedir(entries);
    return found;
}
