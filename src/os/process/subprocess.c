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
#include "base/text.h"
#include "os/process/processes_internal.h"
#include "os/systemd_sandbox.h"
#include "wire/writer.h"

enum { SURVIVORS_INTERVAL_US = 20000, SURVIVORS_POLLS_MAX = 100 };

static void reply_result(struct subprocess *r, uint64_t call, struct buffer *result)
{
    processes_reply(r->all, call, ERR_OK, NULL, slice_copy(buffer_bytes(result)));
    buffer_close(result);
}

static void reply_error(struct subprocess *r, uint64_t call, enum err err, const char *message)
{
    processes_reply(r->all, call, err, message, (struct slice){0});
}

static void watch(struct subprocess *r, const char *phase)
{
    struct buffer text = {0};
    buffer_add_format(&text, "%s %s", phase, r->label.text);
    r->watched.label = r->label;
    text_copy(r->watched.label.text, sizeof r->watched.label.text, buffer_text(&text));
    buffer_close(&text);
    blocked_calls_begin(r->all->options.blocked_calls, &r->watched);
}

static void call_add(struct waiting_calls *calls, uint64_t call, uint64_t at)
{
    struct waiting_call *c = NEW(struct waiting_call);
    *c = (struct waiting_call){.call = call, .at = at};
    STAILQ_INSERT_TAIL(calls, c, link);
}

/* Pops the first call if its offset has been reached. Otherwise returns 0. */
static uint64_t pop_ready_call(struct waiting_calls *calls, uint64_t reached)
{
    struct waiting_call *c = STAILQ_FIRST(calls);
    if (c == NULL || c->at > reached) {
        return 0;
    }
    uint64_t call = c->call;
    STAILQ_REMOVE_HEAD(calls, link);
    free(c);
    return call;
}

