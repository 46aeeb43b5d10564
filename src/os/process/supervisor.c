/* The owner's side of a supervisor. */
#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#include "base/alloc.h"
#include "base/bytes.h"
#include "os/loop.h"
#include "os/process/cgroup.h"
#include "os/process/exec_program.h"
#include "os/process/helper.h"
#include "os/process/packet.h"
#include "os/process/proc.h"
#include "os/process/supervisor_internal.h"
#include "os/rlimits.h"

enum {
    STDIO = 3,
    KILL_TIMEOUT_MS = 2000, /* killed processes normally exit within milliseconds */
};

struct supervisor {
    _Atomic pid_t pid;                /* 0: reaped */
    int fd;                           /* socket for events and signals */
    struct supervisor_shared *shared; /* MAP_FAILED: none */
    struct supervisors *all;
    bool ended;     /* `last` is the final event */
    int timeout_ms; /* limit for each wait for killed processes */
    /* The runner's program is unaccounted for until a final event arrives or its cgroup is removed. */
    bool is_unconfirmed;
    int witness_fd;   /* see cgroup_open_witness(); -1: none */
    bool has_cleanup; /* has cleanup_argv, so the monitor stays until supervisor_free() */
    struct supervisor_event last; /* latest event */
    LIST_ENTRY(supervisor) link;
};

/* ---- shared parameters ----------------------------------------------------------------------- */

/* Returns true if a "NAME=value" variable has the name of `other`, which is a name or a
 * variable. */
static bool has_name(const char *variable, const char *other)
{
    size_t size = strcspn(other, "=");
    return strncmp(variable, other, size) == 0 && variable[size] == '=';
}

static bool is_replaced(const char *variable, const char *const *by)
{
    for (size_t i = 0; by[i] != NULL; i++) {
        if (has_name(variable, by[i])) {
            return true;
        }
    }
    return false;
}

static void add_string(struct buffer *strings, const char *text)
{
    buffer_add(strings, text, strlen(text) + 1);
}

/* Appends a NULL-terminated list, which may itself be NULL. Returns the number of strings. */
static size_t add_list(struct buffer *strings, const char *const *list)
{
    size_t count = 0;
    for (; list != NULL && list[count] != NULL; count++) {
        add_string(strings, list[count]);
    }
    return count;
}

static bool is_inherited(const char *variable, const struct supervisor_spec *spec)
{
    static const char prefix[] = "MOONKEEPER_";
    if (strncmp(variable, prefix, sizeof prefix - 1) == 0) {
        return false;
    }
    if (spec->detached && has_name(variable, "NOTIFY_SOCKET")) {
        return false;
    }
    return !is_replaced(variable, spec->environment);
}

/* Appends the inherited variables, unless a runner provides them, and then the added ones. The last
 * definition of a name wins. Returns the number of variables. */
static size_t add_environment(struct buffer *strings, const struct supervisor_spec *spec)
{
    size_t count = 0;
    const char *const *added = spec->environment;
    for (size_t i = 0; spec->runner == NULL && environ[i] != NULL; i++) {
        if (is_inherited(environ[i], spec)) {
            add_string(strings, environ[i]);
            count++;
        }
    }
    for (size_t i = 0; added[i] != NULL; i++) {
        if (!is_replaced(added[i], added + i + 1)) {
            add_string(strings, added[i]);
            count++;
        }
    }
    return count;
}

/* Creates shared memory and maps it at *out. Returns the memfd. On failure, returns -1 with errno
 * set, and *out is MAP_FAILED. */
