/* Pipes, pending calls and exit handling for one child process of a script. */
#include <errno.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

#include <event2/event.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/log.h"
#include "base/min.h"
#include "base/text.h"
#include "os/process/processes_internal.h"
#include "os/systemd_sandbox.h"
#include "wire/writer.h"

/* Processes that outlive their supervisor are polled at this interval, and reported as unkillable
 * after this many polls. */
enum { SURVIVORS_INTERVAL_US = 20000, SURVIVORS_POLLS_MAX = 100 };

/* Replies with the contents of result, and closes that buffer. */
static void reply_result(struct subprocess *child, uint64_t call, struct buffer *result)
{
    processes_reply(child->all, call, ERR_OK, NULL, slice_copy(buffer_bytes(result)));
    buffer_close(result);
}

static void reply_ok(struct subprocess *child, uint64_t call)
{
    processes_reply(child->all, call, ERR_OK, NULL, (struct slice){0});
}

static void reply_error(struct subprocess *child, uint64_t call, enum err err, const char *message)
{
    processes_reply(child->all, call, err, message, (struct slice){0});
}

/* Lets the health check report the phase if it blocks; see os/blocked_calls.h. */
static void watch_phase(struct subprocess *child, const char *phase)
{
    struct buffer text = {0};
    buffer_add_format(&text, "%s %s", phase, child->label.text);
    child->watched.label = child->label;
    text_copy(child->watched.label.text, sizeof child->watched.label.text, buffer_text(&text));
    buffer_close(&text);
    blocked_calls_begin(child->all->options.blocked_calls, &child->watched);
}

static void call_add(struct waiting_calls *calls, uint64_t call, uint64_t end_offset)
{
    struct waiting_call *c = NEW(struct waiting_call);
    *c = (struct waiting_call){.call = call, .end_offset = end_offset};
    STAILQ_INSERT_TAIL(calls, c, link);
}

/* Pops the first call if its offset has been reached. Otherwise returns 0. */
static uint64_t pop_ready_call(struct waiting_calls *calls, uint64_t reached)
{
    struct waiting_call *c = STAILQ_FIRST(calls);
    if (c == NULL || c->end_offset > reached) {
        return 0;
    }
    uint64_t call = c->call;
    STAILQ_REMOVE_HEAD(calls, link);
    free(c);
    return call;
}

/* Pops the first call. Returns 0 if there is none. */
static uint64_t pop_call(struct waiting_calls *calls)
{
    return pop_ready_call(calls, UINT64_MAX);
}

static void discard_calls(struct waiting_calls *calls)
{
    while (!STAILQ_EMPTY(calls)) {
        pop_call(calls);
    }
}

static void fail_calls(struct subprocess *child, struct waiting_calls *calls, enum err err,
                       const char *message)
{
    uint64_t call;
    while ((call = pop_call(calls)) != 0) {
        reply_error(child, call, err, message);
    }
}

struct subprocess *subprocess_find(struct processes *all, uint64_t id)
{
    struct subprocess *child;
    LIST_FOREACH (child, &all->subprocesses, link) {
        if (child->id == id && !child->released) {
            return child;
        }
    }
    return NULL;
}

/* ---- stdout and stderr ----------------------------------------------------------------------- */

static void close_stream(struct output_stream *s)
{
    if (s->fd >= 0) {
        event_free(s->readable);
        close(s->fd);
        s->fd = -1;
    }
}

/* Reads until the buffer is full or the pipe is empty. After the child exits, an empty pipe counts
 * as EOF even if another process holds the write end. */
static void fill_stream(struct subprocess *child, struct output_stream *s)
{
    while (s->fd >= 0 && s->buffered.size < PROCESS_UNREAD_MAX) {
        size_t space = PROCESS_UNREAD_MAX - s->buffered.size;
        ssize_t got = read(s->fd, buffer_reserve(&s->buffered, space), space);
        if (got > 0) {
            s->buffered.size += (size_t)got;
        } else if (got < 0 && errno == EINTR) {
            continue;
        } else if (got < 0 && errno == EAGAIN && !child->exited) {
            event_add(s->readable, NULL);
            return;
        } else {
            close_stream(s);
        }
    }
}

