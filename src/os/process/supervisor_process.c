/* The process that supervisor_start() executes. It becomes a proxy, waits to run a cleanup command,
 * or forks into a monitor and the supervisor proper; see run() and supervisor.h. */
#include <errno.h>
#include <fcntl.h>
#include <linux/capability.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#include "base/alloc.h"
#include "base/min.h"
#include "os/loop.h"
#include "os/process/cgroup.h"
#include "os/process/exec_program.h"
#include "os/process/memory_lock.h"
#include "os/process/proc.h"
#include "os/process/scopes.h"
#include "os/process/supervisor_internal.h"
#include "os/process/waker.h"

const char supervisor_name[] = "mk-supervisor";

enum { RESTART_DELAY_US = 1000000 }; /* gives descendants time to exit before a restart */

/* To the OOM killer, a program appears larger by half of the host's memory. The systemd units lower
 * their own score by the same amount, so that programs rank like the host's other processes. */
enum { OOM_SCORE_INCREMENT = 500, OOM_SCORE_MAX = 1000 };
static const char oom_score_path[] = "/proc/self/oom_score_adj";

/* The program's stdio and cgroup are saved in these descriptors; see detach_from_owner(). */
enum { STDIO_COUNT = 3, SAVED_STDIO_FD = 3, CGROUP_FD = SAVED_STDIO_FD + STDIO_COUNT };

struct supervisor_state {
    struct supervisor_shared *shared;
    char **argv, **environment, **cleanup_argv, *cwd, *runner, *input_path;
    int owner_fd;
    int cgroup_fd;      /* -1: none */
    char oom_score[24]; /* the program's oom_score_adj; empty: inherited */
    struct waker waker;
    pid_t monitor;        /* original parent */
    int tty_signal;       /* pending terminal signal, or 0 */
    pid_t program;        /* 0 after exit */
    uint64_t exited_us;   /* time of the program's exit */
    bool terminating;     /* termination requested; do not restart */
    bool has_saved_stdio; /* detach_from_owner() has run */
    bool canceled;        /* the owner canceled or exited */
    uint64_t stop_by_us;  /* SIGKILL time for leftover processes; UINT64_MAX if unset */
    uint64_t killed_us;   /* time of the first SIGKILL to the tree; 0: not yet */
    bool stuck_reported;
    struct supervisor_event exit_event; /* filled in along the way, and sent by report_exit() */
};

static uint64_t now_us(void)
{
    struct clock_port clock = loop_clock();
    return clock_now_us(&clock);
}

static void send_event(const struct supervisor_state *s, const struct supervisor_event *event)
{
    send(s->owner_fd, event, sizeof *event, MSG_NOSIGNAL);
}

/* ---- the program ---------------------------------------------------------------------------- */

/* Saves a terminal signal that arrived before the program joined the owner's process group. */
static void save_tty_signal(struct supervisor_state *s)
{
    const struct timespec no_wait = {0};
    siginfo_t info;
    sigset_t tty_signal;
    sigemptyset(&tty_signal);
    sigaddset(&tty_signal, SIGINT);
    sigaddset(&tty_signal, SIGQUIT);
    if (!s->shared->detached && sigtimedwait(&tty_signal, &info, &no_wait) > 0 &&
        info.si_code == SI_KERNEL) {
        s->tty_signal = info.si_signo;
    }
}

/* Reports an error from the child of vfork(), and exits. */
static void fail_child(const struct supervisor_state *s, int errnum)
{
    s->shared->program_errno = errnum;
    _exit(EXIT_FAILURE);
}

/* Removes the two capabilities from the inheritable set, and therefore from the ambient set. No
 * other set survives an unprivileged exec. */
static bool drop_net_admin(void)
{
    const uint32_t mask = CAP_TO_MASK(CAP_NET_ADMIN) | CAP_TO_MASK(CAP_NET_RAW);
    struct __user_cap_header_struct header = {.version = _LINUX_CAPABILITY_VERSION_3};
    struct __user_cap_data_struct sets[_LINUX_CAPABILITY_U32S_3] = {{0}};
    if (syscall(SYS_capget, &header, sets) != 0) {
        return false;
    }
    if ((sets[0].inheritable & mask) == 0) {
        return true;
    }
    sets[0].inheritable &= ~mask;
    return syscall(SYS_capset, &header, sets) == 0;
}

