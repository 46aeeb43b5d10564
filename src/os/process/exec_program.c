#include "os/process/exec_program.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

static const char *find_search_path(char **environment)
{
    for (char **variable = environment; *variable != NULL; variable++) {
        if (strncmp(*variable, "PATH=", strlen("PATH=")) == 0) {
            return *variable + strlen("PATH=");
        }
    }
    const char *own = getenv("PATH");
    return own != NULL ? own : "/bin:/usr/bin"; /* execvpe() default */
}

static bool has_marked_interpreter_line(const char *file)
{
    static const char marked[] = "\xEF\xBB\xBF#!";
    char start[sizeof marked - 1];
    const int fd = open(file, O_RDONLY | O_CLOEXEC);
    if (fd < 0) {
        return false;
    }
    const bool is_complete = read(fd, start, sizeof start) == sizeof start;
    close(fd);
    return is_complete && memcmp(start, marked, sizeof start) == 0;
}

/* file contains a slash, so execvpe() does not search. Unlike execve(), it passes a script without
 * "#!" to the shell. Neither modifies argv. */
static void exec_file(const char *file, const char *const *argv, char **environment)
{
    execve(file, (char *const *)(uintptr_t)argv, environment);
    if (errno == ENOENT) {
        errno = access(file, F_OK) == 0 ? EXEC_NO_INTERPRETER : ENOENT;
    } else if (errno == ENOEXEC) {
        if (has_marked_interpreter_line(file)) {
            errno = EXEC_BYTE_ORDER_MARK;
            return;
        }
        execvpe(file, (char *const *)(uintptr_t)argv, environment);
    }
}

void exec_program(const char *const *argv, char **environment)
{
    if (strchr(argv[0], '/') != NULL) {
        exec_file(argv[0], argv, environment);
        return;
    }
    char file[PATH_MAX];
    const size_t name_size = strlen(argv[0]) + 1;
    int result = ENOENT;
    /* Each round tries one element of the path, which is the first `size` bytes of dir. */
    for (const char *dir = find_search_path(environment);; dir++) {
        const size_t size = strcspn(dir, ":");
        const char *prefix = size > 0 ? dir : "."; /* An empty element means ".". */
        const size_t prefix_size = size > 0 ? size : 1;
        if (prefix_size + 1 + name_size <= sizeof file) {
            memcpy(file, prefix, prefix_size);
            file[prefix_size] = '/';
            memcpy(file + prefix_size + 1, argv[0], name_size);
            /* execvpe() would report EACCES for an inaccessible directory, even if the program is
             * not in it. */
            struct stat info;
            if (stat(file, &info) == 0 && !S_ISDIR(info.st_mode)) {
                exec_file(file, argv, environment);
                if (errno == EACCES || errno == EXEC_NO_INTERPRETER) {
                    result = errno; /* A later directory may have an executable file. */
                } else if (errno != ENOENT) {
                    return;
                }
            }
        }
        dir += size;
        if (*dir == '\0') {
            errno = result;
            return;
        }
    }
}