/* Completes the pending read if data or EOF is available. */
static void complete_read(struct subprocess *child, struct output_stream *s)
{
    if (s->call == 0) {
        return;
    }
    /* The reader no longer needs the data before its offset. */
    if (s->read_offset > s->buffered_offset) {
        size_t done = min_u64(s->read_offset - s->buffered_offset, s->buffered.size);
        buffer_consume(&s->buffered, done);
        s->buffered_offset += done;
    }
    fill_stream(child, s);
    if (s->buffered.size == 0 && s->fd >= 0) {
        return;
    }
    struct buffer result = {0};
    if (s->buffered.size > 0) {
        write_bin(&result, buffer_bytes(&s->buffered));
    } else {
        write_nil(&result);
    }
    uint64_t call = s->call;
    s->call = 0;
    reply_result(child, call, &result);
}

static void on_readable(evutil_socket_t fd, short what, void *ctx)
{
    struct subprocess *child = ctx;
    (void)what;
    for (int i = 0; i < PROCESS_STREAMS; i++) {
        if (child->streams[i].fd == fd) {
            fill_stream(child, &child->streams[i]);
            complete_read(child, &child->streams[i]);
            return;
        }
    }
}

void subprocess_read(struct subprocess *child, uint64_t call, struct process_read what)
{
    struct output_stream *s = &child->streams[what.stream];
    if (s->call != 0) {
        reply_error(child, s->call, ERR_CANCELED, "superseded by another read");
    }
    s->call = call;
    s->read_offset = what.offset;
    complete_read(child, s);
}

void subprocess_close_output(struct subprocess *child)
{
    struct output_stream *s = &child->streams[PROCESS_STDOUT];
    close_stream(s);
    s->buffered_offset += s->buffered.size;
    buffer_consume(&s->buffered, s->buffered.size);
    complete_read(child, s); /* Report EOF. */
}

/* ---- stdin ----------------------------------------------------------------------------------- */

/* Closes the pipe at once, and fails the pending writes. */
static void close_input(struct subprocess *child)
{
    if (child->input >= 0) {
        event_free(child->writable);
        close(child->input);
        child->input = -1;
        buffer_close(&child->unwritten);
        fail_calls(child, &child->writes, ERR_IO, "the process has closed its stdin");
    }
}

static void flush_input(struct subprocess *child)
{
    while (child->unwritten.size > 0) {
        ssize_t put = write(child->input, child->unwritten.data, child->unwritten.size);
        if (put < 0 && errno == EINTR) {
            continue;
        }
        if (put < 0 && errno == EAGAIN) {
            event_add(child->writable, NULL);
            return;
        }
        if (put < 0) {
            close_input(child);
            return;
        }
        buffer_consume(&child->unwritten, (size_t)put);
        child->written += (size_t)put;
        uint64_t call;
        while ((call = pop_ready_call(&child->writes, child->written)) != 0) {
            reply_ok(child, call);
        }
    }
    if (child->close_wanted) {
        close_input(child);
    }
}

static void on_writable(evutil_socket_t fd, short what, void *ctx)
{
    (void)fd, (void)what;
    flush_input(ctx);
}

void subprocess_write(struct subprocess *child, uint64_t call, struct bytes data)
{
    if (child->input < 0 || child->close_wanted) {
        reply_error(child, call, ERR_IO, "the process has no stdin pipe, or the pipe is closed");
    } else if (data.size == 0) {
        reply_ok(child, call);
    } else {
        buffer_add_bytes(&child->unwritten, data);
        call_add(&child->writes, call, child->written + child->unwritten.size);
        flush_input(child);
    }
}

void subprocess_close_input(struct subprocess *child)
{
    child->close_wanted = true;
    if (child->input >= 0) {
        flush_input(child);
    }
}

/* ---- exit ------------------------------------------------------------------------------------ */

static void reply_exit_status(struct subprocess *child, uint64_t call)
{
    struct buffer result = {0};
    write_array(&result, 2);
    write_i64(&result,
              WIFEXITED(child->status) ? WEXITSTATUS(child->status) : -WTERMSIG(child->status));
    write_text(&result, child->leftover);
    reply_result(child, call, &result);
}

void subprocess_wait(struct subprocess *child, uint64_t call)
{
    if (child->exited) {
        reply_exit_status(child, call);
    } else {
        call_add(&child->waits, call, 0);
    }
}