static void choose_oom_score(struct supervisor_state *s)
{
    int fd = open(oom_score_path, O_RDONLY | O_CLOEXEC);
    if (fd < 0) {
        return;
    }
    char own[16] = "";
    if (read(fd, own, sizeof own - 1) > 0) {
        long score = strtol(own, NULL, 10) + OOM_SCORE_INCREMENT;
        snprintf(s->oom_score, sizeof s->oom_score, "%ld",
                 score < OOM_SCORE_MAX ? score : OOM_SCORE_MAX);
    }
    close(fd);
}

/* Sets the OOM score of the calling process. Async-signal-safe. After vfork(), the kernel does not
 * apply the score to the parent, although the two share their memory. */
static void set_oom_score(const char *score)
{
    int fd = open(oom_score_path, O_WRONLY | O_CLOEXEC);
    if (fd >= 0) {
        ssize_t written = write(fd, score, strlen(score));
        (void)written; /* The program can run with the inherited score. */
        close(fd);
    }
}

/* Runs after vfork(), so it must use only async-signal-safe calls. */
static void exec_child(const struct supervisor_state *s, pid_t supervisor)
{
    /* The signal is not sent if the supervisor has exited before this call, hence the check. */
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    if (getppid() != supervisor) {
        _exit(EXIT_FAILURE);
    }
    if (s->shared->detached) {
        setpgid(0, 0);
    }
    /* At a restart, the standard descriptors are those that detach_from_owner() has saved. */
    for (int i = 0; s->has_saved_stdio && i < STDIO_COUNT; i++) {
        if (dup2(SAVED_STDIO_FD + i, i) < 0) {
            close(i);
        }
    }
    if (s->shared->drops_net_admin && !drop_net_admin()) {
        fail_child(s, errno);
    }
    if (s->cgroup_fd >= 0 && !cgroup_join(s->cgroup_fd)) {
        fail_child(s, errno);
    }
    if (s->oom_score[0] != 0) {
        set_oom_score(s->oom_score);
    }
    if (now_us() >= supervisor_shared_deadline_us(s->shared)) {
        fail_child(s, ETIME);
    }
    /* From here on, the monitor kills this process at the deadline, even if chdir() or exec
     * blocks. */
    s->shared->has_processes = true;
    if (s->cwd != NULL && chdir(s->cwd) != 0) {
        int saved_errno = errno;
        s->shared->failed_at_cwd = true;
        fail_child(s, saved_errno);
    }
    if (s->shared->nice != 0) {
        setpriority(PRIO_PROCESS, 0, getpriority(PRIO_PROCESS, 0) + s->shared->nice);
    }
    sigprocmask(SIG_SETMASK, &s->shared->mask, NULL);
    exec_program((const char *const *)s->argv, s->environment);
    fail_child(s, errno);
}

/* Isolates vfork() in its own frame, because it can clobber the caller's registers. */
static __attribute__((noinline)) pid_t vfork_child(const struct supervisor_state *s)
{
    pid_t supervisor = getpid();
    pid_t pid = vfork(); /* NOLINT(clang-analyzer-security.insecureAPI.vfork) */
    if (pid == 0) {
        exec_child(s, supervisor); /* NOLINT(clang-analyzer-unix.Vfork) */
        _exit(EXIT_FAILURE);
    }
    return pid;
}

/* Spawns the program and waits for exec or failure, using a close-on-exec pipe. vfork(2) alone is
 * not enough, because ThreadSanitizer replaces it with fork(2). */
static pid_t spawn_child(const struct supervisor_state *s)
{
    int fds[2];
    if (pipe2(fds, O_CLOEXEC) != 0) {
        return -1;
    }
    pid_t pid = vfork_child(s);
    int saved_errno = errno;
    char nothing;
    close(fds[1]);
    ssize_t got = read(fds[0], &nothing, 1); /* Nothing is written, so this waits for EOF. */
    (void)got;
    close(fds[0]);
    errno = saved_errno;
    return pid;
}

