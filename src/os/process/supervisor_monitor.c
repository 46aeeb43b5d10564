/* The monitor: the parent of a supervisor, which kills the program if the supervisor cannot.
 *
 * A supervisor starts programs, sends events and searches /proc. On a host that is out of memory,
 * each of these can block it for minutes. The monitor therefore enforces the deadline too. It
 * acquires everything that it needs before the program starts, and as long as the supervisor lives,
 * it must not allocate memory, open a file or call any library but the C library. */
#include <sys/wait.h>
#include <unistd.h>

#include "os/loop.h"
#include "os/process/cgroup.h"
#include "os/process/memory_lock.h"
#include "os/process/proc.h"
#include "os/process/supervisor_internal.h"
#include "os/process/waker.h"

struct monitor {
    struct supervisor_shared *shared;
    int children_fd;    /* list of the supervisor's children; -1: unavailable */
    int cgroup_kill_fd; /* -1: none */
    uint64_t killed_us; /* 0: not yet */
};

static uint64_t now_us(void)
{
    struct clock_port clock = loop_clock();
    return clock_now_us(&clock);
}

/* Kills a process and the group that it may lead. Only the process itself can have created a group
 * with its ID. Reuse of the ID is unlikely, because it was in use a moment ago and the kernel
 * allocates IDs cyclically. */
static void kill_with_group(void *ctx, pid_t pid)
{
    (void)ctx;
    kill(-pid, SIGKILL);
    kill(pid, SIGKILL);
}

/* Kills the children of the supervisor if the deadline has passed, or if the owner has canceled a
 * start that is still in progress. Returns the time of the next call. */
static uint64_t enforce_deadline(struct monitor *m)
{
    uint64_t now = now_us();
    uint64_t deadline_us = supervisor_shared_deadline_us(m->shared);
    if (now < deadline_us && m->shared->is_canceled && !m->shared->has_started) {
        /* The supervisor may be waiting for a child that is blocked in chdir(2) or execve(2). */
        process_each_listed_child(m->children_fd, kill_with_group, NULL);
        return now + SUPERVISOR_KILL_INTERVAL_US;
    }
    if (now < deadline_us) {
        return deadline_us;
    }
    /* There is nothing to kill yet. Keep checking, because the child may have passed its own check
     * of the deadline just before it expired. */
    if (!m->shared->has_processes) {
        return now + SUPERVISOR_KILL_INTERVAL_US;
    }
    if (m->killed_us == 0) {
        m->killed_us = now;
        m->shared->is_expired = true;
    }
    /* Even a blocked supervisor adopts the orphans, so each call reaches one more generation. The
     * cgroup comes last, because that write can wait for a lock in the kernel. */
    process_each_listed_child(m->children_fd, kill_with_group, NULL);
    cgroup_write_kill(m->cgroup_kill_fd);
    bool is_stuck = now - m->killed_us > SUPERVISOR_STUCK_US;
    return now + (is_stuck ? SUPERVISOR_STUCK_INTERVAL_US : SUPERVISOR_KILL_INTERVAL_US);
}

/* Copies a descriptor to another number. For an fd of -1, closes that number and returns -1. */
static int renumber(int fd, int number)
{
    if (fd < 0) {
        close(number);
        return -1;
    }
    return dup2(fd, number);
}

/* Acquires everything that enforce_deadline() needs, and then lets the program start. */
static void prepare(struct monitor *m, const struct monitor_spec *spec)
{
    setsid();
    /* The two descriptors to keep get the lowest numbers, so that one call closes all others. */
    renumber(spec->lock_fd, STDIN_FILENO);
    int cgroup_fd = renumber(spec->cgroup_fd, STDOUT_FILENO);
    close_range(STDERR_FILENO, ~0u, 0);
    m->cgroup_kill_fd = cgroup_open_kill(cgroup_fd);
    m->children_fd = process_open_children(spec->supervisor);
    m->shared->memory_lock_failed = memory_lock();
    now_us(); /* The first call maps the kernel's clock pages. */
    m->shared->is_monitor_ready = true;
}

void supervisor_run_monitor(const struct monitor_spec *spec)
{
    struct monitor m = {.shared = spec->shared};
    sigset_t events;
    sigemptyset(&events);
    sigaddset(&events, SIGCHLD);
    sigaddset(&events, SIGCONT);
    prepare(&m, spec);
    while (waitpid(spec->supervisor, NULL, WNOHANG) == 0) {
        waker_arm(spec->waker, enforce_deadline(&m));
        kill(spec->supervisor, SIGCONT); /* It may be stopped, or waiting for is_monitor_ready. */
        sigwaitinfo(&events, NULL);
    }
    waker_arm(spec->waker, UINT64_MAX);
    /* Any other children are the orphans of a killed supervisor, whose owner may be dead too. */
    const struct timespec soon = {.tv_nsec = SUPERVISOR_KILL_INTERVAL_US * 1000};
    for (pid_t pid; (pid = waitpid(-1, NULL, WNOHANG)) >= 0;) {
        if (pid == 0) {
            process_kill_descendants(getpid());
            sigtimedwait(&events, NULL, &soon);
        }
    }
}
