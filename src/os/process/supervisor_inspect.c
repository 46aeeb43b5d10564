/* Recognizes supervisors through /proc, for callers that do not own them; see supervisor.h. */
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "os/process/proc.h"
#include "os/process/supervisor_internal.h"

/* Reads the start of a file and returns its size, or 0 on failure. The last byte of out is left
 * unchanged, so a zeroed buffer stays terminated. */
static size_t read_prefix(const char *path, char *out, size_t capacity)
{
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    ssize_t got = fd >= 0 ? read(fd, out, capacity - 1) : 0;
    if (fd >= 0) {
        close(fd);
    }
    return got > 0 ? (size_t)got : 0;
}

bool supervisor_is_running_as(pid_t pid)
{
    char name[PROCESS_NAME_MAX];
    process_name(pid, name);
    return strcmp(name, supervisor_name) == 0;
}

uint64_t supervisor_cleanup_limit_us(pid_t pid)
{
    char path[64], arguments[256] = "";
    snprintf(path, sizeof path, "/proc/%d/cmdline", (int)pid);
    size_t size = read_prefix(path, arguments, sizeof arguments), at = 0;
    /* Skip the arguments that precede the limit. Each ends with a NUL. */
    for (int i = 0; i < SUPERVISOR_CLEANUP_LIMIT && at < size; i++) {
        at += strlen(arguments + at) + 1;
    }
    bool has_limit = strcmp(arguments, supervisor_name) == 0 && at < size;
    return has_limit ? strtoull(arguments + at, NULL, 10) : 0;
}

/* Identifies a supervisor by its command line. Until it calls exec, it has the command line of the
 * node, which is also the command line of the calling guardian. */
static bool is_supervisor(pid_t pid)
{
    char path[64], theirs[256] = "", ours[256] = "";
    snprintf(path, sizeof path, "/proc/%d/cmdline", (int)pid);
    size_t size = read_prefix(path, theirs, sizeof theirs);
    return strcmp(theirs, supervisor_name) == 0 ||
           (size == read_prefix("/proc/self/cmdline", ours, sizeof ours) &&
            memcmp(theirs, ours, size) == 0);
}

static void kill_unless_supervisor(void *ctx, pid_t pid)
{
    (void)ctx;
    if (!is_supervisor(pid)) {
        kill(pid, SIGKILL);
        process_kill_descendants(pid);
    }
}

void supervisor_kill_node_orphans(pid_t node)
{
    process_each_child(node, kill_unless_supervisor, NULL);
}