/* Waits until the monitor can enforce the deadline, or has been killed. Both raise SIGCONT. */
static void wait_for_monitor(const struct supervisor_state *s)
{
    sigset_t events;
    sigemptyset(&events);
    sigaddset(&events, SIGCONT);
    while (!s->shared->is_monitor_ready && getppid() == s->monitor) {
        sigwaitinfo(&events, NULL);
    }
}

/* Starts the program for the first time, and sends STARTED or FAILED. Returns true if it
 * started. */
static bool start_program(struct supervisor_state *s)
{
    if (!s->shared->keeps_oom_score) {
        choose_oom_score(s);
    }
    memory_lock(); /* The monitor has the same limit, and reports its own result. */
    wait_for_monitor(s);
    save_tty_signal(s);
    s->program = spawn_child(s);
    s->shared->has_started = true;
    struct supervisor_event event = {
        .kind = SUPERVISOR_STARTED, .pid = s->program, .errnum = s->shared->memory_lock_failed};
    int start_errno = s->program < 0 ? errno : s->shared->program_errno;
    if (start_errno != 0) {
        event = (struct supervisor_event){
            .kind = SUPERVISOR_FAILED, .errnum = start_errno, .cwd = s->shared->failed_at_cwd};
        waitpid(s->program, NULL, 0);
    } else if (s->tty_signal != 0) {
        kill(s->program, s->tty_signal);
    }
    send_event(s, &event);
    return event.kind == SUPERVISOR_STARTED;
}

/* ---- termination ----------------------------------------------------------------------------- */

/* Reaps exited children. Returns false if none remain. */
static bool reap(struct supervisor_state *s)
{
    int status;
    pid_t pid;
    while ((pid = waitpid(-1, &status, WNOHANG)) > 0) {
        if (pid == s->program) {
            s->program = 0;
            s->exited_us = now_us();
            s->exit_event.status = status;
            if (s->shared->is_expired && WIFSIGNALED(status)) {
                s->exit_event.expired = true;
            }
        }
    }
    return pid == 0;
}

/* State of one pass of signal_all(). */
struct sweep {
    int signal;
    struct supervisor_event stuck;
};

static void signal_one(void *ctx, pid_t pid)
{
    struct sweep *sweep = ctx;
    bool rejected = kill(pid, sweep->signal) != 0 && errno == EPERM;
    if (rejected) {
        sweep->stuck.pid = pid;
        sweep->stuck.errnum = EPERM;
    } else if (sweep->stuck.pid == 0) {
        sweep->stuck.pid = pid;
    }
}

/* Signals all descendants. Returns a STUCK event that names one of them, preferably a process that
 * could not be signaled. Its pid is 0 if there are no descendants. */
static struct supervisor_event signal_all(int number)
{
    struct sweep sweep = {.signal = number, .stuck = {.kind = SUPERVISOR_STUCK}};
    process_each_descendant(getpid(), signal_one, &sweep);
    return sweep.stuck;
}

/* Reports a process that belongs to another user or is in uninterruptible sleep. The supervisor
 * keeps waiting, since the process may still use protected resources. */
static void report_stuck(struct supervisor_state *s, struct supervisor_event *stuck)
{
    process_name(stuck->pid, stuck->name);
    send_event(s, stuck);
    s->stuck_reported = true;
}

/* Sends SIGKILL to the whole tree. The caller repeats this until no child remains. */
static void kill_all(struct supervisor_state *s, uint64_t now)
{
    if (s->killed_us == 0) {
        s->killed_us = now;
    }
    /* Unlike the later steps, this needs no memory. The ID cannot have been reused, because reap()
     * clears s->program when it reaps the process. */
    if (s->program > 0) {
        kill(s->shared->detached ? -s->program : s->program, SIGKILL);
    }
    cgroup_kill(s->cgroup_fd);
    struct supervisor_event stuck = signal_all(SIGKILL);
    if (!s->stuck_reported && stuck.pid != 0 && now - s->killed_us > SUPERVISOR_STUCK_US) {
        report_stuck(s, &stuck);
    }
}

/* ---- waiting -------------------------------------------------------------------------------- */

