#include "os/process/child.h"

#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>

#include <event2/event.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/bytes.h"
#include "os/process/pidfd.h"

enum { LINE_BYTES_MAX = 1 << 16, EXIT_CANNOT_RUN = 127 };

/* ---- watching ------------------------------------------------------------------------------- */

struct process_watch {
    int fd;
    struct event *event;
    void (*exit_cb)(void *ctx);
    void *ctx;
};

static void on_pidfd_ready(evutil_socket_t fd, short what, void *ctx)
{
    (void)fd, (void)what;
    struct process_watch *w = ctx;
    w->exit_cb(w->ctx);
}

struct process_watch *process_watch_new(struct loop *loop, pid_t pid, void (*exit_cb)(void *ctx),
                                        void *ctx)
{
    int fd = pidfd_of(pid);
    if (fd < 0) {
        return NULL;
    }
    struct process_watch *w = NEW(struct process_watch);
    *w = (struct process_watch){.fd = fd, .exit_cb = exit_cb, .ctx = ctx};
    w->event = event_new(loop_base(loop), fd, EV_READ, on_pidfd_ready, w);
    ASSERT(w->event != NULL);
    event_add(w->event, NULL);
    return w;
}

void process_watch_free(struct process_watch *w)
{
    if (w != NULL) {
        event_free(w->event);
        close(w->fd);
        free(w);
    }
}

void process_kill_and_wait(pid_t pid)
{
    enum { TIMEOUT_MS = 2000 };
    struct pollfd pidfd = {.fd = pidfd_of(pid), .events = POLLIN};
    if (pidfd.fd >= 0) {
        pidfd_kill(pidfd.fd, SIGKILL);
        poll(&pidfd, 1, TIMEOUT_MS);
        close(pidfd.fd);
    }
}

pid_t process_first_child(pid_t parent)
{
    char path[64];
    int child = 0;
    snprintf(path, sizeof path, "/proc/%d/task/%d/children", (int)parent, (int)parent);
    FILE *file = fopen(path, "re");
    if (file != NULL) {
        if (fscanf(file, "%d", &child) != 1) {
            child = 0;
        }
        fclose(file);
    }
    return child;
}

/* ---- output --------------------------------------------------------------------------------- */

struct child {
    pid_t pid; /* 0: reaped */
    void (*on_line)(void *ctx, const char *text);
    void (*on_exit)(void *ctx, int status);
    void *ctx;
    int output; /* read end of the pipe for stdout and stderr */
    struct event *readable;
    struct process_watch *watch;
    struct buffer partial; /* output after the last complete line */
};

/* Passes on the complete lines. An incomplete line is discarded if it exceeds LINE_BYTES_MAX. */
static void dispatch_lines(struct child *c)
{
    uint8_t *end;
    size_t consumed = 0;
    while (consumed < c->partial.size &&
           (end = memchr(c->partial.data + consumed, '\n', c->partial.size - consumed)) != NULL) {
        *end = 0;
        c->on_line(c->ctx, (const char *)c->partial.data + consumed);
        consumed = (size_t)(end - c->partial.data) + 1;
    }
    buffer_consume(&c->partial, consumed);
    if (c->partial.size > LINE_BYTES_MAX) {
        buffer_clear(&c->partial);
    }
}

/* Reads all available output. */
static void read_output(struct child *c)
{
    uint8_t text[8192];
    ssize_t got;
    while ((got = read(c->output, text, sizeof text)) > 0) {
        buffer_add(&c->partial, text, (size_t)got);
        dispatch_lines(c);
    }
    if (got == 0) {
        event_del(c->readable);
    }
}

static void on_output(evutil_socket_t fd, short what, void *ctx)
{
    (void)fd, (void)what;
    read_output(ctx);
}

/* ---- lifecycle ------------------------------------------------------------------------------- */

