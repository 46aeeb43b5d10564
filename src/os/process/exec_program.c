#include "os/process/exec_program.h"

#include <errno.h>
#include <limits.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

/* Returns true if an accessible PATH directory contains the file. */
static bool is_in_path(const char *name)
{
    const char *dir = getenv("PATH");
    if (dir == NULL) {
        dir = "/bin:/usr/bin"; /* execvpe() default */
    }
    char file[PATH_MAX];
    size_t name_size = strlen(name) + 1;
    for (;; dir++) {
        size_t size = strcspn(dir, ":"); /* An empty element means the current directory. */
        if (size + 1 + name_size <= sizeof file) {
            memcpy(file, dir, size);
            file[size] = '/';
            memcpy(file + size + (size > 0), name, name_size);
            struct stat info;
            if (stat(file, &info) == 0 && !S_ISDIR(info.st_mode)) {
                return true;
            }
        }
        dir += size;
        if (*dir == '\0') {
            return false;
        }
    }
}

void exec_program(const char *const *argv, char **environment)
{
    /* execvpe() does not modify argv. */
    execvpe(argv[0], (char *const *)(uintptr_t)argv, environment);
    int saved_errno = errno;
    bool is_path_error = saved_errno == EACCES || saved_errno == ENOTDIR;
    if (is_path_error && strchr(argv[0], '/') == NULL && !is_in_path(argv[0])) {
        saved_errno = ENOENT;
    }
    errno = saved_errno;
}
