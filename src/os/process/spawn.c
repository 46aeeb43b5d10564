#include "os/process/spawn.h"

#include <errno.h>
#include <fcntl.h>
#include <string.h>
#include <unistd.h>

#include "os/process/scopes.h"

/* ---- pipes ---------------------------------------------------------------------------------- */

enum { ENDS_PIPES = 3 };

/* Child and parent ends of stdin, stdout and stderr; -1 if unused. */
struct ends {
    int child[ENDS_PIPES];
    int parent[ENDS_PIPES];
};

static void close_one(int *fd)
{
    if (*fd >= 0) {
        close(*fd);
        *fd = -1;
    }
}

static void close_ends(int fds[ENDS_PIPES])
{
    for (int i = 0; i < ENDS_PIPES; i++) {
        close_one(&fds[i]);
    }
}

/* Moves a descriptor above 2 so that dup2() in the child cannot overwrite it. */
static bool move_above_stdio(int *fd)
{
    if (*fd >= 0 && *fd <= STDERR_FILENO) {
        int moved = fcntl(*fd, F_DUPFD_CLOEXEC, STDERR_FILENO + 1);
        close(*fd);
        *fd = moved;
    }
    return *fd >= 0;
}

/* Opens a pipe for the standard descriptor i, or /dev/null if it is not piped. The caller must
 * close the ends even after a failure. */
static bool open_pipe(struct ends *ends, int i, bool piped)
{
    if (!piped) {
        ends->child[i] = open("/dev/null", (i == STDIN_FILENO ? O_RDONLY : O_WRONLY) | O_CLOEXEC);
        return move_above_stdio(&ends->child[i]);
    }
    int fds[2];
    if (pipe2(fds, O_CLOEXEC) != 0) {
        return false;
    }
    ends->child[i] = fds[i == STDIN_FILENO ? 0 : 1];
    ends->parent[i] = fds[i == STDIN_FILENO ? 1 : 0];
    return move_above_stdio(&ends->child[i]) && move_above_stdio(&ends->parent[i]) &&
           fcntl(ends->parent[i], F_SETFL, O_NONBLOCK) == 0;
}

static bool open_pipes(const struct process_spec *spec, struct ends *ends)
{
    *ends = (struct ends){{-1, -1, -1}, {-1, -1, -1}};
    return open_pipe(ends, STDIN_FILENO, spec->input) &&
           open_pipe(ends, STDOUT_FILENO, spec->read[PROCESS_STDOUT]) &&
           open_pipe(ends, STDERR_FILENO, spec->read[PROCESS_STDERR]);
}

/* ---- the program ---------------------------------------------------------------------------- */

enum err spawn(struct supervisors *all, const struct process_spec *spec, const char *runner,
               int lock_fd, const struct cleanup_markers *markers, int *scopes_file_fd,
               struct spawned *out, struct errmsg *errmsg)
{
    int scopes_fd = spec->scopes.count > 0 ? scopes_join(scopes_file_fd, spec) : -1;
    if (spec->scopes.count > 0 && !move_above_stdio(&scopes_fd)) {
        return err_format(errmsg, ERR_IO, "cannot run %s: cannot bind it to its lease: %s",
                          spec->argv[0], strerror(errno));
    }
    bool has_group = spec->cleanup.group != 0 && lock_fd >= 0;
    int group_fd = has_group ? scopes_join_group(lock_fd, spec->cleanup.group) : -1;
    if (has_group && !move_above_stdio(&group_fd)) {
        int saved_errno = errno;
        close_one(&scopes_fd);
        return err_format(errmsg, ERR_IO, "cannot defer %s: cannot lock the data directory: %s",
                          spec->argv[0], strerror(saved_errno));
    }
    struct ends ends;
    if (!open_pipes(spec, &ends)) {
        int saved_errno = errno;
        close_one(&group_fd);
        close_one(&scopes_fd);
        close_ends(ends.child);
        close_ends(ends.parent);
        return err_format(errmsg, ERR_IO, "cannot run %s: cannot create a pipe: %s", spec->argv[0],
                          strerror(saved_errno));
    }
    /* Cleanup commands and proxies outlive the node, and the lock of the data directory would
     * prevent its restart. They hold only the lock of their group, if they have one. */
    const bool outlives_node = spec->cleanup.timeout_us != 0 || runner != NULL;
    struct supervisor_spec supervised = {
        .argv = spec->argv,
        .environment = spec->env,
        .cwd = spec->cwd,
        .stdio = ends.child,
        .input_path = spec->input_path,
        .deadline_us = process_deadline_us(spec->lease_until_us, spec->hold_until_us),
        .stop_us = spec->stop_us,
        .stop_signal = spec->stop_signal,
        .nice = spec->nice,
        .detached = true,
        .signals_main_only = spec->signals_main_only,
        .drops_net_admin = spec->drops_net_admin,
        .lock_fd = outlives_node ? group_fd : lock_fd,
        .runner = runner,
        .scopes_fd = &scopes_fd,
        .deferral = {.timeout_us = spec->cleanup.timeout_us,
                     .scopes = spec->scopes,
                     .position = spec->cleanup.position,
                     .outlasts_lease = spec->cleanup.group != 0,
                     .markers = *markers},
    };
    memcpy(supervised.deferral.label, spec->cleanup.label, sizeof spec->cleanup.label);
    enum err e = supervisor_start(all, &supervised, &out->supervisor, errmsg);
    close_one(&group_fd);
    close_one(&scopes_fd);
    close_ends(ends.child);
    if (e != ERR_OK) {
        close_ends(ends.parent);
        return e;
    }
    out->input = ends.parent[STDIN_FILENO];
    out->output[PROCESS_STDOUT] = ends.parent[STDOUT_FILENO];
    out->output[PROCESS_STDERR] = ends.parent[STDERR_FILENO];
    return ERR_OK;
}