void subprocess_signal(struct subprocess *child, int number)
{
    if (!child->exited) {
        supervisor_signal(child->supervisor, number);
    }
}

static void close_supervisor(struct subprocess *child)
{
    if (child->supervisor != NULL) {
        event_free(child->supervisor_readable);
        supervisor_free(child->supervisor);
        child->supervisor = NULL;
    }
}

void subprocess_free(struct subprocess *child)
{
    processes_remove(child->all, child);
    blocked_calls_end(child->all->options.blocked_calls, &child->watched, false);
    if (child->survivors_timer != NULL) {
        event_free(child->survivors_timer);
    }
    close_supervisor(child);
    for (int i = 0; i < PROCESS_STREAMS; i++) {
        close_stream(&child->streams[i]);
        buffer_close(&child->streams[i].buffered);
    }
    if (child->input >= 0) {
        event_free(child->writable);
        close(child->input);
    }
    buffer_close(&child->unwritten);
    free(child->program);
    free(child->cwd);
    free(child->user);
    discard_calls(&child->writes);
    discard_calls(&child->waits);
    free(child);
}

/* Completes the release call and frees the process. */
static void complete_release(struct subprocess *child)
{
    if (child->cleanup != NULL) {
        child->cleanup->state = GUARDIAN_CLEANUP_UNUSED;
    }
    if (child->release_call != 0) {
        reply_ok(child, child->release_call);
    }
    subprocess_free(child);
}

/* Records this child's survivor, or 0. The guardian's page names one survivor of any child. */
static void set_unkillable(struct subprocess *child, pid_t pid)
{
    child->unkillable = pid;
    pid_t published = pid;
    const struct subprocess *other;
    LIST_FOREACH (other, &child->all->subprocesses, link) {
        if (published == 0) {
            published = other->unkillable;
        }
    }
    if (child->all->options.page != NULL) {
        child->all->options.page->unkillable = published;
    }
}

/* Records in the guardian's page that the child and all its descendants are gone. */
static void confirm_exit(struct subprocess *child)
{
    if (child->proxy != NULL) {
        *child->proxy = 0;
        child->proxy = NULL;
    }
    if (child->unkillable != 0) {
        set_unkillable(child, 0);
    }
}

/* Handles the exit of the child and all its descendants. Frees the child if it has been
 * released. */
static void handle_exit(struct subprocess *child, int status)
{
    child->status = status;
    child->exited = true;
    confirm_exit(child);
    blocked_calls_end(child->all->options.blocked_calls, &child->watched, true);
    if (child->cleanup != NULL) {
        child->cleanup->state = status == 0 ? GUARDIAN_CLEANUP_SUCCEEDED : GUARDIAN_CLEANUP_FAILED;
    }
    processes_unbind(child->all, child);
    /* The release may wait for a garbage collection, so the descriptors are closed now. This must
     * follow processes_unbind(), until which other threads can use the supervisor. */
    close_supervisor(child);
    if (child->released) {
        complete_release(child);
        return;
    }
    close_input(child);
    for (int i = 0; i < PROCESS_STREAMS; i++) {
        fill_stream(child, &child->streams[i]);
        complete_read(child, &child->streams[i]);
    }
    uint64_t call;
    while ((call = pop_call(&child->waits)) != 0) {
        reply_exit_status(child, call);
    }
}

static void report_unkillable(struct subprocess *child, const struct supervisor_event *event)
{
    /* A survivor is published in the guardian's page if it runs under a lease, cannot be signaled,
     * or is unknown. Any other one only waits for storage and has no successor to overlap with, so
     * it is reported as a blocked call. */
    if (child->is_leased || event->errnum == EPERM || event->pid == 0) {
        set_unkillable(child, event->pid != 0 ? event->pid : GUARDIAN_PID_OF_RUNNER);
    } else if (!child->watched.is_running) {
        watch_phase(child, "the exit of");
    }
    log_warn(child->all->options.log,
             event->errnum == EPERM ? "no permission to kill a descendant of an exited child "
                                      "process; waiting for it to exit"
                                    : "process still running after SIGKILL; waiting for it to exit",
             log_i64("pid", event->pid), log_text("name", event->name));
}

