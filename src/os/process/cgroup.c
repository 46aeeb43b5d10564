#include "os/process/cgroup.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/magic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/vfs.h>
#include <unistd.h>

enum { DEPTH_MAX = 16 }; /* levels of nested cgroups that are removed */

static int open_directory(int parent_fd, const char *name)
{
    return openat(parent_fd, name, O_RDONLY | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC);
}

bool cgroup_is_file(int fd)
{
    struct statfs info;
    return fstatfs(fd, &info) == 0 && info.f_type == CGROUP2_SUPER_MAGIC;
}

/* Reads the path of this process's cgroup, which starts with a slash. */
static bool read_own_path(char out[PATH_MAX])
{
    FILE *file = fopen("/proc/self/cgroup", "re");
    if (file == NULL) {
        return false;
    }
    /* The line for version 2 has the form "0::PATH". */
    char line[PATH_MAX];
    bool is_found = false;
    while (!is_found && fgets(line, sizeof line, file) != NULL) {
        is_found = strncmp(line, "0::/", 4) == 0;
    }
    fclose(file);
    if (is_found) {
        snprintf(out, PATH_MAX, "%.*s", (int)strcspn(line + 3, "\n"), line + 3);
    }
    return is_found;
}

int cgroup_open_unit(void)
{
    static const char *const mounts[] = {"/sys/fs/cgroup", "/sys/fs/cgroup/unified"};
    char own[PATH_MAX], path[2 * PATH_MAX];
    if (!read_own_path(own)) {
        return -1;
    }
    char *last = strrchr(own, '/');
    /* systemd runs ExecStopPost= in a child of the unit's cgroup. */
    if (strcmp(last, "/.control") == 0) {
        *last = 0;
    }
    for (size_t i = 0; i < sizeof mounts / sizeof mounts[0]; i++) {
        snprintf(path, sizeof path, "%s%s", mounts[i], own);
        int fd = open_directory(AT_FDCWD, path);
        if (fd >= 0 && cgroup_is_file(fd)) {
            return fd;
        }
        if (fd >= 0) {
            close(fd);
        }
    }
    return -1;
}

int cgroup_create(int parent_fd, const char *name)
{
    if (mkdirat(parent_fd, name, 0755) != 0) {
        return -1;
    }
    int fd = open_directory(parent_fd, name);
    if (fd >= 0 && faccessat(fd, "cgroup.kill", W_OK, 0) == 0) {
        return fd;
    }
    int errnum = fd >= 0 ? ENOTSUP : errno;
    if (fd >= 0) {
        close(fd);
    }
    unlinkat(parent_fd, name, AT_REMOVEDIR);
    errno = errnum;
    return -1;
}

bool cgroup_join(int fd)
{
    int procs_fd = openat(fd, "cgroup.procs", O_WRONLY | O_CLOEXEC);
    if (procs_fd < 0) {
        return false;
    }
    bool is_written = write(procs_fd, "0", 1) == 1; /* PID 0 stands for the writer. */
    close(procs_fd);
    return is_written;
}

int cgroup_open_kill(int fd)
{
    return fd >= 0 ? openat(fd, "cgroup.kill", O_WRONLY | O_CLOEXEC) : -1;
}

void cgroup_write_kill(int kill_fd)
{
    if (kill_fd >= 0) {
        ssize_t written = write(kill_fd, "1", 1);
        (void)written; /* Callers repeat the kill while processes remain. */
    }
}

void cgroup_kill(int fd)
{
    int kill_fd = cgroup_open_kill(fd);
    if (kill_fd >= 0) {
        cgroup_write_kill(kill_fd);
        close(kill_fd);
    }
}

void cgroup_each_other_process(int fd, process_visit_fn *visit, void *ctx)
{
    int list_fd = openat(fd, "cgroup.procs", O_RDONLY | O_CLOEXEC);
    FILE *list = list_fd >= 0 ? fdopen(list_fd, "r") : NULL;
    if (list == NULL) {
        if (list_fd >= 0) {
            close(list_fd);
        }
        return;
    }
    for (char line[32]; fgets(line, sizeof line, list) != NULL;) {
        pid_t pid = (pid_t)strtol(line, NULL, 10); /* 0 if it is outside this PID namespace */
        if (pid > 0 && pid != getpid()) {
            visit(ctx, pid);
        }
    }
    fclose(list);
}

int cgroup_open_witness(int fd)
{
    return openat(fd, "cgroup.events", O_RDONLY | O_CLOEXEC);
}

bool cgroup_is_removed(int witness_fd)
{
    char byte;
    return pread(witness_fd, &byte, 1, 0) < 0 && errno == ENODEV;
}

bool cgroup_is_empty(int witness_fd)
{
    char text[128] = "";
    ssize_t got = pread(witness_fd, text, sizeof text - 1, 0);
    return got < 0 ? errno == ENODEV : strstr(text, "populated 0") != NULL;
}

bool cgroup_is_populated(int fd)
{
    if (fd < 0) {
        return false;
    }
    int witness_fd = cgroup_open_witness(fd);
    bool is_empty = cgroup_is_empty(witness_fd);
    if (witness_fd >= 0) {
        close(witness_fd);
    }
    return !is_empty;
}

/* Removes an empty cgroup, together with any nested cgroups that its program has created. */
static void remove_tree(int parent_fd, const char *name, int depth)
{
    if (unlinkat(parent_fd, name, AT_REMOVEDIR) == 0 || depth == DEPTH_MAX) {
        return;
    }
    int fd = open_directory(parent_fd, name);
    DIR *directory = fd >= 0 ? fdopendir(fd) : NULL;
    if (directory == NULL) {
        if (fd >= 0) {
            close(fd);
        }
        return;
    }
    for (const struct dirent *entry; (entry = readdir(directory)) != NULL;) {
        if (entry->d_type == DT_DIR && strcmp(entry->d_name, ".") != 0 &&
            strcmp(entry->d_name, "..") != 0) {
            remove_tree(fd, entry->d_name, depth + 1);
        }
    }
    closedir(directory);
    unlinkat(parent_fd, name, AT_REMOVEDIR);
}

bool cgroup_destroy(int parent_fd, const char *name)
{
    int fd = open_directory(parent_fd, name);
    if (fd < 0) {
        return errno == ENOENT;
    }
    bool was_empty = !cgroup_is_populated(fd);
    if (was_empty) {
        remove_tree(parent_fd, name, 0);
    } else {
        cgroup_kill(fd);
    }
    close(fd);
    return was_empty;
}
