/* Child process interface for scripts. Each child runs in its own process group, without a shell.
 *
 * The caller assigns unique, nonzero process and call IDs. Functions that take a call ID complete
 * exactly once, on any thread, through the implementation's completion callback. They fail with
 * NOT_FOUND for an unknown process; the other functions ignore unknown processes. Calls for the
 * same process run in order.
 *
 * A process is finished only when all of its descendants have exited, even if they changed
 * process group or session. Descendants that outlive it receive stop_signal and are killed after
 * stop_us. The whole process tree is killed when the process is released, the port closes, the node
 * exits, or the associated leader lease or lock expires. In the last three cases, it is killed even
 * if the node is unresponsive.
 *
 * All functions may be called from the script thread, and lease() from any thread. None invokes the
 * callback directly. */
#ifndef MK_PORT_PROCESS_H
#define MK_PORT_PROCESS_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"
#include "port/call_label.h"

enum process_stream { PROCESS_STDOUT, PROCESS_STDERR, PROCESS_STREAMS };

/* Maximum unread bytes buffered per stream before the child blocks. */
enum { PROCESS_UNREAD_MAX = 65536 };

/* Running processes of an app and of a node. A further start fails with ERR_BUSY. */
enum { PROCESS_PER_APP_MAX = 256, PROCESS_RUNNING_MAX = 2 * PROCESS_PER_APP_MAX };

enum { PROCESS_SCOPES_MAX = 16, PROCESS_CLEANUPS_MAX = 63, PROCESS_LABEL_BYTES = 256 };

/* The leases that a process runs under, innermost first, as numbers unique to this node process. */
struct process_scopes {
    uint32_t count;
    uint64_t ids[PROCESS_SCOPES_MAX];
};

/* Marks a process as a cleanup command. The events that would kill an ordinary process start a
 * cleanup command instead: a signal, the release of the process, the exit of the node, or reaching
 * its deadline. It first waits for the other processes in its innermost scope, except for cleanup
 * commands with a lower position.
 *
 * The command runs at least once and is retried until timeout_us after its deadline. stdout has
 * one line for each failed attempt. The exit status is 0 if an attempt succeeded.
 *
 * A command of leader-only work has a group, and outlasts its lease: it waits for the commands that
 * precede it however long they take, and is retried until timeout_us after its first attempt began.
 *
 * A command with a user ends with SIGPIPE if its runner has exited. systemd then runs it, before a
 * new runner starts. After any other signal, the runner may still be running it. */
struct process_cleanup {
    uint64_t timeout_us;             /* Limit for one attempt; 0 for an ordinary process. */
    uint32_t position;               /* Less than PROCESS_CLEANUPS_MAX. */
    uint8_t secret[16];              /* See struct guardian_cleanup. */
    uint64_t group;                  /* See has_cleanup(); less than 2^62, and 0 for none. */
    char label[PROCESS_LABEL_BYTES]; /* "APP/COMMAND", without secrets. */
};

enum { PROCESS_CAUSE_BYTES = 768 };

struct process_failed_cleanup {
    const char *label;
    const char *cause; /* Empty if no script has seen the failure. */
};
typedef void process_failure_fn(void *ctx, const struct process_failed_cleanup *failure);

/* Returns the delay before a cleanup command's next attempt. It is 50 ms after the first failure,
 * and doubles up to 800 ms. */
static inline uint64_t process_cleanup_retry_us(uint32_t failures)
{
    return UINT64_C(25000) << (failures < 5 ? failures : 5);
}

enum { PROCESS_NICE_MAX = 19 };
enum { PROCESS_USER_MAX = 32 }; /* Maximum length of an account name. */

/* Whether programs can run under an account on this host. */
enum process_user_state {
    PROCESS_USER_ALLOWED,
    PROCESS_USER_NOT_RUNNING, /* The account is allowed, but its runner is stopped or restarting. */
    PROCESS_USER_NOT_ALLOWED, /* The administrator has not enabled the account's runner. */
    PROCESS_USER_UNSUPPORTED, /* The host does not run systemd. */
};

struct process_spec {
    const char *const *argv; /* NULL-terminated; argv[0] is looked up in PATH. */
    const char *const *env;  /* Additional "NAME=value" variables, NULL-terminated. */
    const char *cwd;         /* NULL inherits the node's working directory. */
    /* Account to run as, or NULL. The name must be usable in a file name. The program inherits the
     * environment and working directory of that account's runner instead of the node's. */
    const char *user;
    /* Regular file to use as stdin, or NULL. It is opened as the node's user, and must not be a
     * symbolic link. The simulator ignores it. */
    const char *input_path;
    struct call_label label;    /* The program, and the paths on which its start can block. */
    bool input;                 /* Connect stdin to a pipe; otherwise stdin is empty. */
    bool read[PROCESS_STREAMS]; /* Capture the stream instead of discarding it. */
    uint64_t token;             /* Fencing token of the associated leadership, or 0. */
    uint64_t lease_until_us;    /* Kill deadline, extended by lease(). */
    uint64_t hold_until_us;     /* Kill deadline, extended by hold(); 0 for none. */
    int stop_signal;            /* Signal sent to remaining descendants. */
    uint64_t stop_us;           /* Grace period after stop_signal. */
    bool signals_main_only;     /* signal() does not reach the rest of the process group. */
    bool drops_net_admin;       /* Withhold the node's CAP_NET_ADMIN and CAP_NET_RAW. */
    int nice;                   /* Added to the inherited nice value; 0 to PROCESS_NICE_MAX. */
    struct process_scopes scopes;
    struct process_cleanup cleanup;
};

