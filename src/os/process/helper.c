#include "os/process/helper.h"

#include <fcntl.h>
#include <libgen.h>
#include <limits.h>
#include <stdbool.h>
#include <stdio.h>
#include <sys/auxv.h>
#include <sys/stat.h>
#include <unistd.h>

static bool is_trusted(int fd, uid_t owner)
{
    struct stat info;
    return fstat(fd, &info) == 0 && info.st_uid == owner &&
           (info.st_mode & (S_IWGRP | S_IWOTH)) == 0;
}

/* Opens the helper in base/relative, or returns -1. Ignores a file that a user other than owner
 * could have changed, or placed in a directory such as /tmp. */
static int open_in(const char *base, const char *relative, uid_t owner)
{
    char path[2 * PATH_MAX];
    snprintf(path, sizeof path, "%s/%s", base, relative);
    int dir_fd = open(path, O_PATH | O_DIRECTORY | O_CLOEXEC);
    if (dir_fd < 0) {
        return -1;
    }
    int fd = openat(dir_fd, MK_HELPER_NAME, O_PATH | O_NOFOLLOW | O_CLOEXEC);
    if (fd >= 0 && !(is_trusted(dir_fd, owner) && is_trusted(fd, owner))) {
        close(fd);
        fd = -1;
    }
    close(dir_fd);
    return fd;
}

int helper_open(void)
{
    char path[PATH_MAX] = "";
    struct stat binary;
    /* AT_SECURE is set for a binary with file capabilities, which the helper would not have. */
    if (getauxval(AT_SECURE) != 0 || stat("/proc/self/exe", &binary) != 0 ||
        readlink("/proc/self/exe", path, sizeof path - 1) <= 0) {
        return -1;
    }
    const char *base = dirname(path);
    int fd = open_in(base, "../libexec/moonkeeper", binary.st_uid);
    return fd >= 0 ? fd : open_in(base, ".", binary.st_uid);
}
