#include "os/process/bounded_call.h"

#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/wait.h>
#include <unistd.h>

enum { READ_BYTES = 65536 };

static _Noreturn void run_child(bounded_fn *fn, const void *argument, unsigned cpu_time_s, int fd)
{
    /* When the soft and hard limits are equal, the kernel sends SIGKILL instead of SIGXCPU. The
     * call fails only if a lower limit already applies. */
    setrlimit(RLIMIT_CPU, &(struct rlimit){.rlim_cur = cpu_time_s, .rlim_max = cpu_time_s});
    struct buffer out = {0};
    fn(argument, &out);
    FILE *file = fdopen(fd, "w");
    bool is_sent = file != NULL && fwrite(out.data, 1, out.size, file) == out.size;
    _exit(is_sent && fclose(file) == 0 ? EXIT_SUCCESS : EXIT_FAILURE);
}

static void read_until_closed(int fd, struct buffer *out)
{
    ssize_t size;
    while ((size = TEMP_FAILURE_RETRY(read(fd, buffer_reserve(out, READ_BYTES), READ_BYTES))) > 0) {
        out->size += (size_t)size;
    }
}

enum err bounded_call(bounded_fn *fn, const void *argument, unsigned cpu_time_s, struct buffer *out,
                      struct errmsg *errmsg)
{
    int fds[2];
    if (pipe2(fds, O_CLOEXEC) != 0) {
        return err_format(errmsg, ERR_IO, "cannot create a pipe: %s", strerror(errno));
    }
    const pid_t pid = fork();
    const int fork_error = errno;
    if (pid == 0) {
        close(fds[0]);
        run_child(fn, argument, cpu_time_s, fds[1]);
    }
    close(fds[1]);
    read_until_closed(fds[0], out); /* Returns at once if fork() has failed. */
    close(fds[0]);
    if (pid < 0) {
        return err_format(errmsg, ERR_IO, "cannot start a process: %s", strerror(fork_error));
    }
    int status = 0;
    TEMP_FAILURE_RETRY(waitpid(pid, &status, 0));
    if (WIFSIGNALED(status) && WTERMSIG(status) == SIGKILL) {
        return err_format(errmsg, ERR_TIMEOUT, "CPU time limit of %u s exceeded", cpu_time_s);
    }
    return status == 0 ? ERR_OK : err_format(errmsg, ERR_IO, "the child process has failed");
}