struct process_read {
    enum process_stream stream;
    /* Stream offset to read from. Only data before this offset is discarded, so an abandoned read
     * loses no output. */
    uint64_t offset;
};

/* Returns the earlier of the two kill deadlines. */
static inline uint64_t process_deadline_us(uint64_t lease_until_us, uint64_t hold_until_us)
{
    return hold_until_us != 0 && hold_until_us < lease_until_us ? hold_until_us : lease_until_us;
}

/* Returns the time by which a cleanup command that is due now has ended. It may wait for one
 * timeout or until its deadline, and then make a full attempt. */
static inline uint64_t process_cleanup_end_us(uint64_t now_us, uint64_t deadline_us,
                                              uint64_t timeout_us)
{
    const uint64_t start_us = deadline_us > now_us + timeout_us ? deadline_us : now_us + timeout_us;
    return start_us + timeout_us;
}

struct process_port {
    void *ctx;
    /* Starts a process and replies with its PID. spec is borrowed. Errors: NOT_FOUND (program or
     * directory), IO, BUSY (too many processes), NOT_LEADER (lease expired), FENCED (hold_until_us
     * passed). */
    void (*start)(void *ctx, uint64_t call, uint64_t process, const struct process_spec *spec);
    /* Replies with data (bin) as soon as any is available, or nil at EOF. A new read cancels a
     * pending read on the same stream. */
    void (*read)(void *ctx, uint64_t call, uint64_t process, struct process_read what);
    /* Writes to stdin and replies with nil when done. data is borrowed. Errors: IO (stdin is
     * closed). */
    void (*write)(void *ctx, uint64_t call, uint64_t process, struct bytes data);
    /* Waits for the process tree to exit. Replies with [exit code or negated signal number, name of
     * a descendant that was stopped because it outlived the process, or ""]. */
    void (*wait)(void *ctx, uint64_t call, uint64_t process);

    /* Kills the process tree, cancels pending calls and frees the handle. Replies with nil once the
     * tree has exited, unless call is 0. */
    void (*release)(void *ctx, uint64_t call, uint64_t process);

    void (*close_input)(void *ctx, uint64_t process);
    /* Closes the stdout pipe. Further writes by the child raise SIGPIPE. */
    void (*close_output)(void *ctx, uint64_t process);
    /* Signals the process group, unless signals_main_only is set; SIGKILL goes to all descendants.
     * Does nothing if the process has exited. */
    void (*signal)(void *ctx, uint64_t process, int signal);
    /* Extends the lock deadline of a process. */
    void (*hold)(void *ctx, uint64_t process, uint64_t until_us);
    /* Extends the lease deadline of all processes started with this token. */
    void (*lease)(void *ctx, uint64_t token, uint64_t until_us);
    /* Tells whether programs can run under an account. Returns at once. */
    enum process_user_state (*check_user)(void *ctx, const char *user);
    /* Returns true if a cleanup command of the group has not finished, including one of an earlier
     * node process. Returns at once. */
    bool (*has_cleanup)(void *ctx, uint64_t group);
    /* Calls visit at least once for each cleanup command that has failed since the host booted, or
     * was lost together with an earlier node process. Errors: BUSY (the outcome of other commands of
     * earlier processes is not known yet), IO (the list is incomplete; try again). */
    enum err (*each_failed_cleanup)(void *ctx, process_failure_fn *visit, void *visit_ctx);
    /* Records a failure, until a command of this node process succeeds with the same label. Returns
     * false if it cannot be recorded. */
    bool (*record_failed_cleanup)(void *ctx, const struct process_failed_cleanup *failure);
    /* Forgets the commands of this node process that have failed with this label. If label is NULL,
     * forgets all failed commands of all processes. */
    void (*forget_failed_cleanups)(void *ctx, const char *label);
    /* Checks that a failed command could be reported to later processes. NULL if it always can.
     * Errors: IO. */
    enum err (*check_cleanup_tracking)(void *ctx, struct errmsg *errmsg);
    /* Returns a static explanation if the node's sandbox may have caused an error with this text, or
     * else NULL. The member is NULL if there is never a sandbox. */
    const char *(*sandbox_hint)(const char *text);
};

#endif
