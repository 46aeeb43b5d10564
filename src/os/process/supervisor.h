/* Runs a program under a supervisor process that can kill its whole process tree. Used by scripts,
 * `moonkeeper lock` and `moonkeeper run`.
 *
 *   owner (node or CLI) -> monitor -> supervisor -> program
 *
 * The supervisor is a subreaper, so descendants cannot escape by changing their process group,
 * session or user. The program has finished when the supervisor has no children.
 *
 * When the program exits, remaining descendants get stop_signal, and SIGKILL after stop_us (unless
 * restart is set). When the deadline passes or the owner cancels or exits, the whole tree is killed
 * immediately.
 *
 * The monitor also enforces the deadline, and needs neither the disk nor new memory to do so; see
 * supervisor_monitor.c.
 *
 * A stopped supervisor gets SIGCONT from its monitor, and from the kernel at the deadline or on the
 * owner's exit. If either the supervisor or the monitor is killed, the other kills the tree. If
 * both are killed, the owner, also a subreaper, kills the orphans; the guardian does so for a
 * crashed or stopped node. With cleanup_argv, the supervisor and then the monitor wait for the
 * owner and run that command if the owner dies, so it must be idempotent.
 *
 * The supervisor executes the helper (helper.h) or this binary, to avoid copying a large node's page
 * tables. Times are microseconds of CLOCK_BOOTTIME, which includes suspend. */
#ifndef MK_OS_PROCESS_SUPERVISOR_H
#define MK_OS_PROCESS_SUPERVISOR_H

#include <stdbool.h>
#include <stdint.h>
#include <sys/queue.h>
#include <sys/types.h>

#include "base/err.h"
#include "os/process/cleanup_markers.h"
#include "port/process.h"

struct supervisor;
/* All supervisors of one owner, which must have no other children. Not thread-safe. */
LIST_HEAD(supervisors, supervisor);

/* Defers the program as a cleanup command; see struct process_cleanup. */
struct supervisor_deferral {
    uint64_t timeout_us; /* 0: not deferred */
    struct process_scopes scopes;
    uint32_t position;
    bool outlasts_lease;
    /* Zeroed in a runner, because the proxy keeps the marker. */
    struct cleanup_markers markers;
    char label[PROCESS_LABEL_BYTES];
};

struct supervisor_spec {
    const char *const *argv; /* NULL-terminated; argv[0] is looked up in PATH */
    /* NULL-terminated "NAME=value" list, added to the inherited environment minus its MOONKEEPER_*
     * variables. */
    const char *const *environment;
    const char *cwd;  /* NULL: inherit */
    const int *stdio; /* three descriptors, each greater than 2; NULL: inherit */
    /* File that replaces stdin, or NULL. The owner's child opens it, because that can block. */
    const char *input_path;
    uint64_t deadline_us;
    uint64_t stop_us; /* delay between stop_signal and SIGKILL for leftover processes */
    int stop_signal;
    int nice; /* added to the nice value of the program, but not of its supervisor */
    /* If set, the program gets its own process group, default signal dispositions and only stdio,
     * and signals go to the group. Otherwise it inherits the owner's terminal, group and ignored
     * signals, and signals go only to the program. */
    bool detached;
    bool signals_main_only; /* Signals go only to the program, even if it is detached. */
    bool drops_net_admin;   /* The program does not inherit CAP_NET_ADMIN and CAP_NET_RAW. */
    bool keeps_oom_score;   /* Otherwise, the OOM killer prefers the program to its owner. */
    /* supervisor_read() does not wait for the orphans of a killed supervisor, so the owner must poll
     * supervisor_has_survivors(). */
    bool never_waits;
    /* Restart the program if it exits while descendants are running, unless it was sent SIGINT,
     * SIGTERM or SIGQUIT. */
    bool restart;
    int lock_fd; /* kept open until the whole tree has exited; -1: none */
    /* If the owner dies before supervisor_free(), this binary is run with these arguments
     * (including argv[0]) and the owner's environment once the tree has exited. May be NULL. */
    const char *const *cleanup_argv;
    const int *scopes_fd; /* descriptor from scopes_join(), greater than 2; NULL: none */
    const int *cgroup_fd; /* cgroup for the program, greater than 2; NULL or -1: none */
    struct supervisor_deferral deferral;
    /* Socket of the runner (runner.h) that starts the program, or NULL. If it is set, the owner's
     * child is a proxy, and the program inherits the runner's environment and directory. Requires
     * detached and stdio, and excludes restart and cleanup_argv. Only the proxy holds lock_fd. */
    const char *runner;
};