void subprocess_release(struct subprocess *child, uint64_t call)
{
    child->release_call = call;
    fail_calls(child, &child->writes, ERR_CANCELED, NULL);
    fail_calls(child, &child->waits, ERR_CANCELED, NULL);
    for (int i = 0; i < PROCESS_STREAMS; i++) {
        if (child->streams[i].call != 0) {
            reply_error(child, child->streams[i].call, ERR_CANCELED, NULL);
        }
        close_stream(&child->streams[i]);
    }
    if (child->exited) {
        complete_release(child);
    } else {
        child->released = true;
        supervisor_kill(child->supervisor);
    }
}

/* ---- events of the supervisor ---------------------------------------------------------------- */

static struct event *new_event(struct subprocess *child, int fd, short what, event_callback_fn cb)
{
    struct event *event = event_new(loop_base(child->all->loop), fd, what, cb, child);
    ASSERT(event != NULL);
    return event;
}

static void reply_start(struct subprocess *child, pid_t pid)
{
    struct buffer result = {0};
    write_u64(&result, (uint64_t)pid);
    reply_result(child, child->start_call, &result);
    child->start_call = 0;
}

/* Warns once if a supervisor could not lock its memory. */
static void report_if_unlocked(struct processes *all, const struct supervisor_event *started)
{
    if (started->errnum != 0 && !all->has_reported_unlocked) {
        all->has_reported_unlocked = true;
        log_warn(all->options.log, SUPERVISOR_UNLOCKED_WARNING,
                 log_text("error", strerror(started->errnum)));
    }
}

/* Returns the error for a SUPERVISOR_FAILED event, and describes it in errmsg. */
static enum err describe_start_failure(const struct subprocess *child,
                                       const struct supervisor_event *event, struct errmsg *errmsg)
{
    if (event->runner) {
        return err_format(errmsg, ERR_IO,
                          "cannot run %s as %s: cannot use the account's runner: %s; see systemctl "
                          "status moonkeeper-runner@%s",
                          child->program, child->user, strerror(event->errnum), child->user);
    }
    if (child->user != NULL && event->errnum == EPROTO) {
        return err_format(
            errmsg, ERR_IO,
            "cannot run %s as %s: the account's runner has rejected the request, and may "
            "be older than the node; run systemctl restart moonkeeper-runner@%s",
            child->program, child->user, child->user);
    }
    if (event->errnum == ETIME) {
        /* The deadline has passed, and it was the earlier of those of the lease and the lock. */
        struct clock_port clock = loop_clock();
        if (clock_now_us(&clock) >= child->lease_until_us) {
            return err_format(errmsg, ERR_NOT_LEADER, "cannot run %s: the leader lease has expired",
                              child->program);
        }
        return err_format(errmsg, ERR_FENCED, "cannot run %s: the lock was lost", child->program);
    }
    enum err e = supervisor_failure(event, child->program, child->cwd, errmsg);
    if (child->user == NULL) {
        systemd_sandbox_add_hint(errmsg);
    }
    return e;
}

static void fail_start(struct subprocess *child, const struct supervisor_event *event)
{
    struct errmsg errmsg = {""};
    enum err e = describe_start_failure(child, event, &errmsg);
    reply_error(child, child->start_call, e, errmsg.text);
    child->start_call = 0;
}

static void on_survivors_timer(evutil_socket_t fd, short what, void *ctx)
{
    (void)fd, (void)what;
    struct subprocess *child = ctx;
    if (!supervisor_has_survivors(child->supervisor)) {
        event_del(child->survivors_timer);
        handle_exit(child, child->status);
    } else if (child->unkillable == 0 && ++child->survivors_polls == SURVIVORS_POLLS_MAX) {
        report_unkillable(child, &(struct supervisor_event){.kind = SUPERVISOR_STUCK});
    }
}

/* Postpones the exit, and with it the release of any lease, while processes that outlived their
 * supervisor are running. */
static void wait_for_survivors(struct subprocess *child, int status)
{
    child->status = status;
    child->survivors_timer = new_event(child, -1, EV_PERSIST, on_survivors_timer);
    event_add(child->survivors_timer, &(struct timeval){.tv_usec = SURVIVORS_INTERVAL_US});
}

