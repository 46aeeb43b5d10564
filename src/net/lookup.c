#include "net/lookup.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <signal.h>
#include <sys/prctl.h>
#include <unistd.h>

/* Written to the pipe atomically. */
struct result {
    enum err err;
    struct address_list found;
    struct errmsg errmsg;
};
_Static_assert(sizeof(struct result) <= PIPE_BUF, "the result must fit in one atomic pipe write");

static _Noreturn void run_lookup_child(const struct address *a, lookup_fn *resolve, int pipe_fd,
                                       pid_t parent)
{
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    if (getppid() != parent) { /* The parent exited before the signal was armed. */
        _exit(1);
    }
    alarm(LOOKUP_TIMEOUT_S);
    /* The child must not keep its parent's sockets or locks open. With the pipe moved to the lowest
     * descriptor, one call closes all the others. */
    dup2(pipe_fd, STDIN_FILENO);
    close_range(STDIN_FILENO + 1, ~0u, 0);
    struct result result = {0};
    result.err = resolve(a, &result.found, &result.errmsg);
    _exit(write(STDIN_FILENO, &result, sizeof result) == (ssize_t)sizeof result ? 0 : 1);
}

int lookup_start(const struct address *a, lookup_fn *resolve)
{
    int fds[2];
    if (pipe2(fds, O_CLOEXEC | O_NONBLOCK) != 0) {
        return -1;
    }
    pid_t parent = getpid();
    pid_t child = fork();
    if (child == 0) {
        run_lookup_child(a, resolve, fds[1], parent);
    }
    int saved_errno = errno;
    close(fds[1]);
    if (child < 0) {
        close(fds[0]);
        errno = saved_errno;
        return -1;
    }
    return fds[0];
}

enum err lookup_result(int fd, struct address_list *out, struct errmsg *errmsg)
{
    struct result result;
    if (read(fd, &result, sizeof result) != (ssize_t)sizeof result) {
        return err_format(errmsg, ERR_UNREACHABLE, "host name lookup was interrupted");
    }
    *out = result.found;
    if (result.err != ERR_OK) {
        return err_format(errmsg, result.err, "%s", result.errmsg.text);
    }
    return ERR_OK;
}
