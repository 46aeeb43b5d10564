#include "os/process/processes.h"

#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <unistd.h>

#include "base/alloc.h"
#include "os/process/processes_internal.h"
#include "os/process/runner_status.h"
#include "os/process/scopes.h"
#include "os/systemd_sandbox.h"
#include "os/thread.h"

/* ---- commands ------------------------------------------------------------------------------- */

enum command_kind {
    COMMAND_START,
    COMMAND_READ,
    COMMAND_WRITE,
    COMMAND_WAIT,
    COMMAND_CLOSE_INPUT,
    COMMAND_CLOSE_OUTPUT,
    COMMAND_SIGNAL,
    COMMAND_HOLD,
    COMMAND_RELEASE,
};

struct command {
    enum command_kind kind;
    uint64_t call; /* 0: no reply expected */
    uint64_t process;
    struct process_spec spec; /* START; owns its strings */
    struct process_read read; /* READ */
    struct buffer data;       /* WRITE */
    int signal;               /* SIGNAL */
    uint64_t until_us;        /* HOLD */
    STAILQ_ENTRY(command) link;
};

static void free_strings(const char *const *strings)
{
    for (size_t i = 0; strings != NULL && strings[i] != NULL; i++) {
        free((void *)(uintptr_t)strings[i]);
    }
    free((void *)(uintptr_t)strings);
}

static const char *const *copy_strings(const char *const *strings)
{
    size_t count = 0;
    while (strings[count] != NULL) {
        count++;
    }
    const char **copy = alloc_zeroed(count + 1, sizeof *copy);
    for (size_t i = 0; i < count; i++) {
        copy[i] = alloc_string(strings[i]);
    }
    return copy;
}

static void command_free(struct command *c)
{
    free_strings(c->spec.argv);
    free_strings(c->spec.env);
    free((void *)(uintptr_t)c->spec.cwd);
    free((void *)(uintptr_t)c->spec.input_path);
    free((void *)(uintptr_t)c->spec.user);
    buffer_close(&c->data);
    free(c);
}

/* Queues a command for the process thread, which frees its strings and data. */
static void submit_command(void *ctx, struct command command)
{
    struct processes *all = ctx;
    struct command *c = NEW(struct command);
    *c = command;
    pthread_mutex_lock(&all->mutex);
    STAILQ_INSERT_TAIL(&all->commands, c, link);
    pthread_mutex_unlock(&all->mutex);
    loop_wake(all->loop);
}

static void port_start(void *ctx, uint64_t call, uint64_t process, const struct process_spec *spec)
{
    struct process_spec copy = *spec;
    copy.argv = copy_strings(spec->argv);
    copy.env = copy_strings(spec->env);
    copy.cwd = spec->cwd != NULL ? alloc_string(spec->cwd) : NULL;
    copy.input_path = spec->input_path != NULL ? alloc_string(spec->input_path) : NULL;
    copy.user = spec->user != NULL ? alloc_string(spec->user) : NULL;
    submit_command(ctx, (struct command){
                            .kind = COMMAND_START, .call = call, .process = process, .spec = copy});
}

static void port_read(void *ctx, uint64_t call, uint64_t process, struct process_read what)
{
    submit_command(ctx, (struct command){
                            .kind = COMMAND_READ, .call = call, .process = process, .read = what});
}

static void port_write(void *ctx, uint64_t call, uint64_t process, struct bytes data)
{
    struct command c = {.kind = COMMAND_WRITE, .call = call, .process = process};
    buffer_add_bytes(&c.data, data);
    submit_command(ctx, c);
}

static void port_wait(void *ctx, uint64_t call, uint64_t process)
{
    submit_command(ctx, (struct command){.kind = COMMAND_WAIT, .call = call, .process = process});
}

static void port_close_input(void *ctx, uint64_t process)
{
    submit_command(ctx, (struct command){.kind = COMMAND_CLOSE_INPUT, .process = process});
}

static void port_close_output(void *ctx, uint64_t process)
{
    submit_command(ctx, (struct command){.kind = COMMAND_CLOSE_OUTPUT, .process = process});
}

static void port_signal(void *ctx, uint64_t process, int number)
{
    submit_command(ctx,
                   (struct command){.kind = COMMAND_SIGNAL, .process = process, .signal = number});
}

