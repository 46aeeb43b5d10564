/* Runs a cleanup command once it is due. Each attempt runs under a separate, ordinary supervisor,
 * which enforces the timeout. */
#include <fcntl.h>
#include <poll.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#include "base/min.h"
#include "os/loop.h"
#include "os/process/scopes.h"
#include "os/process/supervisor_internal.h"

enum { OUTPUT_TAIL_BYTES = 200 };

static uint64_t now_us(void)
{
    struct clock_port clock = loop_clock();
    return clock_now_us(&clock);
}

/* Runs a program under a new supervisor, and returns ERR_OK if it exits with status 0. If a process
 * cannot be killed, unlocks the marker and tells the owner, but keeps waiting. */
static enum err run_to_completion(const struct supervisor_spec *spec,
                                  const struct cleanup_marker *marker, int owner_fd,
                                  struct errmsg *errmsg)
{
    struct supervisors all = LIST_HEAD_INITIALIZER(all);
    struct supervisor *s;
    enum err e = supervisor_start(&all, spec, &s, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    struct supervisor_event event = {.kind = SUPERVISOR_STARTED};
    while (event.kind != SUPERVISOR_EXITED && event.kind != SUPERVISOR_FAILED) {
        poll(&(struct pollfd){.fd = supervisor_fd(s), .events = POLLIN}, 1, -1);
        if (supervisor_read(s, &event) && event.kind == SUPERVISOR_STUCK) {
            cleanup_marker_unlock(marker);
            send(owner_fd, &event, sizeof event, MSG_NOSIGNAL | MSG_DONTWAIT);
        }
    }
    supervisor_free(s);
    if (event.kind == SUPERVISOR_FAILED) {
        return supervisor_failure(&event, spec->argv[0], spec->cwd, errmsg);
    }
    if (event.status == 0) {
        return ERR_OK;
    }
    if (event.expired) {
        return err_format(errmsg, ERR_TIMEOUT, "timed out");
    }
    return WIFEXITED(event.status)
               ? err_format(errmsg, ERR_IO, "exit status %d", WEXITSTATUS(event.status))
               : err_format(errmsg, ERR_IO, "killed by signal %d", WTERMSIG(event.status));
}

/* Prints the cause of the failure and the tail of the command's output on one line. */
static void report_failure(const char *cause, int output_fd)
{
    char tail[OUTPUT_TAIL_BYTES + 1] = "";
    off_t from = lseek(output_fd, 0, SEEK_END) - OUTPUT_TAIL_BYTES;
    ssize_t size = pread(output_fd, tail, OUTPUT_TAIL_BYTES, from > 0 ? from : 0);
    /* Unprintable bytes become spaces, except that a final one, usually a newline, is dropped. */
    for (ssize_t i = 0; i < size; i++) {
        if (tail[i] < ' ' || tail[i] > '~') {
            tail[i] = i == size - 1 ? '\0' : ' ';
        }
    }
    dprintf(STDOUT_FILENO, "%s%s%s\n", cause, size > 0 ? ": " : "", tail);
}

/* Runs the command once, and returns true if it succeeds. The output goes to a file, because a pipe
 * to an exited node would raise SIGPIPE. */
static bool attempt(const struct supervisor_spec *command, uint64_t deadline_us,
                    const struct cleanup_marker *marker, int owner_fd)
{
    int output_fd = memfd_create("output", MFD_CLOEXEC);
    const int stdio[] = {STDIN_FILENO, output_fd, output_fd};
    const struct supervisor_spec spec = {.argv = command->argv,
                                         .environment = command->environment,
                                         .cwd = command->cwd,
                                         .stdio = stdio,
                                         .deadline_us = deadline_us,
                                         .stop_signal = SIGKILL,
                                         .detached = true,
                                         .drops_net_admin = command->drops_net_admin,
                                         .lock_fd = -1,
                                         .scopes_fd = command->scopes_fd,
                                         .cgroup_fd = command->cgroup_fd};
    struct errmsg errmsg = {""};
    enum err e = run_to_completion(&spec, marker, owner_fd, &errmsg);
    if (e != ERR_OK) {
        report_failure(errmsg.text, output_fd);
    }
    close(output_fd);
    return e == ERR_OK;
}

/* Waits for the processes that must exit before the command starts; see struct process_cleanup. */
static void wait_for_scope(const struct supervisor_spec *command)
{
    const struct supervisor_deferral *d = &command->deferral;
    while (d->outlasts_lease &&
           scopes_has_preceding_cleanup(*command->scopes_fd, d->scopes.ids[0], d->position)) {
        poll(NULL, 0, 1);
    }
    /* This wait is limited, because an unkillable process must not prevent the cleanup. It may take
     * one timeout even after the deadline, because all supervisors may have been suspended and have
     * just resumed. */
    const uint64_t until_us = max_u64(command->deadline_us, now_us() + d->timeout_us);
    while (scopes_is_blocked(*command->scopes_fd, d->scopes.ids[0], d->position) &&
           now_us() < until_us) {
        poll(NULL, 0, 1);
    }
}

bool supervisor_run_deferred(const struct supervisor_spec *command,
                             const struct cleanup_marker *marker, int owner_fd)
{
    uint64_t timeout_us = command->deferral.timeout_us;
    fcntl(STDOUT_FILENO, F_SETFL, O_NONBLOCK); /* A stopped node does not read its pipe. */
    wait_for_scope(command);
    /* deadline_us limits one attempt, and end_us limits the retries. The first attempt has a full
     * timeout in any case. */
    uint64_t deadline_us = now_us() + timeout_us;
    uint64_t end_us =
        command->deferral.outlasts_lease ? deadline_us : command->deadline_us + timeout_us;
    for (uint32_t failures = 1; !attempt(command, deadline_us, marker, owner_fd); failures++) {
        uint64_t delay_us = process_cleanup_retry_us(failures);
        if (now_us() + delay_us >= end_us) {
            cleanup_marker_fail(marker);
            return false;
        }
        poll(NULL, 0, (int)(delay_us / 1000));
        deadline_us = min_u64(now_us() + timeout_us, end_us);
    }
    cleanup_marker_remove(marker);
    return true;
}