static void fail_calls(struct subprocess *r, struct waiting_calls *calls, enum err err,
                       const char *message)
{
    uint64_t call;
    while ((call = pop_ready_call(calls, UINT64_MAX)) != 0) {
        reply_error(r, call, err, message);
    }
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
static void fill_stream(struct subprocess *r, struct output_stream *s)
{
    while (s->fd >= 0 && s->buffered.size < PROCESS_UNREAD_MAX) {
        size_t space = PROCESS_UNREAD_MAX - s->buffered.size;
        ssize_t got = read(s->fd, buffer_reserve(&s->buffered, space), space);
        if (got > 0) {
            s->buffered.size += (size_t)got;
        } else if (got < 0 && errno == EINTR) {
            continue;
        } else if (got < 0 && errno == EAGAIN && !r->exited) {
            event_add(s->readable, NULL);
            return;
        } else {
            close_stream(s);
        }
    }
}

/* Completes the pending read if data or EOF is available. */
static void complete_read(struct subprocess *r, struct output_stream *s)
{
    if (s->call == 0) {
        return;
    }
    uint64_t past = s->wanted - s->begin;
    if (s->wanted > s->begin) {
        size_t done = past < s->buffered.size ? (size_t)past : s->buffered.size;
        buffer_consume(&s->buffered, done);
        s->begin += done;
    }
    fill_stream(r, s);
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
    reply_result(r, call, &result);
}

static void on_readable(evutil_socket_t fd, short what, void *ctx)
{
    struct subprocess *r = ctx;
    (void)what;
    for (int i = 0; i < PROCESS_STREAMS; i++) {
        if (r->streams[i].fd == fd) {
            fill_stream(r, &r->streams[i]);
            complete_read(r, &r->streams[i]);
            return;
        }
    }
}

void subprocess_read(struct subprocess *r, uint64_t call, struct process_read what)
{
    struct output_stream *s = &r->streams[what.stream];
    if (s->call != 0) {
        reply_error(r, s->call, ERR_CANCELED, "superseded by another read");
    }
    s->call = call;
    s->wanted = what.offset;
    complete_read(r, s);
}

void subprocess_close_output(struct subprocess *r)
{
    struct output_stream *s = &r->streams[PROCESS_STDOUT];
    close_stream(s);
    s->begin += s->buffered.size;
    buffer_consume(&s->buffered, s->buffered.size);
    complete_read(r, s); /* Report EOF. */
}

/* ---- stdin ----------------------------------------------------------------------------------- */

static void close_input(struct subprocess *r)
{
    if (r->input >= 0) {
        event_free(r->writable);
        close(r->input);
        r->input = -1;
        buffer_close(&r->unwritten);
        fail_calls(r, &r->writes, ERR_IO, "the process has closed its stdin");
    }
}

static void flush_input(struct subprocess *r)
{
    while (r->unwritten.size > 0) {
        ssize_t put = write(r->input, r->unwritten.data, r->unwritten.size);
        if (put < 0 && errno == EINTR) {
            continue;
        }
        if (put < 0 && errno == EAGAIN) {
            event_add(r->writable, NULL);
            return;
        }
        if (put < 0) {
            close_input(r);
            return;
        }
        buffer_consume(&r->unwritten, (size_t)put);
        r->written += (size_t)put;
        uint64_t call;
        while ((call = pop_ready_call(&r->writes, r->written)) != 0) {
            reply_error(r, call, ERR_OK, NULL);
        }
    }
    if (r->close_wanted) {
        close_input(r);
    }
}

static void on_writable(evutil_socket_t fd, short what, void *ctx)
{
    (void)fd, (void)what;
    flush_input(ctx);
}

void subprocess_write(struct subprocess *r, uint64_t call, struct bytes data)
{
    if (r->input < 0 || r->close_wanted) {
        reply_error(r, call, ERR_IO, "the process has no stdin pipe, or the pipe is closed");
    } else if (data.size == 0) {
        reply_error(r, call, ERR_OK, NULL);
    } else {
        buffer_add_bytes(&r->unwritten, data);
        call_add(&r->writes, call, r->written + r->unwritten.size);
        flush_input(r);
    }
}

void subprocess_close_input(struct subprocess *r)
{
    r->close_wanted = true;
    if (r->input >= 0) {
        flush_input(r);
    }
}

/* ---- exit ------------------------------------------------------------------------------------ */

static void reply_exit_status(struct subprocess *r, uint64_t call)
{
    struct buffer result = {0};
    write_array(&result, 2);
    write_i64(&result, WIFEXITED(r->status) ? WEXITSTATUS(r->status) : -WTERMSIG(r->status));
    write_text(&result, r->leftover);
    reply_result(r, call, &result);
}

void subprocess_wait(struct subprocess *r, uint64_t call)
{
    if (r->exited) {
        reply_exit_status(r, call);
    } else {
        call_add(&r->waits, call, 0);
    }
}

void subprocess_signal(struct subprocess *r, int number)
{
    if (!r->exited) {
        supervisor_signal(r->supervisor, number);
    }
}

static void close_supervisor(struct subprocess *r)
{
    if (r->supervisor != NULL) {
        event_free(r->supervisor_readable);
        supervisor_free(r->supervisor);
        r->supervisor = NULL;
    }
}

void subprocess_free(struct subprocess *r)
{
    processes_remove(r->all, r);
    blocked_calls_end(r->all->options.blocked_calls, &r->watched, false);
    if (r->survivors_timer != NULL) {
        event_free(r->survivors_timer);
    }
    close_supervisor(r);
    for (int i = 0; i < PROCESS_STREAMS; i++) {
        close_stream(&r->streams[i]);
        buffer_close(&r->streams[i].buffered);
    }
    if (r->input >= 0) {
        event_free(r->writable);
        close(r->input);
    }
    buffer_close(&r->unwritten);
    free(r->program);
    free(r->cwd);
    free(r->user);
    while (pop_ready_call(&r->writes, UINT64_MAX) != 0 ||
           pop_ready_call(&r->waits, UINT64_MAX) != 0) {
    }
    free(r);
}

/* Completes the release call and frees the process. */
static void complete_release(struct subprocess *r)
{
    if (r->cleanup != NULL) {
        r->cleanup->state = GUARDIAN_CLEANUP_UNUSED;
    }
    if (r->release_call != 0) {
        reply_error(r, r->release_call, ERR_OK, NULL);
    }
    subprocess_free(r);
}

static void set_unkillable(struct subprocess *r, pid_t pid)
{
    r->unkillable = pid;
    const struct subprocess *other;
    LIST_FOREACH (other, &r->all->subprocesses, link) {
        pid = pid != 0 ? pid : other->unkillable;
    }
    if (r->all->options.page != NULL) {
        r->all->options.page->unkillable = pid;
    }
}

/* Records in the guardian's page that the child and all its descendants are gone. */
static void confirm_exit(struct subprocess *r)
{
    if (r->proxy != NULL) {
        *r->proxy = 0;
        r->proxy = NULL;
    }
    if (r->unkillable != 0) {
        set_unkillable(r, 0);
    }
}

/* Handles the exit of the child and all its descendants. */
static void handle_exit(struct subprocess *r, int status)
{
    r->status = status;
    r->exited = true;
    confirm_exit(r);
    blocked_calls_end(r->all->options.blocked_calls, &r->watched, true);
    if (r->cleanup != NULL) {
        r->cleanup->state = status == 0 ? GUARDIAN_CLEANUP_SUCCEEDED : GUARDIAN_CLEANUP_FAILED;
    }
    processes_unbind(r->all, r);
    /* The release may wait for a garbage collection, so the descriptors are closed now. Other threads
     * use the supervisor until the process is unbound. */
    close_supervisor(r);
    if (r->released) {
        complete_release(r);
        return;
    }
    close_input(r);
    for (int i = 0; i < PROCESS_STREAMS; i++) {
        fill_stream(r, &r->streams[i]);
        complete_read(r, &r->streams[i]);
    }
    uint64_t call;
    while ((call = pop_ready_call(&r->waits, UINT64_MAX)) != 0) {
        reply_exit_status(r, call);
    }
}

static void report_unkillable(struct subprocess *r, const struct supervisor_event *event)
{
    /* Without a lease, a process that only waits for storage has no successor to overlap with. */
    if (r->is_leased || event->errnum == EPERM || event->pid == 0) {
        set_unkillable(r, event->pid != 0 ? event->pid : GUARDIAN_PID_OF_RUNNER);
    } else if (!r->watched.is_running) {
        watch(r, "the exit of");
    }
    log_warn(r->all->options.log,
             event->errnum == EPERM ? "no permission to kill a descendant of an exited child "
                                      "process; waiting for it to exit"
                                    : "process still running after SIGKILL; waiting for it to exit",
             log_i64("pid", event->pid), log_text("name", event->name));
}

void subprocess_release(struct subprocess *r, uint64_t call)
{
    r->release_call = call;
    fail_calls(r, &r->writes, ERR_CANCELED, NULL);
    fail_calls(r, &r->waits, ERR_CANCELED, NULL);
    for (int i = 0; i < PROCESS_STREAMS; i++) {
        if (r->streams[i].call != 0) {
            reply_error(r, r->streams[i].call, ERR_CANCELED, NULL);
        }
        close_stream(&r->streams[i]);
    }
    if (r->exited) {
        complete_release(r);
    } else {
        r->released = true;
        supervisor_kill(r->supervisor);
    }
}

/* ---- startup --------------------------------------------------------------------------------- */

struct subprocess *subprocess_find(struct processes *all, uint64_t id)
{
    struct subprocess *r;
    LIST_FOREACH (r, &all->subprocesses, link) {
        if (r->id == id && !r->released) {
            return r;
        }
    }
    return NULL;
}

static struct event *new_event(struct subprocess *r, int fd, short what, event_callback_fn cb)
{
    struct event *event = event_new(loop_base(r->all->loop), fd, what, cb, r);
    ASSERT(event != NULL);
    return event;
}

static void reply_start(struct subprocess *r, pid_t pid)
{
    struct buffer result = {0};
    write_u64(&result, (uint64_t)pid);
    reply_result(r, r->start_call, &result);
    r->start_call = 0;
}

static void report_if_unlocked(struct processes *all, const struct supervisor_event *started)
{
    if (started->errnum != 0 && !all->has_reported_unlocked) {
        all->has_reported_unlocked = true;
        log_warn(all->options.log, SUPERVISOR_UNLOCKED_WARNING,
                 log_text("error", strerror(started->errnum)));
    }
}

/* Reports a failure to execute the program. */
static void fail_start(struct subprocess *r, const struct supervisor_event *event)
{
    struct errmsg errmsg = {""};
    enum err e = ERR_OK;
    if (event->runner) {
        e = err_format(&errmsg, ERR_IO,
                       "cannot run %s as %s: cannot use the account's runner: %s; see systemctl "
                       "status moonkeeper-runner@%s",
                       r->program, r->user, strerror(event->errnum), r->user);
    } else if (r->user != NULL && event->errnum == EPROTO) {
        e = err_format(
            &errmsg, ERR_IO,
            "cannot run %s as %s: the account's runner has rejected the request, and may "
            "be older than the node; run systemctl restart moonkeeper-runner@%s",
            r->program, r->user, r->user);
    } else if (event->errnum == ETIME) {
        struct clock_port clock = loop_clock();
        e = clock_now_us(&clock) >= r->lease_until_us
                ? err_format(&errmsg, ERR_NOT_LEADER, "cannot run %s: the leader lease has expired",
                             r->program)
                : err_format(&errmsg, ERR_FENCED, "cannot run %s: the lock was lost", r->program);
    } else {
        e = supervisor_failure(event, r->program, r->cwd, &errmsg);
        if (r->user == NULL) {
            systemd_sandbox_add_hint(&errmsg);
        }
    }
    reply_error(r, r->start_call, e, errmsg.text);
    r->start_call = 0;
}

static void on_survivors_timer(evutil_socket_t fd, short what, void *ctx)
{
    (void)fd, (void)what;
    struct subprocess *r = ctx;
    if (!supervisor_has_survivors(r->supervisor)) {
        event_del(r->survivors_timer);
        handle_exit(r, r->status);
    } else if (r->unkillable == 0 && ++r->survivors_polls == SURVIVORS_POLLS_MAX) {
        report_unkillable(r, &(struct supervisor_event){.kind = SUPERVISOR_STUCK});
    }
}

/* Postpones the exit, and with it the release of any lease, while processes that outlived their
 * supervisor are running. */
static void wait_for_survivors(struct subprocess *r, int status)
{
    r->status = status;
    r->survivors_timer = new_event(r, -1, EV_PERSIST, on_survivors_timer);
    event_add(r->survivors_timer, &(struct timeval){.tv_usec = SURVIVORS_INTERVAL_US});
}

static void on_supervisor_event(evutil_socket_t fd, short what, void *ctx)
{
    (void)fd, (void)what;
    struct subprocess *r = ctx;
    struct supervisor_event event;
    while (!r->exited && supervisor_read(r->supervisor, &event)) {
        if (event.kind != SUPERVISOR_STUCK) {
            /* After a release, the first event can result from killing a blocked start. */
            const bool is_answered = !r->released || r->start_call == 0;
            blocked_calls_end(r->all->options.blocked_calls, &r->watched, is_answered);
        }
        switch (event.kind) {
        case SUPERVISOR_STARTED:
            report_if_unlocked(r->all, &event);
            reply_start(r, event.pid);
            break;
        case SUPERVISOR_STUCK:
            report_unkillable(r, &event);
            break;
        case SUPERVISOR_FAILED:
            confirm_exit(r);
            fail_start(r, &event);
            processes_unbind(r->all, r);
            complete_release(r);
            return;
        case SUPERVISOR_EXITED:
            if (event.pid != 0) {
                report_unkillable(r, &event);
            } else {
                memcpy(r->leftover, event.name, sizeof r->leftover);
            }
            if (r->start_call != 0) {
                reply_error(r, r->start_call, ERR_IO, "the process supervisor was killed");
            }
            event_del(r->supervisor_readable);
            if (supervisor_has_survivors(r->supervisor)) {
                wait_for_survivors(r, event.status);
            } else {
                handle_exit(r, event.status);
            }
            return;
        }
    }
}

bool subprocess_has_exited(struct subprocess *r)
{
    struct supervisor_event event = {.kind = SUPERVISOR_STARTED};
    while (!r->exited && supervisor_read(r->supervisor, &event)) {
        r->exited = event.kind == SUPERVISOR_EXITED || event.kind == SUPERVISOR_FAILED;
        if (r->exited && !supervisor_has_survivors(r->supervisor)) {
            confirm_exit(r);
        }
    }
    return r->exited;
}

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

static bool has_slot(const struct processes *all, const struct process_spec *spec)
{
    if (all->running_count >= PROCESS_RUNNING_MAX) {
        return false;
    }
    if (spec->cleanup.timeout_us != 0) {
        return find_cleanup_slot(all) != NULL;
    }
    return spec->user == NULL || find_proxy_slot(all) != NULL;
}

static void register_cleanup(struct subprocess *r, const struct process_cleanup *cleanup)
{
    r->cleanup = find_cleanup_slot(r->all);
    ASSERT(r->cleanup != NULL);
    r->cleanup->pid = supervisor_pid(r->supervisor);
    memcpy(r->cleanup->secret, cleanup->secret, sizeof cleanup->secret);
    r->cleanup->deadline_us = process_deadline_us(r->lease_until_us, r->hold_until_us);
    r->cleanup->timeout_us = cleanup->timeout_us;
    r->cleanup->state = GUARDIAN_CLEANUP_PENDING;
}

static struct subprocess *new_subprocess(struct processes *all, uint64_t call, uint64_t id,
                                         const struct process_spec *spec,
                                         const struct spawned *spawned)
{
    struct subprocess *r = NEW(struct subprocess);
    *r = (struct subprocess){.all = all,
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
    if (spec->cleanup.timeout_us != 0) {
        register_cleanup(r, &spec->cleanup);
    }
    watch(r, "the start of");
    STAILQ_INIT(&r->writes);
    STAILQ_INIT(&r->waits);
    if (r->input >= 0) {
        r->writable = new_event(r, r->input, EV_WRITE, on_writable);
    }
    for (int i = 0; i < PROCESS_STREAMS; i++) {
        struct output_stream *s = &r->streams[i];
        s->fd = spawned->output[i];
        if (s->fd >= 0) {
            s->readable = new_event(r, s->fd, EV_READ, on_readable);
            event_add(s->readable, NULL);
        }
    }
    r->supervisor_readable =
        new_event(r, supervisor_fd(r->supervisor), EV_READ | EV_PERSIST, on_supervisor_event);
    event_add(r->supervisor_readable, NULL);
    processes_add(all, r);
    return r;
}

static enum err start(struct processes *all, uint64_t call, uint64_t id,
                      const struct process_spec *spec, struct errmsg *errmsg)
{
    char runner[PATH_MAX];
    _Atomic int32_t *proxy = NULL;
    if (spec->user != NULL) {
        processes_runner_path(all, spec->user, runner);
        proxy = spec->cleanup.timeout_us == 0 ? find_proxy_slot(all) : NULL;
    }
    if (proxy != NULL) {
        *proxy = -1; /* The node may crash between starting the proxy and recording its PID. */
    }
    struct spawned spawned = {.supervisor = NULL};
    enum err e = spawn(&all->supervisors, spec, spec->user != NULL ? runner : NULL, all->lock_fd,
                       &all->markers, &all->scopes_fd, &spawned, errmsg);
    if (proxy != NULL) {
        *proxy = e == ERR_OK ? supervisor_pid(spawned.supervisor) : 0;
    }
    if (e == ERR_OK) {
        new_subprocess(all, call, id, spec, &spawned)->proxy = proxy;
    }
    return e;
}

void subprocess_start(struct processes *all, uint64_t call, uint64_t id,
                      const struct process_spec *requested)
{
    struct process_spec spec = *requested;
    spec.lease_until_us = processes_lease_deadline_us(all, requested);
    struct errmsg errmsg = {""};
    enum err e =
        has_slot(all, &spec)
            ? start(all, call, id, &spec, &errmsg)
            : err_format(&errmsg, ERR_BUSY, "cannot run %s: %d processes are already running",
                         spec.argv[0], PROCESS_RUNNING_MAX);
    if (e != ERR_OK) {
        processes_reply(all, call, e, errmsg.text, (struct slice){0});
    }
}