/* Handles SUPERVISOR_EXITED. May free the child. */
static void handle_exit_event(struct subprocess *child, const struct supervisor_event *event)
{
    if (event->pid != 0) {
        report_unkillable(child, event);
    } else {
        memcpy(child->leftover, event->name, sizeof child->leftover);
    }
    if (child->start_call != 0) {
        reply_error(child, child->start_call, ERR_IO, "the process supervisor was killed");
    }
    event_del(child->supervisor_readable);
    if (supervisor_has_survivors(child->supervisor)) {
        wait_for_survivors(child, event->status);
    } else {
        handle_exit(child, event->status);
    }
}

static void on_supervisor_event(evutil_socket_t fd, short what, void *ctx)
{
    (void)fd, (void)what;
    struct subprocess *child = ctx;
    struct supervisor_event event;
    while (!child->exited && supervisor_read(child->supervisor, &event)) {
        if (event.kind != SUPERVISOR_STUCK) {
            /* Any other event ends the watched phase. If the child was released during its start,
             * the event may only result from killing a blocked start, which does not count as an
             * answer. */
            const bool is_answered = !child->released || child->start_call == 0;
            blocked_calls_end(child->all->options.blocked_calls, &child->watched, is_answered);
        }
        switch (event.kind) {
        case SUPERVISOR_STARTED:
            report_if_unlocked(child->all, &event);
            reply_start(child, event.pid);
            break;
        case SUPERVISOR_STUCK:
            report_unkillable(child, &event);
            break;
        case SUPERVISOR_FAILED: /* There is no process for the caller to release. */
            confirm_exit(child);
            fail_start(child, &event);
            processes_unbind(child->all, child);
            complete_release(child);
            return;
        case SUPERVISOR_EXITED:
            handle_exit_event(child, &event);
            return;
        }
    }
}

bool subprocess_poll_exit(struct subprocess *child)
{
    struct supervisor_event event = {.kind = SUPERVISOR_STARTED};
    while (!child->exited && supervisor_read(child->supervisor, &event)) {
        child->exited = event.kind == SUPERVISOR_EXITED || event.kind == SUPERVISOR_FAILED;
        if (child->exited && !supervisor_has_survivors(child->supervisor)) {
            confirm_exit(child);
        }
    }
    return child->exited;
}

/* ---- startup --------------------------------------------------------------------------------- */

/* Returns an unused slot in the guardian's page, or NULL. */
static struct guardian_cleanup *find_cleanup_slot(const struct processes *all)
{
    struct guardian_page *page = all->options.page;
    for (size_t i = 0; page != NULL && i < GUARDIAN_CLEANUPS_MAX; i++) {
        if (page->cleanups[i].state == GUARDIAN_CLEANUP_UNUSED) {
            return &page->cleanups[i];
        }
    }
    return NULL;
}

/* Returns an unused slot in the guardian's page, or NULL. */
static _Atomic int32_t *find_proxy_slot(const struct processes *all)
{
    struct guardian_page *page = all->options.page;
    for (size_t i = 0; page != NULL && i < GUARDIAN_PROXIES_MAX; i++) {
        if (page->proxies[i] == 0) {
            return &page->proxies[i];
        }
    }
    return NULL;
}

static bool is_cleanup(const struct process_spec *spec)
{
    return spec->cleanup.timeout_us != 0;
}

/* A program of another account is represented by a proxy (runner.h). The guardian already knows the
 * proxy of a cleanup command from its cleanup slot. */
static bool needs_proxy_slot(const struct process_spec *spec)
{
    return spec->user != NULL && !is_cleanup(spec);
}

/* Returns true if there is room for another process, including the slot that a cleanup command or a
 * proxy needs in the guardian's page. */
static bool has_slot(const struct processes *all, const struct process_spec *spec)
{
    if (all->running_count >= PROCESS_RUNNING_MAX) {
        return false;
    }
    if (is_cleanup(spec)) {
        return find_cleanup_slot(all) != NULL;
    }
    return !needs_proxy_slot(spec) || find_proxy_slot(all) != NULL;
}

