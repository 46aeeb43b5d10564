/* The proxy: a child of the owner that represents a supervisor in a runner. It passes on signals
 * and deadlines, and exits only when the program's processes are known to be gone. The owner, the
 * guardian and cleanup commands can therefore wait for it as they do for any other supervisor. */
#include <errno.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <unistd.h>

#include "os/loop.h"
#include "os/process/cgroup.h"
#include "os/process/packet.h"
#include "os/process/runner_protocol.h"
#include "os/process/supervisor_internal.h"
#include "os/process/waker.h"

enum {
    GREETING_TIMEOUT_US = 10000000, /* includes starting the runner */
    WITNESS_INTERVAL_US = 5000,     /* polling of the cgroup once the connection has ended */
};

struct proxy {
    const struct supervisor_spec *spec;
    const _Atomic uint64_t *deadline_us; /* shared with the owner, which changes it */
    int owner_fd;
    int runner_fd;  /* -1 after the connection is lost */
    int witness_fd; /* -1 if the runner has no cgroups */
    struct waker waker;
    struct cleanup_marker marker;
    uint64_t sent_deadline_us; /* latest deadline that the runner was sent */
    uint64_t canceled_us;      /* time at which the program had to end; 0: not yet */
    bool has_started;
    bool has_final_event; /* the runner has sent it */
    bool is_owner_done;   /* the owner canceled or exited */
    bool stuck_reported;
};

static uint64_t now_us(void)
{
    struct clock_port clock = loop_clock();
    return clock_now_us(&clock);
}

static bool is_deferred(const struct proxy *p)
{
    return p->spec->deferral.timeout_us != 0;
}

static void send_event(const struct proxy *p, const struct supervisor_event *event)
{
    send(p->owner_fd, event, sizeof *event, MSG_NOSIGNAL);
}

/* ---- starting -------------------------------------------------------------------------------- */

/* The functions of this section return 0 or an errno value. */