struct supervisor_event {
    enum supervisor_event_kind {
        SUPERVISOR_STARTED, /* the program started or restarted as pid */
        SUPERVISOR_STUCK,  /* pid survived SIGKILL, or could not be signaled (errnum); 0: unknown */
        SUPERVISOR_FAILED, /* final event: the program could not be executed */
        /* final event; pid is set if a killed supervisor left an unkillable orphan */
        SUPERVISOR_EXITED,
    } kind;
    pid_t pid;
    /* errno. FAILED: ETIME if the deadline had passed. First STARTED: the reason why memory could
     * not be locked, or 0; see SUPERVISOR_UNLOCKED_WARNING. */
    int errnum;
    bool cwd;     /* FAILED: chdir() failed */
    bool input;   /* FAILED: input_path could not be opened; errnum is 0 if it has the wrong type */
    bool runner;  /* FAILED: the request did not reach the runner */
    int status;   /* EXITED: the program's wait(2) status */
    bool expired; /* EXITED: killed at the deadline */
    /* Name of the unkillable process. EXITED without a pid: name of a descendant that was stopped
     * because it outlived the program, or empty. */
    char name[16];
};

#define SUPERVISOR_UNLOCKED_WARNING                                                                \
    "cannot lock a supervisor in memory, so a program can outlast its lease if the host runs out " \
    "of memory; raise LimitMEMLOCK= or ulimit -l"

/* Starts a supervisor without waiting for the program. *out is set before signals are unblocked, so
 * handlers can forward them. Errors: IO. */
enum err supervisor_start(struct supervisors *all, const struct supervisor_spec *spec,
                          struct supervisor **out, struct errmsg *errmsg);
/* Returns the process ID of the owner's child, or 0 if it has been reaped. */
pid_t supervisor_pid(const struct supervisor *s);
/* Returns a descriptor that is readable when an event is pending. */
int supervisor_fd(const struct supervisor *s);
/* Reads the next event, if any. The final event is returned repeatedly. */
bool supervisor_read(struct supervisor *s, struct supervisor_event *out);

/* Extends or shortens the deadline. Thread-safe. */
void supervisor_set_deadline(struct supervisor *s, uint64_t deadline_us);
/* Signals the program (see detached). SIGKILL goes to the whole tree, and 0 only makes the
 * supervisor check its deadline. Async-signal-safe. */
void supervisor_signal(struct supervisor *s, int number);
/* Kills the orphans of killed supervisors. Returns false if there are none. */
bool supervisor_kill_orphans(const struct supervisors *all);
/* Returns true, after the final event, while processes that outlived a killed supervisor or proxy
 * may be running. Each call tries to kill them again. */
bool supervisor_has_survivors(struct supervisor *s);
/* Kills the whole tree immediately, or makes a cleanup command due. The exit event is still
 * delivered. */
void supervisor_kill(struct supervisor *s);
/* Kills any remaining processes without waiting and frees s. Accepts NULL. */
void supervisor_free(struct supervisor *s);

/* Returns true if the process is a supervisor or a monitor. */
bool supervisor_is_running_as(pid_t pid);
/* Returns the time that the supervisor or proxy of a cleanup command needs once the command is due,
 * or 0 for any other process. */
uint64_t supervisor_cleanup_limit_us(pid_t pid);
/* Kills orphans reparented to a stopped node. Used by the guardian. */
void supervisor_kill_node_orphans(pid_t node);

/* Converts a FAILED event to an error code and message. */
enum err supervisor_failure(const struct supervisor_event *event, const char *program,
                            const char *cwd, struct errmsg *errmsg);

#endif