static void port_hold(void *ctx, uint64_t process, uint64_t until_us)
{
    submit_command(
        ctx, (struct command){.kind = COMMAND_HOLD, .process = process, .until_us = until_us});
}

static void port_release(void *ctx, uint64_t call, uint64_t process)
{
    submit_command(ctx,
                   (struct command){.kind = COMMAND_RELEASE, .call = call, .process = process});
}

static void execute_command(struct processes *all, struct command *c)
{
    if (c->kind == COMMAND_START) {
        subprocess_start(all, c->call, c->process, &c->spec);
        return;
    }
    struct subprocess *child = subprocess_find(all, c->process);
    if (child == NULL) {
        if (c->call != 0) {
            processes_reply(all, c->call, ERR_NOT_FOUND, "no such process", (struct slice){0});
        }
        return;
    }
    switch (c->kind) {
    case COMMAND_START: /* handled above */
        break;
    case COMMAND_READ:
        subprocess_read(child, c->call, c->read);
        break;
    case COMMAND_WRITE:
        subprocess_write(child, c->call, buffer_bytes(&c->data));
        break;
    case COMMAND_WAIT:
        subprocess_wait(child, c->call);
        break;
    case COMMAND_CLOSE_INPUT:
        subprocess_close_input(child);
        break;
    case COMMAND_CLOSE_OUTPUT:
        subprocess_close_output(child);
        break;
    case COMMAND_SIGNAL:
        subprocess_signal(child, c->signal);
        break;
    case COMMAND_HOLD:
        processes_set_hold(all, child, c->until_us);
        break;
    case COMMAND_RELEASE:
        subprocess_release(child, c->call);
        break;
    }
}

static void on_wake(void *ctx)
{
    struct processes *all = ctx;
    struct commands due = STAILQ_HEAD_INITIALIZER(due);
    pthread_mutex_lock(&all->mutex);
    STAILQ_CONCAT(&due, &all->commands);
    pthread_mutex_unlock(&all->mutex);
    struct command *c;
    while ((c = STAILQ_FIRST(&due)) != NULL) {
        STAILQ_REMOVE_HEAD(&due, link);
        execute_command(all, c);
        command_free(c);
    }
}

void processes_reply(struct processes *all, uint64_t call, enum err err, const char *message,
                     struct slice result_take)
{
    all->options.reply(all->options.ctx, call, err, message, result_take);
}

/* ---- accounts ------------------------------------------------------------------------------- */

static const char *runner_directory(const struct processes *all)
{
    return all->options.runner_dir != NULL ? all->options.runner_dir : RUNNER_DIRECTORY;
}

void processes_runner_path(const struct processes *all, const char *user, char out[PATH_MAX])
{
    snprintf(out, PATH_MAX, "%s/%s.socket", runner_directory(all), user);
}

static enum process_user_state port_check_user(void *ctx, const char *user)
{
    const struct processes *all = ctx;
    char path[PATH_MAX];
    processes_runner_path(all, user, path);
    if (access(path, W_OK) == 0) {
        return runner_status_has(runner_directory(all), user, RUNNER_READY)
                   ? PROCESS_USER_ALLOWED
                   : PROCESS_USER_NOT_RUNNING;
    }
    /* sd_booted(3) checks the same path. Runners in a custom directory need no systemd. */
    bool has_systemd = all->options.runner_dir != NULL || access("/run/systemd/system", F_OK) == 0;
    return has_systemd ? PROCESS_USER_NOT_ALLOWED : PROCESS_USER_UNSUPPORTED;
}

/* ---- leases --------------------------------------------------------------------------------- */

/* Passes the earlier of lease_until_us and hold_until_us to the supervisor and, for a cleanup
 * command, to the guardian. The caller holds all->mutex. */
static void publish_deadline(struct subprocess *child)
{
    uint64_t deadline_us = process_deadline_us(child->lease_until_us, child->hold_until_us);
    supervisor_set_deadline(child->supervisor, deadline_us);
    if (child->cleanup != NULL) {
        child->cleanup->deadline_us = deadline_us;
    }
}

/* Returns the lease deadline, including extensions since the spawn request. The caller holds
 * all->mutex. */