static int map_new_memfd(size_t size_bytes, struct supervisor_shared **out)
{
    *out = MAP_FAILED;
    int fd = memfd_create("supervisor", MFD_CLOEXEC);
    if (fd < 0) {
        return -1;
    }
    if (ftruncate(fd, (off_t)size_bytes) == 0) {
        *out = mmap(NULL, size_bytes, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    }
    if (*out == MAP_FAILED) {
        int saved_errno = errno;
        close(fd);
        errno = saved_errno;
        return -1;
    }
    return fd;
}

/* Writes the parameters to shared memory, which is mapped at *out. Returns the memfd, or -1. mask
 * is the signal mask for a program that is not detached. */
static int create_shared(const struct supervisor_spec *spec, const sigset_t *mask,
                         struct supervisor_shared **out)
{
    struct supervisor_shared head = {.deadline_us = spec->deadline_us,
                                     .stop_us = spec->stop_us,
                                     .stop_signal = spec->stop_signal,
                                     .nice = spec->nice,
                                     .detached = spec->detached,
                                     .signals_group = spec->detached && !spec->signals_main_only,
                                     .drops_net_admin = spec->drops_net_admin,
                                     .keeps_oom_score = spec->keeps_oom_score,
                                     .restart = spec->restart,
                                     .has_cwd = spec->cwd != NULL,
                                     .has_runner = spec->runner != NULL,
                                     .has_input_path = spec->input_path != NULL,
                                     .is_opening_input = spec->input_path != NULL,
                                     .deferral = spec->deferral,
                                     .owner = getpid()};
    struct buffer strings = {0};
    head.arguments_count = add_list(&strings, spec->argv);
    head.environment_count = add_environment(&strings, spec);
    head.cleanup_argc = add_list(&strings, spec->cleanup_argv);
    add_string(&strings, spec->cwd != NULL ? spec->cwd : "");
    add_string(&strings, spec->runner != NULL ? spec->runner : "");
    add_string(&strings, spec->input_path != NULL ? spec->input_path : "");
    head.size_bytes = sizeof head + strings.size;
    if (spec->detached) {
        sigemptyset(&head.mask);
    } else {
        head.mask = *mask;
    }
    int fd = map_new_memfd(head.size_bytes, out);
    if (fd >= 0) {
        memcpy(*out, &head, sizeof head);
        memcpy((*out)->strings, strings.data, strings.size);
    }
    buffer_close(&strings);
    return fd;
}

/* ---- spawning -------------------------------------------------------------------------------- */

struct spawn_args {
    const struct supervisor_spec *spec;
    int fds[SUPERVISOR_FDS_END]; /* indexed by argv position; -1: none */
    char *argv[SUPERVISOR_ARGUMENTS + 1];
    int helper_fd; /* -1: none */
    struct supervisor_shared *shared;
};

/* Resets all dispositions, because ignored signals stay ignored across exec. */
static void reset_signals(void)
{
    for (int i = 1; i < NSIG; i++) {
        signal(i, SIG_DFL);
    }
}

/* Runs after vfork() with all signals blocked, so it must use only async-signal-safe calls. */
static void exec_supervisor(struct spawn_args *args)
{
    if (args->spec->detached) {
        reset_signals();
        close_range(STDERR_FILENO + 1, ~0u, CLOSE_RANGE_CLOEXEC);
    }
    for (int i = 0; args->spec->stdio != NULL && i < STDIO; i++) {
        dup2(args->spec->stdio[i], i);
    }
    /* Clear close-on-exec for the descriptors that the arguments name. */
    for (int i = SUPERVISOR_FDS_BEGIN; i < SUPERVISOR_FDS_END; i++) {
        fcntl(args->fds[i], F_SETFD, 0);
    }
    rlimits_restore();
    if (args->helper_fd >= 0) {
        fexecve(args->helper_fd, args->argv, environ);
    }
    /* This binary is the fallback if the helper is missing or cannot be executed. */
    execve("/proc/self/exe", args->argv, environ);
    args->shared->supervisor_errno = errno;
    _exit(EXIT_FAILURE);
}

/* Isolates vfork() in its own frame, because it can clobber the caller's registers. */
static __attribute__((noinline)) pid_t vfork_supervisor(struct spawn_args *args)
{
    pid_t pid = vfork(); /* NOLINT(clang-analyzer-security.insecureAPI.vfork) */
    if (pid == 0) {
        exec_supervisor(args); /* NOLINT(clang-analyzer-unix.Vfork) */
        _exit(EXIT_FAILURE);
    }
    return pid;
}

/* Moves a descriptor above the standard descriptors, which exec_supervisor() may overwrite. Returns
 * its new number, or -1. */
static int move_above_stdio(int fd)
{
    if (fd < 0 || fd > STDERR_FILENO) {
        return fd;
    }
    int moved = fcntl(fd, F_DUPFD_CLOEXEC, STDERR_FILENO + 1);
    close(fd);
    return moved;
}

/* Returns the value for supervisor_cleanup_limit_us(). It can be computed in advance: a lease is
 * renewed just before a command is registered, so later renewals do not leave the command more time
 * than it has now. */
static uint64_t cleanup_limit_us(const struct supervisor_spec *spec)
{
    if (spec->deferral.timeout_us == 0) {
        return 0;
    }
    struct clock_port clock = loop_clock();
    uint64_t now_us = clock_now_us(&clock);
    return process_cleanup_end_us(now_us, spec->deadline_us, spec->deferral.timeout_us) - now_us;
}

/* Returns the process ID of the supervisor, or -1 with errno set. */
static pid_t spawn_supervisor(const struct supervisor_spec *spec, int socket_fd, int shared_fd,
                              struct supervisor_shared *shared)
{
    char numbers[SUPERVISOR_FDS_END][16], limit[24];
    struct spawn_args args = {
        .spec = spec,
        .fds = {[SUPERVISOR_OWNER] = socket_fd,
                [SUPERVISOR_SHARED] = shared_fd,
                [SUPERVISOR_LOCK] = spec->lock_fd,
                [SUPERVISOR_SCOPES] = spec->scopes_fd != NULL ? *spec->scopes_fd : -1,
                [SUPERVISOR_CGROUP] = spec->cgroup_fd != NULL ? *spec->cgroup_fd : -1},
        .argv = {(char *)(uintptr_t)supervisor_name},
        .shared = shared};
    for (int i = SUPERVISOR_FDS_BEGIN; i < SUPERVISOR_FDS_END; i++) {
        snprintf(numbers[i], sizeof numbers[i], "%d", args.fds[i]);
        args.argv[i] = numbers[i];
    }
    snprintf(limit, sizeof limit, "%" PRIu64, cleanup_limit_us(spec));
    args.argv[SUPERVISOR_CLEANUP_LIMIT] = limit;
    /* A supervisor runs cleanup_argv with its own binary, which must be the complete one. */
    args.helper_fd = spec->cleanup_argv == NULL ? move_above_stdio(helper_open()) : -1;
    pid_t pid = vfork_supervisor(&args);
    if (args.helper_fd >= 0) {
        close(args.helper_fd);
    }
    int exec_errno = pid > 0 ? shared->supervisor_errno : 0;
    if (exec_errno != 0) {
        waitpid(pid, NULL, 0);
        errno = exec_errno;
        return -1;
    }
    return pid;
}

/* Creates the socket, the shared memory and the process. Returns false with errno set, and leaves
 * the release of s->fd and s->shared to supervisor_free(). */
static bool setup_and_spawn(struct supervisor *s, const struct supervisor_spec *spec,
                            const sigset_t *mask)
{
    int fds[2];
    if (socketpair(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0, fds) != 0) {
        return false;
    }
    s->fd = move_above_stdio(fds[0]);
    int theirs = move_above_stdio(fds[1]);
    int shared_fd = move_above_stdio(create_shared(spec, mask, &s->shared));
    s->pid = s->fd >= 0 && theirs >= 0 && shared_fd >= 0
                 ? spawn_supervisor(spec, theirs, shared_fd, s->shared)
                 : -1;
    int saved_errno = errno;
    close(theirs);
    close(shared_fd);
    errno = saved_errno;
    return s->pid > 0;
}

enum err supervisor_start(struct supervisors *all, const struct supervisor_spec *spec,
                          struct supervisor **out, struct errmsg *errmsg)
{
    /* Check that close_range() works, because a supervisor relies on it and cannot report its
     * failure. The range contains no descriptor. */
    if (close_range(~0u, ~0u, CLOSE_RANGE_CLOEXEC) != 0) {
        *out = NULL;
        return err_format(errmsg, ERR_IO,
                          "cannot run %s: close_range: %s; use Linux 5.14 or later, and allow "
                          "this system call in any seccomp profile",
                          spec->argv[0], strerror(errno));
    }
    struct supervisor *s = NEW(struct supervisor);
    *s = (struct supervisor){.fd = -1,
                             .witness_fd = -1,
                             .timeout_ms = spec->never_waits ? 0 : KILL_TIMEOUT_MS,
                             .shared = MAP_FAILED,
                             .all = all,
                             .has_cleanup = spec->cleanup_argv != NULL};
    LIST_INSERT_HEAD(all, s, link);
    prctl(PR_SET_CHILD_SUBREAPER, 1);
    /* Until it calls exec, the child shares the memory of this process, so it must not run a signal
     * handler. The supervisor also relies on inheriting this mask. */
    sigset_t every, before;
    sigfillset(&every);
    pthread_sigmask(SIG_SETMASK, &every, &before);
    bool started = setup_and_spawn(s, spec, &before);
    int saved_errno = errno;
    *out = started ? s : NULL;
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    if (!started) {
        s->pid = 0;
        supervisor_free(s);
        return err_format(errmsg, ERR_IO, "cannot run %s: cannot start its supervisor: %s",
                          spec->argv[0], strerror(saved_errno));
    }
    return ERR_OK;
}

/* ---- monitoring ------------------------------------------------------------------------------ */

pid_t supervisor_pid(const struct supervisor *s)
{
    return s->pid;
}

int supervisor_fd(const struct supervisor *s)
{
    return s->fd;
}

/* Result of a scan for the orphans of killed supervisors. */
struct orphans {
    const struct supervisors *known;
    pid_t found;   /* any orphan, or 0 */
    bool rejected; /* kill() failed with EPERM */
};

/* Kills a child of this process with its descendants, unless it belongs to a known supervisor. */
static void kill_orphan(void *ctx, pid_t pid)
{
    struct orphans *orphans = ctx;
    const struct supervisor *s;
    LIST_FOREACH (s, orphans->known, link) {
        if (s->pid == pid || s->shared->standby_pid == pid) {
            return;
        }
    }
    orphans->found = pid;
    orphans->rejected = kill(pid, SIGKILL) != 0 && errno == EPERM;
    process_kill_descendants(pid);
    waitpid(pid, NULL, WNOHANG); /* The next scan finds its reparented children. */
}

static struct orphans kill_orphans(const struct supervisors *all)
{
    struct orphans orphans = {.known = all};
    process_each_child(getpid(), kill_orphan, &orphans);
    return orphans;
}

bool supervisor_kill_orphans(const struct supervisors *all)
{
    return kill_orphans(all).found != 0;
}

/* Kills orphans until none remain or the timeout expires. Records any survivor in event. */
static void wait_for_orphans(const struct supervisor *s, struct supervisor_event *event)
{
    struct clock_port clock = loop_clock();
    uint64_t deadline_us = clock_now_us(&clock) + (uint64_t)s->timeout_ms * 1000;
    struct orphans orphans;
    while ((orphans = kill_orphans(s->all)).found != 0 && clock_now_us(&clock) < deadline_us) {
        poll(NULL, 0, 1);
    }
    event->pid = orphans.found;
    event->errnum = orphans.rejected ? EPERM : 0;
    process_name(orphans.found, event->name);
}

/* Sends SIGCONT in case the supervisor was stopped. */
static void wake(const struct supervisor *s)
{
    if (s->pid > 0) {
        kill(s->pid, SIGCONT);
    }
}

/* Gives the monitor of a killed supervisor time to kill the tree, and then kills the monitor;
 * survivors are reparented to this process. Returns false, without reaping the monitor, if a
 * process is waiting to run cleanup_argv. */
static bool reap_after_kill(const struct supervisor *s)
{
    for (int ms = 0; s->shared->standby_pid == 0 && ms < s->timeout_ms; ms++) {
        if (waitpid(s->pid, NULL, WNOHANG) != 0) {
            return true;
        }
        poll(NULL, 0, 1);
    }
    if (s->shared->standby_pid == 0) {
        kill(s->pid, SIGKILL);
    }
    if (s->shared->standby_pid != 0) { /* The monitor can set this at any time. */
        return false;
    }
    waitpid(s->pid, NULL, 0);
    return true;
}

/* Handles a socket that has closed without a final event, which means that the supervisor was killed.
 * Cleans up after it, and puts a final event in s->last. */
static void end_after_kill(struct supervisor *s)
{
    wake(s);
    if (reap_after_kill(s)) {
        s->pid = 0;
    }
    s->ended = true;
    s->last = (struct supervisor_event){.kind = SUPERVISOR_EXITED, .status = SIGKILL};
    wait_for_orphans(s, &s->last);
}

/* Handles a final event. Reaps the monitor, unless it is waiting to run cleanup_argv. */
static void end_after_final_event(struct supervisor *s)
{
    s->is_unconfirmed = false;
    wake(s);
    if (!s->has_cleanup) {
        waitpid(s->pid, NULL, 0);
        s->pid = 0;
    }
    s->ended = true;
}

/* Receives an event into s->last and returns its size, 0 at EOF, or -1. */
static ssize_t receive_event(struct supervisor *s)
{
    struct packet_fds fds;
    ssize_t got = packet_receive(s->fd, &s->last, sizeof s->last, &fds);
    /* Before its program starts, a proxy sends one byte with the witness of the cgroup. EMSGSIZE
     * means that this process had no descriptor left for the witness. */
    const bool is_witness = got == 1 || (got < 0 && errno == EMSGSIZE);
    if (is_witness) {
        s->is_unconfirmed = true;
        s->witness_fd = fds.count > 0 ? fds.items[0] : -1;
        got = packet_receive(s->fd, &s->last, sizeof s->last, &fds);
    }
    return got;
}

bool supervisor_read(struct supervisor *s, struct supervisor_event *out)
{
    if (!s->ended) {
        ssize_t got = receive_event(s);
        if (got < 0) {
            return false;
        }
        if (got != (ssize_t)sizeof s->last) {
            end_after_kill(s);
        } else if (s->last.kind == SUPERVISOR_EXITED || s->last.kind == SUPERVISOR_FAILED) {
            end_after_final_event(s);
        }
    }
    *out = s->last;
    return true;
}

bool supervisor_has_survivors(struct supervisor *s)
{
    if (s->is_unconfirmed && cgroup_is_removed(s->witness_fd)) {
        s->is_unconfirmed = false;
    }
    const bool has_left_orphans = s->last.pid != 0; /* wait_for_orphans() has given up */
    return s->is_unconfirmed || (has_left_orphans && supervisor_kill_orphans(s->all));
}

void supervisor_signal(struct supervisor *s, int number)
{
    uint8_t byte = (uint8_t)number;
    send(s->fd, &byte, sizeof byte, MSG_NOSIGNAL | MSG_DONTWAIT);
    wake(s);
}

void supervisor_set_deadline(struct supervisor *s, uint64_t deadline_us)
{
    uint64_t before = atomic_exchange(&s->shared->deadline_us, deadline_us);
    if (deadline_us < before) { /* An extension is noticed when the old deadline fires. */
        supervisor_signal(s, 0);
    }
}

void supervisor_kill(struct supervisor *s)
{
    shutdown(s->fd, SHUT_WR);
    if (s->pid > 0) {
        s->shared->is_canceled = true;
        /* A supervisor that is still opening its input file may be blocked. It can safely be
         * killed, because it has neither a monitor nor any other child yet. */
        if (atomic_exchange(&s->shared->is_opening_input, false)) {
            kill(s->pid, SIGKILL);
        }
    }
    wake(s);
}

void supervisor_free(struct supervisor *s)
{
    if (s == NULL) {
        return;
    }
    if (s->shared != MAP_FAILED) {
        s->shared->cleanup_done = true; /* Otherwise, a closed socket means that the owner died. */
    }
    if (s->fd >= 0) {
        supervisor_kill(s);
        close(s->fd);
    }
    if (s->witness_fd >= 0) {
        close(s->witness_fd);
    }
    if (s->shared != MAP_FAILED) {
        /* The process that stands by for cleanup_argv exits when it sees cleanup_done. */
        pid_t standby = s->pid > 0 ? s->pid : s->shared->standby_pid;
        if (s->has_cleanup && s->ended && standby > 0) {
            kill(standby, SIGCONT);
            waitpid(standby, NULL, 0);
        }
        munmap(s->shared, s->shared->size_bytes);
    }
    LIST_REMOVE(s, link);
    free(s);
}

enum err supervisor_failure(const struct supervisor_event *event, const char *program,
                            const char *cwd, struct errmsg *errmsg)
{
    enum err e = event->errnum == ENOENT ? ERR_NOT_FOUND : ERR_IO;
    if (event->cwd) {
        return err_format(errmsg, e, "cannot run %s: cannot enter %s: %s", program, cwd,
                          strerror(event->errnum));
    }
    if (event->input) {
        return err_format(errmsg, e, "cannot run %s: cannot open its input file: %s", program,
                          event->errnum != 0 ? strerror(event->errnum) : "not a regular file");
    }
    if (event->errnum == EXEC_NO_INTERPRETER) {
        return err_format(errmsg, ERR_NOT_FOUND,
                          "cannot run %s: its interpreter does not exist; check the #! line, and "
                          "convert CRLF line ends to LF",
                          program);
    }
    if (event->errnum == EXEC_BYTE_ORDER_MARK) {
        return err_format(errmsg, e,
                          "cannot run %s: a byte order mark hides its #! line; save it without "
                          "the mark, and with LF line ends",
                          program);
    }
    bool is_looked_up = event->errnum == ENOENT && strchr(program, '/') == NULL;
    return err_format(errmsg, e, "cannot run %s: %s%s", program, strerror(event->errnum),
                      is_looked_up ? " (not found in PATH)" : "");
}