static void on_child_exit(void *ctx)
{
    struct child *c = ctx;
    int status = 0;
    if (waitpid(c->pid, &status, 0) != c->pid) {
        return;
    }
    c->pid = 0;
    read_output(c);
    c->on_exit(c->ctx, status);
}

/* Returns the environment without MOONKEEPER_* variables. The caller frees the array, whose strings
 * are borrowed. */
static char **clean_environment(void)
{
    static const char prefix[] = "MOONKEEPER_";
    size_t count = 0;
    while (environ[count] != NULL) {
        count++;
    }
    char **kept = alloc_zeroed(count + 1, sizeof *kept);
    size_t at = 0;
    for (size_t i = 0; i < count; i++) {
        if (strncmp(environ[i], prefix, sizeof prefix - 1) != 0) {
            kept[at++] = environ[i];
        }
    }
    return kept;
}

static _Noreturn void exec_child(const char *const *argv, char **environment, int output,
                                 pid_t parent)
{
    /* The signal is not sent if the parent has exited before this call, hence the check. */
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    if (getppid() != parent) {
        _exit(EXIT_FAILURE);
    }
    setpgid(0, 0);
    sigset_t none;
    sigemptyset(&none);
    sigprocmask(SIG_SETMASK, &none, NULL);
    dup2(output, STDOUT_FILENO);
    dup2(output, STDERR_FILENO);
    int null_fd = open("/dev/null", O_RDONLY | O_CLOEXEC);
    if (null_fd >= 0 && dup2(null_fd, STDIN_FILENO) >= 0) {
        close_range(STDERR_FILENO + 1, ~0u, 0);
        /* execve() does not modify argv. */
        execve(argv[0], (char *const *)(uintptr_t)argv, environment);
    }
    fprintf(stderr, "cannot run %s: %s\n", argv[0], strerror(errno));
    fflush(stderr);
    _exit(EXIT_CANNOT_RUN);
}

enum err child_start(struct loop *loop, const struct child_options *options, struct child **out,
                     struct errmsg *errmsg)
{
    int ends[2];
    if (pipe2(ends, O_CLOEXEC) != 0) {
        return err_format(errmsg, ERR_IO, "cannot create a pipe: %s", strerror(errno));
    }
    fcntl(ends[0], F_SETFL, O_NONBLOCK);
    char **environment = clean_environment();
    pid_t self = getpid();
    fflush(NULL); /* The child must not inherit buffered output. */
    pid_t pid = fork();
    if (pid == 0) {
        exec_child(options->argv, environment, ends[1], self);
    }
    int saved_errno = errno;
    free(environment);
    close(ends[1]);
    if (pid < 0) {
        close(ends[0]);
        return err_format(errmsg, ERR_IO, "cannot fork: %s", strerror(saved_errno));
    }
    struct child *c = NEW(struct child);
    *c = (struct child){.pid = pid,
                        .on_line = options->on_line,
                        .on_exit = options->on_exit,
                        .ctx = options->ctx,
                        .output = ends[0]};
    c->readable = event_new(loop_base(loop), c->output, EV_READ | EV_PERSIST, on_output, c);
    ASSERT(c->readable != NULL);
    event_add(c->readable, NULL);
    c->watch = process_watch_new(loop, pid, on_child_exit, c);
    if (c->watch == NULL) {
        saved_errno = errno;
        child_free(c);
        return err_format(errmsg, ERR_IO, "cannot watch a child: %s", strerror(saved_errno));
    }
    *out = c;
    return ERR_OK;
}

void child_free(struct child *c)
{
    if (c == NULL) {
        return;
    }
    if (c->pid != 0) {
        kill(c->pid, SIGKILL);
        waitpid(c->pid, NULL, 0);
    }
    process_watch_free(c->watch);
    event_free(c->readable);
    close(c->output);
    buffer_close(&c->partial);
    free(c);
}

pid_t child_pid(const struct child *c)
{
    return c->pid;
}