static uint64_t lease_deadline_us(const struct processes *all, uint64_t token,
                                  uint64_t lease_until_us)
{
    bool is_extended = token != 0 && all->token == token && all->lease_until_us > lease_until_us;
    return is_extended ? all->lease_until_us : lease_until_us;
}

uint64_t processes_lease_deadline_us(struct processes *all, const struct process_spec *spec)
{
    pthread_mutex_lock(&all->mutex);
    uint64_t until_us = lease_deadline_us(all, spec->token, spec->lease_until_us);
    pthread_mutex_unlock(&all->mutex);
    return until_us;
}

void processes_add(struct processes *all, struct subprocess *child)
{
    pthread_mutex_lock(&all->mutex);
    LIST_INSERT_HEAD(&all->subprocesses, child, link);
    all->running_count++;
    uint64_t until_us = lease_deadline_us(all, child->token, child->lease_until_us);
    if (until_us != child->lease_until_us) {
        child->lease_until_us = until_us;
        publish_deadline(child);
    }
    pthread_mutex_unlock(&all->mutex);
}

void processes_remove(struct processes *all, struct subprocess *child)
{
    pthread_mutex_lock(&all->mutex);
    LIST_REMOVE(child, link);
    pthread_mutex_unlock(&all->mutex);
}

void processes_unbind(struct processes *all, struct subprocess *child)
{
    pthread_mutex_lock(&all->mutex);
    all->running_count--;
    child->token = child->hold_until_us = 0;
    pthread_mutex_unlock(&all->mutex);
}

void processes_set_hold(struct processes *all, struct subprocess *child, uint64_t until_us)
{
    pthread_mutex_lock(&all->mutex);
    if (child->hold_until_us != 0) {
        child->hold_until_us = until_us;
        publish_deadline(child);
    }
    pthread_mutex_unlock(&all->mutex);
}

static void port_lease(void *ctx, uint64_t token, uint64_t until_us)
{
    struct processes *all = ctx;
    struct subprocess *child;
    pthread_mutex_lock(&all->mutex);
    all->token = token;
    all->lease_until_us = until_us;
    LIST_FOREACH (child, &all->subprocesses, link) {
        if (token != 0 && child->token == token) {
            child->lease_until_us = until_us;
            publish_deadline(child);
        }
    }
    pthread_mutex_unlock(&all->mutex);
}

/* ---- cleanup commands ------------------------------------------------------------------------ */

static bool port_has_cleanup(void *ctx, uint64_t group)
{
    const struct processes *all = ctx;
    return scopes_has_group(all->lock_fd, group);
}

static enum err port_each_failed_cleanup(void *ctx, process_failure_fn *visit, void *visit_ctx)
{
    const struct processes *all = ctx;
    return cleanup_markers_each_failed(&all->markers, visit, visit_ctx);
}

static bool port_record_failed_cleanup(void *ctx, const struct process_failed_cleanup *failure)
{
    const struct processes *all = ctx;
    return cleanup_markers_record(&all->markers, failure);
}

static void port_forget_failed_cleanups(void *ctx, const char *label)
{
    const struct processes *all = ctx;
    cleanup_markers_forget(&all->markers, label);
}

static enum err port_check_cleanup_tracking(void *ctx, struct errmsg *errmsg)
{
    const struct processes *all = ctx;
    return cleanup_markers_check(&all->markers, errmsg);
}

void processes_track_cleanups(struct processes *all, uint64_t member)
{
    cleanup_markers_init(&all->markers, member);
}

/* ---- lifecycle ------------------------------------------------------------------------------- */

static void *thread_main(void *ctx)
{
    struct processes *all = ctx;
    loop_run(all->loop);
    return NULL;
}

