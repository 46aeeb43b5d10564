/* Definitions shared by processes.c (thread, commands, leases) and subprocess.c (one child
 * process). */
#ifndef MK_OS_PROCESS_PROCESSES_INTERNAL_H
#define MK_OS_PROCESS_PROCESSES_INTERNAL_H

#include <limits.h>
#include <pthread.h>
#include <sys/queue.h>

#include "os/blocked_calls.h"
#include "os/loop.h"
#include "os/process/proc.h"
#include "os/process/processes.h"
#include "os/process/spawn.h"
#include "port/guardian_page.h"

struct event;

/* A pending write or wait call. */
struct waiting_call {
    uint64_t call;
    uint64_t end_offset; /* stream offset at which a write completes */
    STAILQ_ENTRY(waiting_call) link;
};
STAILQ_HEAD(waiting_calls, waiting_call);

struct output_stream {
    int fd; /* -1 after EOF */
    struct event *readable;
    struct buffer buffered;
    uint64_t buffered_offset; /* stream offset of the buffered data */
    uint64_t call;            /* pending read, or 0 */
    uint64_t read_offset;     /* offset of the pending read */
};

/* A child process of a script. It is freed when it has both exited and been released, when its
 * start fails, or when the thread stops. */
struct subprocess {
    struct processes *all;
    uint64_t id;
    struct supervisor *supervisor; /* NULL after the exit has been handled */
    struct event *supervisor_readable;
    uint64_t start_call;        /* 0 once completed */
    char *program, *cwd, *user; /* for messages */
    struct call_label label;
    struct watched_call watched; /* the start, or the exit after SIGKILL */
    bool is_leased;              /* runs under a lease, or is a cleanup command */
    struct output_stream streams[PROCESS_STREAMS];
    int input; /* -1: closed */
    struct event *writable;
    struct buffer unwritten;
    uint64_t written;  /* total bytes written */
    bool close_wanted; /* close stdin once `unwritten` is empty */
    struct waiting_calls writes;
    struct waiting_calls waits;

    /* Deadline state, protected by all->mutex. */
    uint64_t token; /* leadership fencing token, or 0 */
    uint64_t lease_until_us;
    uint64_t hold_until_us; /* deadline of the script's lock, or 0 */

    bool exited;                     /* the whole process tree is gone */
    bool released;                   /* free after exit */
    uint64_t release_call;           /* pending release call, or 0 */
    int status;                      /* wait(2) status */
    char leftover[PROCESS_NAME_MAX]; /* see supervisor_event.name */
    /* Slot in the guardian's page; NULL for an ordinary process. */
    struct guardian_cleanup *cleanup;
    _Atomic int32_t *proxy;        /* slot in the guardian's page, or NULL */
    struct event *survivors_timer; /* see wait_for_survivors() */
    unsigned survivors_polls;      /* expirations of that timer */
    pid_t unkillable;              /* descendant that has survived SIGKILL, or 0 */
    LIST_ENTRY(subprocess) link;
};
LIST_HEAD(subprocess_list, subprocess);

struct command;
STAILQ_HEAD(commands, command);

struct processes {
    struct processes_options options;
    struct process_port port;
    struct loop *loop;
    pthread_t thread;
    bool stopped;
    struct supervisors supervisors; /* accessed only by the process thread */
    int lock_fd;                    /* data directory lock, or -1 */
    int scopes_fd;                  /* see scopes_join() */
    struct cleanup_markers markers; /* constant once a child has started */
    bool has_reported_unlocked;     /* SUPERVISOR_UNLOCKED_WARNING has been logged */

    pthread_mutex_t mutex; /* protects the remaining fields */
    struct commands commands;
    struct subprocess_list subprocesses; /* modified only by the process thread */
    unsigned running_count;              /* children that have not exited */
    /* Current leader lease, which any thread may extend. */
    uint64_t token;
    uint64_t lease_until_us;
};

/* ---- subprocess.c (process thread only) ------------------------------------------------------ */

/* Starts a child process and replies to the call. */
void subprocess_start(struct processes *all, uint64_t call, uint64_t id,
                      const struct process_spec *spec);
/* Returns NULL if the process is unknown or released. */
struct subprocess *subprocess_find(struct processes *all, uint64_t id);
void subprocess_read(struct subprocess *child, uint64_t call, struct process_read what);
void subprocess_write(struct subprocess *child, uint64_t call, struct bytes data);
void subprocess_wait(struct subprocess *child, uint64_t call);
void subprocess_close_input(struct subprocess *child);
void subprocess_close_output(struct subprocess *child);
void subprocess_signal(struct subprocess *child, int signal);
void subprocess_release(struct subprocess *child, uint64_t call);
/* Frees the process without completing its pending calls. */
void subprocess_free(struct subprocess *child);
/* Polls for the exit of the whole process tree. Used after the thread has stopped. */
bool subprocess_poll_exit(struct subprocess *child);

/* ---- processes.c ----------------------------------------------------------------------------- */

/* Completes a port call through options.reply. */
void processes_reply(struct processes *all, uint64_t call, enum err err, const char *message,
                     struct slice result_take);
/* Formats the path of the socket of an account's runner. */
void processes_runner_path(const struct processes *all, const char *user, char out[PATH_MAX]);
/* Returns the current deadline of the leader lease that the spec refers to. */
uint64_t processes_lease_deadline_us(struct processes *all, const struct process_spec *spec);
/* Registers a process, applying any lease extension made during startup. */
void processes_add(struct processes *all, struct subprocess *child);
/* Detaches an exited process from its lease and lock, and stops counting it as running. Other
 * threads no longer use its supervisor afterward. */
void processes_unbind(struct processes *all, struct subprocess *child);
void processes_remove(struct processes *all, struct subprocess *child);
/* Updates hold_until_us, unless the process does not run under a lock. */
void processes_set_hold(struct processes *all, struct subprocess *child, uint64_t until_us);

#endif
