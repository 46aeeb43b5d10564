/* A child process with output and exit callbacks on the event loop. The child is killed when this
 * process exits (PR_SET_PDEATHSIG). It has its own process group, /dev/null as stdin and no
 * MOONKEEPER_* variables. */
#ifndef MK_OS_PROCESS_CHILD_H
#define MK_OS_PROCESS_CHILD_H

#include <sys/types.h>

#include "base/err.h"
#include "os/loop.h"

struct child;

struct child_options {
    const char *const *argv; /* NULL-terminated; argv[0] is the path */
    void *ctx;
    /* Called for each line of stdout or stderr, without the newline. */
    void (*on_line)(void *ctx, const char *text);
    /* Called with the wait(2) status after all output is delivered. May free the child. */
    void (*on_exit)(void *ctx, int status);
};

/* Starts a child. An exec failure appears as an output line and exit status 127. Errors: IO. */
enum err child_start(struct loop *loop, const struct child_options *options, struct child **out,
                     struct errmsg *errmsg);
/* Kills the child if it is running and frees it, without callbacks. Accepts NULL. */
void child_free(struct child *c);
/* Returns 0 once the child has been reaped. */
pid_t child_pid(const struct child *c);

/* Returns the first child of a process, or 0. */
pid_t process_first_child(pid_t parent);

/* Sends SIGKILL to a process, which need not be a child, and waits up to two seconds for it to
 * exit. */
void process_kill_and_wait(pid_t pid);

/* Watches for a process to exit, without reaping it. The process need not be a child. */
struct process_watch;
/* Returns NULL if the process does not exist. The callback runs once, on the loop. */
struct process_watch *process_watch_new(struct loop *loop, pid_t pid, void (*exit_cb)(void *ctx),
                                        void *ctx);
/* Accepts NULL. */
void process_watch_free(struct process_watch *w);

#endif