/* Waits for an event or the deadline. */
static void wait_until(struct supervisor_state *s, uint64_t until_us)
{
    waker_arm(&s->waker, until_us);
    struct pollfd fds[] = {{.fd = s->waker.fd, .events = POLLIN},
                           {.fd = s->canceled ? -1 : s->owner_fd, .events = POLLIN}};
    poll(fds, 2, -1);
    waker_clear(&s->waker);
}

/* Handles a signal number from the owner. The number 0 only announces a new deadline. */
static void forward_signal(struct supervisor_state *s, int number)
{
    if (number == SIGKILL) {
        s->canceled = true;
        return;
    }
    if (number == SIGINT || number == SIGTERM || number == SIGQUIT) {
        s->terminating = true;
    }
    if (number != 0 && s->program > 0) {
        kill(s->shared->signals_group ? -s->program : s->program, number);
    }
}

static void read_owner_signals(struct supervisor_state *s)
{
    uint8_t number;
    ssize_t got;
    while (!s->canceled && (got = recv(s->owner_fd, &number, sizeof number, MSG_DONTWAIT)) >= 0) {
        if (got == 0) {
            s->canceled = true;
        } else {
            forward_signal(s, number);
        }
    }
}

static bool should_restart(const struct supervisor_state *s)
{
    return s->program == 0 && s->shared->restart && !s->terminating && s->killed_us == 0;
}

/* Restarts the program. If that fails, for example during an upgrade, the restart is retried. */
static void restart_program(struct supervisor_state *s)
{
    s->shared->program_errno = 0;
    s->program = spawn_child(s);
    if (s->program < 0) {
        s->program = 0;
        s->exited_us = now_us();
    } else if (s->shared->program_errno == 0) {
        send_event(s, &(struct supervisor_event){.kind = SUPERVISOR_STARTED, .pid = s->program});
    }
}

static void name_leftover(void *ctx, pid_t pid)
{
    struct supervisor_event *exit_event = ctx;
    if (exit_event->name[0] == 0) {
        process_name(pid, exit_event->name);
    }
}

/* Asks the processes that have outlived the program to stop. They are reported unless the program
 * itself was being stopped. */
static void stop_leftovers(struct supervisor_state *s, uint64_t now)
{
    if (!s->terminating) {
        process_each_descendant(getpid(), name_leftover, &s->exit_event);
    }
    s->stop_by_us = now + s->shared->stop_us;
    signal_all(s->shared->stop_signal);
}

/* Takes the next step after the program has exited while its descendants are still running. Returns
 * the time of the following step. */
static uint64_t handle_leftovers(struct supervisor_state *s, uint64_t now)
{
    if (!should_restart(s)) {
        if (s->stop_by_us == UINT64_MAX) {
            stop_leftovers(s, now);
        }
        return s->stop_by_us;
    }
    if (now >= s->exited_us + RESTART_DELAY_US) {
        restart_program(s);
    }
    return s->program == 0 ? s->exited_us + RESTART_DELAY_US : UINT64_MAX;
}

/* Returns true if the program has exited and will not be restarted. */
static bool has_ended_for_good(const struct supervisor_state *s)
{
    return s->program == 0 && !should_restart(s);
}

/* Enforces the deadline and the requests of the owner until no descendant remains. */
static void supervise(struct supervisor_state *s)
{
    while (reap(s)) {
        read_owner_signals(s);
        if (getppid() != s->monitor) { /* The monitor has been killed. */
            s->canceled = true;
        }
        uint64_t now = now_us(), deadline_us = supervisor_shared_deadline_us(s->shared);
        if (now >= deadline_us && !has_ended_for_good(s)) {
            s->exit_event.expired = true;
        }
        const uint64_t end_us = min_u64(deadline_us, s->stop_by_us);
        uint64_t wake_us = end_us;
        if (s->canceled || now >= end_us || s->killed_us != 0) {
            kill_all(s, now);
            wake_us = now + (s->stuck_reported ? SUPERVISOR_STUCK_INTERVAL_US
                                               : SUPERVISOR_KILL_INTERVAL_US);
        } else if (s->program == 0) {
            wake_us = min_u64(end_us, handle_leftovers(s, now));
        }
        wait_until(s, wake_us);
    }
    /* The monitor may have killed the descendants of a program that was about to be restarted. */
    if (s->shared->is_expired && should_restart(s)) {
        s->exit_event.expired = true;
    }
    s->shared->has_processes = false;
}