static int connect_to_runner(struct proxy *p)
{
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    int size = snprintf(address.sun_path, sizeof address.sun_path, "%s", p->spec->runner);
    if ((size_t)size >= sizeof address.sun_path) {
        return ENAMETOOLONG;
    }
    p->runner_fd = socket(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
    bool is_connected = p->runner_fd >= 0 &&
                        connect(p->runner_fd, (struct sockaddr *)&address, sizeof address) == 0;
    return is_connected ? 0 : errno;
}

static int wait_for_greeting(struct proxy *p)
{
    uint64_t until_us = now_us() + GREETING_TIMEOUT_US;
    /* The owner's hangup cancels the wait, whereas its signals stay queued. A cleanup command
     * ignores the hangup, because it must be registered even if it is already due. */
    struct pollfd fds[] = {{.fd = p->runner_fd, .events = POLLIN},
                           {.fd = is_deferred(p) ? -1 : p->owner_fd, .events = POLLRDHUP}};
    while (fds[0].revents == 0 && fds[1].revents == 0) {
        uint64_t now = now_us();
        if (now >= until_us) {
            return ETIMEDOUT;
        }
        poll(fds, 2, (int)((until_us - now) / 1000) + 1); /* Round up to avoid spinning. */
    }
    return fds[1].revents != 0 ? ECANCELED : 0;
}

static int read_greeting(struct proxy *p)
{
    uint8_t data[RUNNER_MESSAGE_BYTES_MAX];
    struct packet_fds fds;
    ssize_t got = packet_receive(p->runner_fd, data, sizeof data, &fds);
    if (got <= 0) {
        return got == 0 ? ECONNRESET : errno;
    }
    int errnum = runner_greeting_decode(bytes_of(data, (size_t)got));
    if (errnum != 0 || fds.count == 0) {
        return errnum;
    }
    if (fds.count > 1 || !cgroup_is_file(fds.items[0])) {
        return EPROTO;
    }
    /* The owner needs the witness if this process is killed, so it gets a copy before the program
     * can start. */
    p->witness_fd = fds.items[0];
    if (!is_deferred(p) && !packet_send(p->owner_fd, bytes_of("", 1), &fds)) {
        return errno;
    }
    return 0;
}

static int send_request(struct proxy *p)
{
    struct packet_fds fds = {0};
    for (int fd = 0; fd < RUNNER_STDIO; fd++) {
        struct stat info;
        if (fstat(fd, &info) == 0 && S_ISFIFO(info.st_mode)) {
            fchmod(fd, 0666); /* Lets another user reopen the pipe as /dev/stdout. */
        }
        fds.items[fds.count++] = fd;
    }
    if (*p->spec->scopes_fd >= 0) {
        fds.items[fds.count++] = *p->spec->scopes_fd;
    }
    struct supervisor_spec spec = *p->spec;
    spec.deadline_us = p->sent_deadline_us = *p->deadline_us;
    struct buffer request = {0};
    runner_request_encode(&spec, &request);
    int errnum = E2BIG;
    if (request.size <= RUNNER_REQUEST_BYTES_MAX) {
        errnum = packet_send(p->runner_fd, buffer_bytes(&request), &fds) ? 0 : errno;
    }
    buffer_close(&request);
    /* The owner must see EOF when the program closes a pipe. */
    close_range(0, RUNNER_STDIO - 1, 0);
    return errnum;
}

static int start(struct proxy *p)
{
    if (!waker_init(&p->waker)) {
        return errno;
    }
    int errnum = connect_to_runner(p);
    if (errnum != 0) {
        return errnum;
    }
    errnum = wait_for_greeting(p);
    if (errnum != 0) {
        return errnum;
    }
    errnum = read_greeting(p);
    if (errnum != 0) {
        return errnum;
    }
    return send_request(p);
}

/* ---- relaying -------------------------------------------------------------------------------- */

/* Sends the current deadline and a signal. With a signal of 0, sends only a changed deadline. */
static void send_control(struct proxy *p, int signal)
{
    const struct runner_control control = {.deadline_us = *p->deadline_us, .signal = signal};
    if (p->runner_fd < 0 || (signal == 0 && control.deadline_us == p->sent_deadline_us)) {
        return;
    }
    struct buffer message = {0};
    runner_control_encode(control, &message);
    if (packet_send(p->runner_fd, buffer_bytes(&message), NULL)) {
        p->sent_deadline_us = control.deadline_us;
    }
    buffer_close(&message);
}

/* Passes on the owner's deadline, signals and cancellation. */
static void relay_owner(struct proxy *p)
{
    send_control(p, 0);
    uint8_t number;
    ssize_t got;
    while (!p->is_owner_done && (got = recv(p->owner_fd, &number, 1, MSG_DONTWAIT)) >= 0) {
        /* Cancel by closing this direction, because a message is dropped if the socket is full. */
        if (got == 0 || number == SIGKILL) {
            p->is_owner_done = true;
            shutdown(p->runner_fd, SHUT_WR);
        } else {
            send_control(p, number);
        }
    }
}

static void disconnect(struct proxy *p)
{
    close(p->runner_fd);
    p->runner_fd = -1;
}

/* The runner belongs to another user, so the order of its events is not trusted. */
static bool is_valid_event(const struct proxy *p, const struct supervisor_event *event)
{
    if (event->kind == SUPERVISOR_STARTED) {
        return !p->has_started && event->pid != 0;
    }
    return event->kind != SUPERVISOR_FAILED || !p->has_started;
}

/* Passes on one event, except that the final one is stored in *last. */
static void relay_runner(struct proxy *p, struct supervisor_event *last)
{
    uint8_t data[RUNNER_MESSAGE_BYTES_MAX];
    struct packet_fds fds;
    struct supervisor_event event;
    ssize_t got = packet_receive(p->runner_fd, data, sizeof data, &fds);
    if (got < 0 && errno == EAGAIN) {
        return;
    }
    packet_fds_close(&fds);
    if (got <= 0 || runner_event_decode(bytes_of(data, (size_t)got), &event) != ERR_OK ||
        !is_valid_event(p, &event)) {
        disconnect(p);
        return;
    }
    switch (event.kind) {
    case SUPERVISOR_STARTED:
        p->has_started = true;
        if (is_deferred(p)) {
            p->marker = cleanup_marker_create(&p->spec->deferral.markers, p->spec->deferral.label);
        }
        send_event(p, &event);
        break;
    case SUPERVISOR_STUCK:
        if (!p->stuck_reported) {
            p->stuck_reported = true;
            cleanup_marker_unlock(&p->marker);
            send_event(p, &event);
        }
        break;
    case SUPERVISOR_FAILED:
    case SUPERVISOR_EXITED:
        *last = event;
        /* The owner would take a pid for one of its own orphans. It also prints the directory if
         * cwd is set, so there must be one. */
        last->pid = 0;
        last->cwd = event.cwd && p->spec->cwd != NULL;
        p->has_final_event = true;
        disconnect(p);
        break;
    }
}

/* Covers the cases in which the runner cannot report a surviving process, because it hangs or has
 * exited. */
static void report_if_stuck(struct proxy *p, uint64_t now)
{
    if (p->canceled_us == 0 && (p->is_owner_done || p->runner_fd < 0 || now >= *p->deadline_us)) {
        p->canceled_us = now;
    }
    /* The longer delay lets a working runner report first, with the ID of the process. */
    const bool is_overdue =
        p->canceled_us != 0 && now - p->canceled_us > 2 * (uint64_t)SUPERVISOR_STUCK_US;
    if (is_overdue && !p->stuck_reported && !is_deferred(p)) {
        p->stuck_reported = true;
        send_event(p, &(struct supervisor_event){.kind = SUPERVISOR_STUCK});
    }
}

/* Returns true if the proxy may exit. The runner is not trusted, so the cgroup must confirm a final
 * event. The loss of the connection proves nothing, because systemd has yet to kill the processes
 * of a runner that has exited, and a program may be about to start. Only a cleanup command ends at
 * once in that case; see struct process_cleanup. */
static bool is_finished(const struct proxy *p)
{
    if (p->has_final_event) {
        return p->witness_fd < 0 || cgroup_is_empty(p->witness_fd);
    }
    return p->runner_fd < 0 && (is_deferred(p) || cgroup_is_removed(p->witness_fd));
}

/* Relays in both directions until the program has finished, and returns the final event. */
static struct supervisor_event relay(struct proxy *p)
{
    /* The status if the runner is lost; see struct process_cleanup. */
    struct supervisor_event last = {.kind = SUPERVISOR_EXITED,
                                    .status = is_deferred(p) ? SIGPIPE : SIGKILL};
    for (;;) {
        if (p->runner_fd >= 0) {
            relay_runner(p, &last);
        }
        if (is_finished(p)) {
            return last;
        }
        relay_owner(p);
        uint64_t now = now_us();
        report_if_stuck(p, now);
        bool is_polling = p->runner_fd < 0 && !p->stuck_reported;
        waker_arm(&p->waker, is_polling ? now + WITNESS_INTERVAL_US
                                        : runner_next_check_us(now, p->sent_deadline_us));
        struct pollfd fds[] = {{.fd = p->waker.fd, .events = POLLIN},
                               {.fd = p->runner_fd, .events = POLLIN},
                               {.fd = p->is_owner_done ? -1 : p->owner_fd, .events = POLLIN}};
        poll(fds, 3, -1);
        waker_clear(&p->waker);
    }
}

int supervisor_run_proxy(const struct supervisor_spec *spec, const _Atomic uint64_t *deadline_us,
                         int owner_fd)
{
    struct proxy p = {.spec = spec,
                      .deadline_us = deadline_us,
                      .owner_fd = owner_fd,
                      .runner_fd = -1,
                      .witness_fd = -1,
                      .marker = {.fd = -1}};
    setsid();
    int errnum = start(&p);
    struct supervisor_event last = {.kind = SUPERVISOR_FAILED, .errnum = errnum, .runner = true};
    if (errnum == 0) {
        last = relay(&p);
    }
    bool has_succeeded = last.kind == SUPERVISOR_EXITED && last.status == 0;
    if (has_succeeded) {
        cleanup_marker_remove(&p.marker);
    } else {
        cleanup_marker_fail(&p.marker);
    }
    send_event(&p, &last);
    return has_succeeded || !is_deferred(&p) ? EXIT_SUCCESS : EXIT_FAILURE;
}