static void register_cleanup(struct subprocess *child, const struct process_cleanup *cleanup)
{
    child->cleanup = find_cleanup_slot(child->all);
    ASSERT(child->cleanup != NULL);
    child->cleanup->pid = supervisor_pid(child->supervisor);
    memcpy(child->cleanup->secret, cleanup->secret, sizeof cleanup->secret);
    child->cleanup->deadline_us = process_deadline_us(child->lease_until_us, child->hold_until_us);
    child->cleanup->timeout_us = cleanup->timeout_us;
    /* The state is written last, because it makes the guardian read the other fields. */
    child->cleanup->state = GUARDIAN_CLEANUP_PENDING;
}

/* Takes over the output pipes, and creates the events for all pipes and for the supervisor. */
static void watch_descriptors(struct subprocess *child, const struct spawned *spawned)
{
    if (child->input >= 0) {
        child->writable = new_event(child, child->input, EV_WRITE, on_writable);
    }
    for (int i = 0; i < PROCESS_STREAMS; i++) {
        struct output_stream *s = &child->streams[i];
        s->fd = spawned->output[i];
        if (s->fd >= 0) {
            s->readable = new_event(child, s->fd, EV_READ, on_readable);
            event_add(s->readable, NULL);
        }
    }
    child->supervisor_readable = new_event(child, supervisor_fd(child->supervisor),
                                           EV_READ | EV_PERSIST, on_supervisor_event);
    event_add(child->supervisor_readable, NULL);
}

static struct subprocess *new_subprocess(struct processes *all, uint64_t call, uint64_t id,
                                         const struct process_spec *spec,
                                         const struct spawned *spawned)
{
    struct subprocess *child = NEW(struct subprocess);
    *child = (struct subprocess){.all = all,
                                 .id = id,
                                 .program = alloc_string(spec->argv[0]),
                                 .cwd = spec->cwd != NULL ? alloc_string(spec->cwd) : NULL,
                                 .user = spec->user != NULL ? alloc_string(spec->user) : NULL,
                                 .supervisor = spawned->supervisor,
                                 .start_call = call,
                                 .label = spec->label,
                                 .is_leased = spec->token != 0 || spec->hold_until_us != 0 ||
                                              spec->scopes.count > 0,
                                 .input = spawned->input,
                                 .token = spec->token,
                                 .lease_until_us = spec->lease_until_us,
                                 .hold_until_us = spec->hold_until_us};
    if (is_cleanup(spec)) {
        register_cleanup(child, &spec->cleanup);
    }
    watch_phase(child, "the start of");
    STAILQ_INIT(&child->writes);
    STAILQ_INIT(&child->waits);
    watch_descriptors(child, spawned);
    processes_add(all, child);
    return child;
}

static enum err start(struct processes *all, uint64_t call, uint64_t id,
                      const struct process_spec *spec, struct errmsg *errmsg)
{
    if (!has_slot(all, spec)) {
        return err_format(errmsg, ERR_BUSY, "cannot run %s: %d processes are already running",
                          spec->argv[0], PROCESS_RUNNING_MAX);
    }
    char runner[PATH_MAX];
    if (spec->user != NULL) {
        processes_runner_path(all, spec->user, runner);
    }
    _Atomic int32_t *proxy = needs_proxy_slot(spec) ? find_proxy_slot(all) : NULL;
    if (proxy != NULL) {
        /* The node may crash between starting the proxy and recording its PID, so the slot is first
         * marked as in use by an unknown process. */
        *proxy = -1;
    }
    struct spawned spawned = {.supervisor = NULL};
    enum err e = spawn(&all->supervisors, spec, spec->user != NULL ? runner : NULL, all->lock_fd,
                       &all->markers, &all->scopes_fd, &spawned, errmsg);
    if (proxy != NULL) {
        *proxy = e == ERR_OK ? supervisor_pid(spawned.supervisor) : 0;
    }
    if (e == ERR_OK) {
        struct subprocess *child = new_subprocess(all, call, id, spec, &spawned);
        child->proxy = proxy;
    }
    return e;
}

void subprocess_start(struct processes *all, uint64_t call, uint64_t id,
                      const struct process_spec *requested)
{
    struct process_spec spec = *requested;
    spec.lease_until_us = processes_lease_deadline_us(all, requested);
    struct errmsg errmsg = {""};
    enum err e = start(all, call, id, &spec, &errmsg);
    if (e != ERR_OK) {
        processes_reply(all, call, e, errmsg.text, (struct slice){0});
    }
}