enum err processes_open(const struct processes_options *options, struct processes **out,
                        struct errmsg *errmsg)
{
    struct processes *all = NEW(struct processes);
    all->options = *options;
    all->port = (struct process_port){.ctx = all,
                                      .start = port_start,
                                      .read = port_read,
                                      .write = port_write,
                                      .wait = port_wait,
                                      .close_input = port_close_input,
                                      .close_output = port_close_output,
                                      .signal = port_signal,
                                      .hold = port_hold,
                                      .release = port_release,
                                      .lease = port_lease,
                                      .check_user = port_check_user,
                                      .sandbox_hint = systemd_sandbox_hint,
                                      .has_cleanup = port_has_cleanup,
                                      .each_failed_cleanup = port_each_failed_cleanup,
                                      .record_failed_cleanup = port_record_failed_cleanup,
                                      .forget_failed_cleanups = port_forget_failed_cleanups,
                                      .check_cleanup_tracking = port_check_cleanup_tracking};
    all->loop = loop_new();
    all->lock_fd = all->scopes_fd = -1;
    LIST_INIT(&all->subprocesses);
    LIST_INIT(&all->supervisors);
    STAILQ_INIT(&all->commands);
    pthread_mutex_init(&all->mutex, NULL);
    loop_on_wake(all->loop, on_wake, all);
    int errnum = thread_start(thread_main, all, &all->thread);
    if (errnum != 0) {
        loop_free(all->loop);
        pthread_mutex_destroy(&all->mutex);
        free(all);
        return err_format(errmsg, ERR_IO, "cannot start the process thread: %s", strerror(errnum));
    }
    pthread_setname_np(all->thread, "processes");
    *out = all;
    return ERR_OK;
}

static void sleep_one_ms(void)
{
    poll(NULL, 0, 1);
}

enum err processes_lock_dir(struct processes *all, const char *data_dir, struct errmsg *errmsg)
{
    enum { TIMEOUT_MS = 5000 };
    int fd = open(data_dir, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    if (fd < 0) {
        return err_format(errmsg, ERR_IO, "cannot open %s: %s", data_dir, strerror(errno));
    }
    for (int ms = 0; flock(fd, LOCK_EX | LOCK_NB) != 0; ms++) {
        if (errno != EWOULDBLOCK) {
            int saved_errno = errno;
            close(fd);
            return err_format(errmsg, ERR_IO, "cannot lock %s: %s", data_dir,
                              strerror(saved_errno));
        }
        if (ms == TIMEOUT_MS) {
            close(fd);
            return err_format(
                errmsg, ERR_BUSY,
                "child processes from a previous run are still running after SIGKILL; "
                "look under the mk-supervisor processes that have %s open",
                data_dir);
        }
        sleep_one_ms();
    }
    all->lock_fd = fd;
    return ERR_OK;
}

/* Kills all children in parallel, and frees them. For a cleanup command, supervisor_kill() starts
 * the command instead. Such commands and any survivors are left to the guardian. */
static void kill_all(struct processes *all)
{
    enum { TIMEOUT_MS = 2000 };
    struct subprocess *child, *next;
    LIST_FOREACH (child, &all->subprocesses, link) {
        if (!child->exited) {
            supervisor_kill(child->supervisor);
        }
    }
    for (int ms = 0; ms < TIMEOUT_MS && !LIST_EMPTY(&all->subprocesses); ms++) {
        for (child = LIST_FIRST(&all->subprocesses); child != NULL; child = next) {
            next = LIST_NEXT(child, link);
            if (child->cleanup != NULL || subprocess_poll_exit(child)) {
                subprocess_free(child);
            }
        }
        if (!LIST_EMPTY(&all->subprocesses)) {
            sleep_one_ms();
        }
    }
    while ((child = LIST_FIRST(&all->subprocesses)) != NULL) {
        subprocess_free(child);
    }
}

void processes_stop(struct processes *all)
{
    if (all == NULL || all->stopped) {
        return;
    }
    all->stopped = true;
    loop_stop(all->loop);
    pthread_join(all->thread, NULL);
    kill_all(all);
}

void processes_close(struct processes *all)
{
    if (all == NULL) {
        return;
    }
    processes_stop(all);
    struct command *c;
    while ((c = STAILQ_FIRST(&all->commands)) != NULL) {
        STAILQ_REMOVE_HEAD(&all->commands, link);
        command_free(c);
    }
    if (all->lock_fd >= 0) {
        close(all->lock_fd);
    }
    if (all->scopes_fd >= 0) {
        close(all->scopes_fd);
    }
    loop_free(all->loop);
    pthread_mutex_destroy(&all->mutex);
    free(all);
}

const struct process_port *processes_port(const struct processes *all)
{
    return &all->port;
}
