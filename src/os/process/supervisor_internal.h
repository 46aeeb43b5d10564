/* Definitions shared by the owner (supervisor.c) and the supervisor process
 * (supervisor_process.c). */
#ifndef MK_OS_PROCESS_SUPERVISOR_INTERNAL_H
#define MK_OS_PROCESS_SUPERVISOR_INTERNAL_H

#include <signal.h>
#include <stdatomic.h>

#include "os/process/supervisor.h"
#include "os/process/waker.h"

/* argv[0] of a supervisor. It differs from "moonkeeper" so that supervisors survive `killall
 * moonkeeper` and can clean up. */
extern const char supervisor_name[];

/* Positions in argv. */
enum {
    SUPERVISOR_OWNER = 1,
    SUPERVISOR_SHARED,
    SUPERVISOR_LOCK,
    SUPERVISOR_SCOPES,
    SUPERVISOR_CGROUP,
    SUPERVISOR_CLEANUP_LIMIT, /* see supervisor_cleanup_limit_us() */
    SUPERVISOR_ARGUMENTS
};
/* The half-open range of the arguments that are descriptor numbers. */
enum { SUPERVISOR_FDS_BEGIN = SUPERVISOR_OWNER, SUPERVISOR_FDS_END = SUPERVISOR_CLEANUP_LIMIT };

/* Time after which a process counts as unkillable. Killed processes normally exit within
 * milliseconds. */
enum { SUPERVISOR_STUCK_US = 2000000 };

/* Intervals at which a kill is repeated, to catch newly forked or reparented processes. */
enum { SUPERVISOR_KILL_INTERVAL_US = 10000, SUPERVISOR_STUCK_INTERVAL_US = 500000 };

/* Parameters and state in shared memory.
 *
 * The owner also sends signal numbers over a socket, one byte each; 0 means that the deadline
 * changed. Shutting down the socket kills the process tree. */
struct supervisor_shared {
    _Atomic uint64_t deadline_us;
    uint64_t stop_us;
    int stop_signal;
    int nice;
    bool detached;
    bool signals_group;
    bool drops_net_admin;
    bool keeps_oom_score;
    bool restart;
    bool has_cwd;
    bool has_runner;
    bool has_input_path;
    struct supervisor_deferral deferral;
    pid_t owner;
    sigset_t mask; /* the program's signal mask */
    /* errno from executing the supervisor and the program, respectively; 0 on success. */
    _Atomic int supervisor_errno, program_errno;
    atomic_bool failed_at_cwd;
    atomic_bool is_monitor_ready;   /* the program may start */
    _Atomic int memory_lock_failed; /* the monitor's result of memory_lock() */
    atomic_bool has_processes;      /* the program has started, and its tree has not been reaped */
    atomic_bool is_expired;         /* the monitor has begun to kill the tree */
    /* A start can block on a hung mount, and the supervisor then cannot read its socket. */
    atomic_bool is_canceled;      /* the owner has called supervisor_kill() */
    atomic_bool is_opening_input; /* the start continues only if the supervisor clears this */
    atomic_bool has_started;      /* the program's first exec has returned */
    /* Process waiting to run cleanup_argv if the owner dies, or 0. */
    _Atomic pid_t standby_pid;
    atomic_bool cleanup_done; /* the owner has finished its own cleanup */
    size_t size_bytes;
    size_t arguments_count, environment_count, cleanup_argc;
    char strings[]; /* NUL-terminated argv, environment, cleanup_argv, cwd, runner and input_path */
};

/* Returns the deadline. An extension that arrives after the monitor has acted does not count. */
static inline uint64_t supervisor_shared_deadline_us(const struct supervisor_shared *shared)
{
    return shared->is_expired ? 0 : shared->deadline_us;
}

struct monitor_spec {
    struct supervisor_shared *shared;
    pid_t supervisor;
    struct waker *waker;    /* only its timer is used */
    int lock_fd, cgroup_fd; /* see supervisor_spec; all other descriptors are closed */
};

/* Returns when the supervisor and all of its descendants have exited. Implemented in
 * supervisor_monitor.c. */
void supervisor_run_monitor(const struct monitor_spec *spec);
/* Runs a deferred command until it succeeds or its deadline passes, and describes each failure on
 * standard output. Sends STUCK events to the owner. On success, removes the marker and returns
 * true. Implemented in supervisor_deferred.c. */
bool supervisor_run_deferred(const struct supervisor_spec *command,
                             const struct cleanup_marker *marker, int owner_fd);
/* Has spec->runner run the program, and sends its events to the owner. Returns the exit status of
 * the proxy: 0 if all processes are gone or, for a deferred command, if it succeeded. Implemented in
 * supervisor_proxy.c. */
int supervisor_run_proxy(const struct supervisor_spec *spec, const _Atomic uint64_t *deadline_us,
                         int owner_fd);

#endif