/* ---- the process ---------------------------------------------------------------------------- */

/* Returns a NULL-terminated list of the next count strings at *at, and advances *at past them. */
static char **unpack_strings(char **at, size_t count)
{
    char **list = alloc_zeroed(count + 1, sizeof *list);
    for (size_t i = 0; i < count; i++) {
        list[i] = *at;
        *at += strlen(*at) + 1;
    }
    return list;
}

static bool map_shared(struct supervisor_state *s, int fd)
{
    struct stat file;
    if (fstat(fd, &file) != 0 || (size_t)file.st_size < sizeof *s->shared) {
        return false;
    }
    s->shared = mmap(NULL, (size_t)file.st_size, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    close(fd);
    if (s->shared == MAP_FAILED) {
        return false;
    }
    char *at = s->shared->strings;
    s->argv = unpack_strings(&at, s->shared->arguments_count);
    s->environment = unpack_strings(&at, s->shared->environment_count);
    s->cleanup_argv = unpack_strings(&at, s->shared->cleanup_argc);
    s->cwd = s->shared->has_cwd ? at : NULL;
    at += strlen(at) + 1;
    s->runner = s->shared->has_runner ? at : NULL;
    at += strlen(at) + 1;
    s->input_path = s->shared->has_input_path ? at : NULL;
    return true;
}

/* Closes inherited descriptors, keeping the program's stdio only for restarts, and leaves the
 * owner's process group to avoid receiving the group's signals. Also leaves the session. Otherwise,
 * the program's exit could orphan the owner's group (for example, under cron), and the kernel would
 * send SIGHUP to that group if the owner were stopped.
 *
 * Afterward, the only open descriptors are:
 *
 *   0        the owner's socket
 *   1        the lock, if any
 *   2        the waker
 *   3 to 5   the program's stdio, if it can be restarted
 *   6        the cgroup, if any */
static void detach_from_owner(struct supervisor_state *s, int lock_fd)
{
    /* First copy these descriptors above the numbers that are overwritten before they are used. */
    int stdio[STDIO_COUNT];
    for (int i = 0; i < STDIO_COUNT; i++) {
        stdio[i] = s->shared->restart ? fcntl(i, F_DUPFD_CLOEXEC, CGROUP_FD) : -1;
    }
    int cgroup_fd = fcntl(s->cgroup_fd, F_DUPFD_CLOEXEC, CGROUP_FD + 1);
    setsid();
    dup2(s->owner_fd, STDIN_FILENO);
    if (dup2(lock_fd, STDOUT_FILENO) < 0) {
        close(STDOUT_FILENO);
    }
    dup2(s->waker.fd, STDERR_FILENO);
    for (int i = 0; i < STDIO_COUNT; i++) {
        if (dup3(stdio[i], SAVED_STDIO_FD + i, O_CLOEXEC) < 0) {
            close(SAVED_STDIO_FD + i);
        }
    }
    s->cgroup_fd = dup3(cgroup_fd, CGROUP_FD, O_CLOEXEC);
    close_range(s->cgroup_fd >= 0 ? CGROUP_FD + 1 : CGROUP_FD, ~0u, 0);
    s->owner_fd = STDIN_FILENO;
    s->waker.fd = STDERR_FILENO;
    s->has_saved_stdio = true;
}

/* Waits for the owner to finish cleanup, and executes cleanup_argv if the owner dies first. */
static void wait_for_owner_cleanup(const struct supervisor_state *s)
{
    enum { POLL_MS = 2 };
    sigset_t none;
    if (s->cleanup_argv[0] == NULL) {
        return;
    }
    s->shared->standby_pid = getpid();
    close_range(0, ~0u, 0); /* The owner sees EOF. */
    while (getppid() == s->shared->owner && !s->shared->cleanup_done) {
        poll(NULL, 0, POLL_MS);
    }
    if (s->shared->cleanup_done) {
        return;
    }
    /* All descriptors are closed, so these become stdin, stdout and stderr. */
    for (int i = 0; i < STDIO_COUNT; i++) {
        open("/dev/null", O_RDWR);
    }
    sigemptyset(&none);
    sigprocmask(SIG_SETMASK, &none, NULL);
    execve("/proc/self/exe", s->cleanup_argv, environ);
}

/* Sends the final event. Without a monitor, the owner instead detects EOF and reaps this process.
 *
 * cleanup_argv cannot be left to the monitor, which may be killed together with the owner. Both
 * therefore stand by, this process until the owner has closed its socket. */
static void report_exit(const struct supervisor_state *s)
{
    if (getppid() == s->monitor) {
        send_event(s, &s->exit_event);
        kill(s->monitor, SIGCONT); /* A stopped monitor would delay cleanup commands. */
        if (s->cleanup_argv[0] != NULL) {
            /* Without events, poll() waits for the hangup. All signals are blocked, so nothing
             * interrupts it. */
            poll(&(struct pollfd){.fd = s->owner_fd}, 1, -1);
        }
    }
    wait_for_owner_cleanup(s);
}

/* Waits until a cleanup command is due and runs it. Returns the exit status of this process, which
 * reports the outcome to the guardian if the owner has exited. */
static int run_deferred(struct supervisor_state *s, int scopes_fd)
{
    if (!waker_init(&s->waker)) {
        return EXIT_FAILURE;
    }
    setsid();
    /* The marker must exist before the script makes the change that the command undoes. */
    const struct cleanup_marker marker =
        cleanup_marker_create(&s->shared->deferral.markers, s->shared->deferral.label);
    send_event(s, &(struct supervisor_event){.kind = SUPERVISOR_STARTED, .pid = getpid()});
    while (!s->canceled && now_us() < s->shared->deadline_us) {
        wait_until(s, s->shared->deadline_us);
        read_owner_signals(s);
    }
    const struct supervisor_spec command = {.argv = (const char *const *)s->argv,
                                            .environment = (const char *const *)s->environment,
                                            .cwd = s->cwd,
                                            .drops_net_admin = s->shared->drops_net_admin,
                                            .deadline_us = s->shared->deadline_us,
                                            .scopes_fd = &scopes_fd,
                                            .cgroup_fd = &s->cgroup_fd,
                                            .deferral = s->shared->deferral};
    int status =
        supervisor_run_deferred(&command, &marker, s->owner_fd) ? EXIT_SUCCESS : EXIT_FAILURE;
    s->exit_event.status = W_EXITCODE(status, 0);
    send_event(s, &s->exit_event);
    return status;
}

static int run_proxy(const struct supervisor_state *s, int scopes_fd)
{
    const struct supervisor_spec spec = {.argv = (const char *const *)s->argv,
                                         .environment = (const char *const *)s->environment,
                                         .cwd = s->cwd,
                                         .stop_us = s->shared->stop_us,
                                         .stop_signal = s->shared->stop_signal,
                                         .nice = s->shared->nice,
                                         .signals_main_only = !s->shared->signals_group,
                                         .scopes_fd = &scopes_fd,
                                         .deferral = s->shared->deferral,
                                         .runner = s->runner};
    return supervisor_run_proxy(&spec, &s->shared->deadline_us, s->owner_fd);
}

/* Forks. The parent becomes the monitor, and the child supervises the program. Both return their
 * exit status. */
static int run_monitored(struct supervisor_state *s, int scopes_fd, int lock_fd)
{
    if (scopes_fd >= 0 && !scopes_hold(scopes_fd)) {
        return EXIT_FAILURE;
    }
    struct waker monitor_waker;
    if (!waker_init(&monitor_waker)) {
        return EXIT_FAILURE;
    }
    save_tty_signal(s); /* The child of fork() does not inherit pending signals. */
    pid_t supervisor = fork();
    if (supervisor > 0) {
        supervisor_run_monitor(&(struct monitor_spec){.shared = s->shared,
                                                      .supervisor = supervisor,
                                                      .waker = &monitor_waker,
                                                      .lock_fd = lock_fd,
                                                      .cgroup_fd = s->cgroup_fd});
        wait_for_owner_cleanup(s);
        return EXIT_SUCCESS;
    }
    /* fork() does not preserve the parent-death signal, the subreaper attribute or the timer. */
    prctl(PR_SET_PDEATHSIG, SIGCONT);
    if (supervisor < 0 || prctl(PR_SET_CHILD_SUBREAPER, 1) != 0 || !waker_init(&s->waker)) {
        return EXIT_FAILURE;
    }
    /* Start before detaching so that the program stays in the owner's session. */
    if (start_program(s)) {
        detach_from_owner(s, lock_fd);
        supervise(s);
        report_exit(s);
    }
    return EXIT_SUCCESS;
}

static void send_input_failure(const struct supervisor_state *s, int errnum)
{
    send_event(
        s, &(struct supervisor_event){.kind = SUPERVISOR_FAILED, .input = true, .errnum = errnum});
}

/* Replaces stdin with the input file. On failure, sends the final event and returns false. Also
 * returns false if the owner is about to kill this process. */
static bool redirect_input(const struct supervisor_state *s)
{
    enum { WRONG_FILE_TYPE = 0 }; /* see supervisor_event.input */
    struct stat info;
    /* Without O_NONBLOCK, opening a FIFO would wait for a writer. */
    const int fd = open(s->input_path, O_RDONLY | O_NOFOLLOW | O_NONBLOCK | O_NOCTTY);
    if (fd < 0 || fstat(fd, &info) != 0 || fcntl(fd, F_SETFL, 0) != 0 ||
        dup2(fd, STDIN_FILENO) < 0) {
        const bool is_symbolic_link = errno == ELOOP;
        send_input_failure(s, is_symbolic_link ? WRONG_FILE_TYPE : errno);
        return false;
    }
    if (!S_ISREG(info.st_mode)) {
        send_input_failure(s, WRONG_FILE_TYPE);
        return false;
    }
    close(fd);
    /* supervisor_kill() clears the same flag. If it came first, it sends SIGKILL. */
    return atomic_exchange(&s->shared->is_opening_input, false);
}

static int parse_fd(const char *number)
{
    return (int)strtol(number, NULL, 10);
}

/* Takes the role that the parameters select, and returns the exit status. All signals are
 * blocked. */
static int run(char **argv)
{
    int lock_fd = parse_fd(argv[SUPERVISOR_LOCK]);
    struct supervisor_state s = {.owner_fd = parse_fd(argv[SUPERVISOR_OWNER]),
                                 .cgroup_fd = parse_fd(argv[SUPERVISOR_CGROUP]),
                                 .monitor = getpid(),
                                 .stop_by_us = UINT64_MAX,
                                 .exit_event = {.kind = SUPERVISOR_EXITED}};
    prctl(PR_SET_NAME, supervisor_name);
    prctl(PR_SET_PDEATHSIG, SIGCONT);
    signal(SIGCHLD, SIG_DFL); /* waitpid() does not work if SIGCHLD is ignored. */
    fcntl(s.owner_fd, F_SETFD, FD_CLOEXEC);
    fcntl(lock_fd, F_SETFD, FD_CLOEXEC);
    fcntl(s.cgroup_fd, F_SETFD, FD_CLOEXEC);
    /* A different parent means that the owner has exited before the parent-death signal was set. */
    if (!map_shared(&s, parse_fd(argv[SUPERVISOR_SHARED])) || getppid() != s.shared->owner ||
        prctl(PR_SET_CHILD_SUBREAPER, 1) != 0) {
        return EXIT_FAILURE;
    }
    if (s.input_path != NULL && !redirect_input(&s)) {
        return EXIT_SUCCESS; /* No process is left. */
    }
    int scopes_fd = parse_fd(argv[SUPERVISOR_SCOPES]);
    if (s.runner != NULL) {
        return run_proxy(&s, scopes_fd);
    }
    if (s.shared->deferral.timeout_us != 0) {
        return run_deferred(&s, scopes_fd);
    }
    return run_monitored(&s, scopes_fd, lock_fd);
}

/* Runs before main(), so any binary that links this file, including tests, can act as a
 * supervisor. */
static __attribute__((constructor)) void run_as_supervisor(int argc, char **argv)
{
    if (argc == SUPERVISOR_ARGUMENTS && strcmp(argv[0], supervisor_name) == 0) {
        _exit(run(argv));
    }
}
