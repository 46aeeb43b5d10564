#include "os/process/runner.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/signalfd.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#include "base/alloc.h"
#include "base/min.h"
#include "os/loop.h"
#include "os/process/cgroup.h"
#include "os/process/packet.h"
#include "os/process/runner_protocol.h"
#include "os/process/runner_records.h"
#include "os/process/runner_status.h"
#include "os/process/waker.h"

enum {
    JOBS_MAX = 2 * PROCESS_RUNNING_MAX, /* includes the cleanup commands of an exited node */
    JOB_NAME_BYTES = 32,
    WATCHDOG_INTERVAL_US = 1000000,
    POLL_INTERVAL_US = 5000,      /* polling interval of queued and ending jobs */
    REPLACEMENT_DELAY_US = 20000, /* pause before a killed supervisor is replaced */
    STUCK_US = 2000000,           /* time after which a remaining process counts as unkillable */
    ACCEPT_RETRY_US = 100000,
};

/* Positions in the poll array. The entries of the jobs follow the fixed ones. */
enum { FD_WAKER, FD_LISTENER, FD_SIGTERM, FDS_FIXED };
enum { FD_CLIENT, FD_SUPERVISOR, FDS_PER_JOB };

enum job_state {
    JOB_GREETED, /* waiting for the request */
    JOB_QUEUED,  /* waiting for another copy of its cleanup command; see has_running_copy() */
    JOB_RUNNING, /* its supervisor has not sent the final event */
    JOB_ENDING,  /* waiting for its remaining processes to exit; see try_finish_job() */
};

/* One connection and its program. */
struct job {
    enum job_state state;
    char name[JOB_NAME_BYTES]; /* name of the cgroup and the record */
    int client_fd;             /* -1 if an earlier runner has started the program */
    int cgroup_fd;             /* -1: none */
    int record_fd;             /* -1 until start_job() has recorded a cleanup command */
    struct runner_request request;
    struct packet_fds fds; /* of the request: stdio, then any scopes; see close_stdio() */
    struct supervisor *supervisor;
    bool is_canceled;  /* no further messages are read */
    bool has_started;  /* STARTED has been sent, which a replaced supervisor must not repeat */
    bool is_stuck;     /* a process has survived SIGKILL */
    uint64_t ended_us; /* time of the supervisor's final event */
    struct supervisor_event final_event; /* sent when JOB_ENDING is over */
};

struct runner {
    const struct runner_options *options;
    struct supervisors supervisors;
    struct waker waker;
    int sigterm_fd;
    bool is_stopping;       /* SIGTERM has arrived */
    bool has_stuck_job;     /* as shown by RUNNER_STUCK */
    uint64_t accept_due_us; /* end of the pause after a lack of descriptors or memory */
    struct job *jobs[JOBS_MAX];
    size_t jobs_count;
    uint64_t last_job_number; /* number in the name of the latest job */
    uint64_t watchdog_due_us;
    uint8_t packet[RUNNER_REQUEST_BYTES_MAX];
};

static uint64_t now_us(void)
{
    struct clock_port clock = loop_clock();
    return clock_now_us(&clock);
}

static void close_if_open(int fd)
{
    if (fd >= 0) {
        close(fd);
    }
}

static void send_event(const struct job *j, const struct supervisor_event *event)
{
    struct buffer message = {0};
    runner_event_encode(event, &message);
    packet_send(j->client_fd, buffer_bytes(&message), NULL);
    buffer_close(&message);
}

/* ---- accepting ------------------------------------------------------------------------------- */

static void send_greeting(int client_fd, int errnum, const struct packet_fds *fds)
{
    struct buffer message = {0};
    runner_greeting_encode(errnum, &message);
    if (!packet_send(client_fd, buffer_bytes(&message), fds)) {
        shutdown(client_fd, SHUT_RDWR);
    }
    buffer_close(&message);
}

static bool is_client(const struct runner *r, int fd)
{
    struct ucred peer;
    socklen_t size = sizeof peer;
    return getsockopt(fd, SOL_SOCKET, SO_PEERCRED, &peer, &size) == 0 &&
           peer.uid == r->options->client;
}

/* Creates the job's cgroup, if the runner uses cgroups, and adds the descriptor from
 * cgroup_open_witness() to *out_witness. Returns 0 or an errno value. */
static int create_cgroup(const struct runner *r, struct job *j, struct packet_fds *out_witness)
{
    if (r->options->cgroup_fd < 0) {
        return 0;
    }
    j->cgroup_fd = cgroup_create(r->options->cgroup_fd, j->name);
    int fd = j->cgroup_fd >= 0 ? cgroup_open_witness(j->cgroup_fd) : -1;
    if (fd < 0) {
        return errno;
    }
    out_witness->items[out_witness->count++] = fd;
    return 0;
}

static struct job *add_job(struct runner *r, enum job_state state, int client_fd)
{
    struct job *j = NEW(struct job);
    *j = (struct job){.state = state, .client_fd = client_fd, .cgroup_fd = -1, .record_fd = -1};
    r->jobs[r->jobs_count++] = j;
    return j;
}

static void accept_job(struct runner *r)
{
    int fd = accept4(r->options->listener_fd, NULL, NULL, SOCK_CLOEXEC | SOCK_NONBLOCK);
    if (fd < 0) {
        /* The connection stays pending, so the listener would be ready again at once. */
        if (errno != EAGAIN && errno != ECONNABORTED) {
            r->accept_due_us = now_us() + ACCEPT_RETRY_US;
        }
        return;
    }
    if (!is_client(r, fd) || r->jobs_count == JOBS_MAX) {
        send_greeting(fd, is_client(r, fd) ? EAGAIN : EACCES, NULL);
        close(fd);
        return;
    }
    struct job *j = add_job(r, JOB_GREETED, fd);
    /* A name derived from the time differs from the names that an earlier runner has used. */
    r->last_job_number = max_u64(r->last_job_number + 1, now_us());
    snprintf(j->name, sizeof j->name, RUNNER_JOB_PREFIX "%" PRIu64, r->last_job_number);
    struct packet_fds witness = {0};
    int errnum = create_cgroup(r, j, &witness);
    send_greeting(fd, errnum, &witness);
    packet_fds_close(&witness);
    if (errnum != 0) {
        shutdown(fd, SHUT_RDWR);
        j->state = JOB_ENDING;
    }
}

/* Continues to kill and report the processes that an earlier runner has left behind. Their jobs
 * have an ended_us of 0, so they count as stuck at once. */
static void adopt_cgroups(struct runner *r)
{
    struct dirent **entries = NULL;
    int count = runner_list_jobs(r->options->cgroup_fd, &entries);
    for (int i = 0; i < count; i++) {
        const char *name = entries[i]->d_name;
        size_t size = strlen(name) + 1;
        if (r->jobs_count < JOBS_MAX && size <= JOB_NAME_BYTES) {
            struct job *j = add_job(r, JOB_ENDING, -1);
            memcpy(j->name, name, size);
        }
        free(entries[i]);
    }
    free(entries);
}

/* ---- starting -------------------------------------------------------------------------------- */

/* A cleanup command is the only kind of program whose start is deferred. */
static bool is_cleanup(const struct job *j)
{
    return j->request.spec.deferral.timeout_us != 0;
}

static bool is_recorded_cleanup(const struct job *j)
{
    return j->record_fd >= 0;
}

static void fail_job(struct job *j, int errnum)
{
    j->final_event = (struct supervisor_event){.kind = SUPERVISOR_FAILED, .errnum = errnum};
    j->state = JOB_ENDING;
}

/* Accepts only the kinds of file that a node sends: pipes or /dev/null, a regular file as stdin, and
 * a memory file for the scopes. */
static bool has_valid_fds(const struct job *j)
{
    struct stat null, info;
    if (j->fds.count < RUNNER_STDIO || stat("/dev/null", &null) != 0) {
        return false;
    }
    for (size_t i = 0; i < RUNNER_STDIO; i++) {
        if (fstat(j->fds.items[i], &info) != 0) {
            return false;
        }
        const bool is_null = S_ISCHR(info.st_mode) && info.st_rdev == null.st_rdev;
        const bool is_input_file = i == STDIN_FILENO && S_ISREG(info.st_mode);
        if (!S_ISFIFO(info.st_mode) && !is_null && !is_input_file) {
            return false;
        }
    }
    if (j->fds.count == RUNNER_STDIO) {
        return !is_cleanup(j); /* A cleanup command requires the scopes. */
    }
    /* Only a memory file supports seals. */
    return fcntl(j->fds.items[RUNNER_STDIO], F_GET_SEALS) >= 0;
}

/* Starts a supervisor for the job, in place of any earlier one. */
static bool start_supervisor(struct runner *r, struct job *j)
{
    struct supervisor_spec spec = j->request.spec;
    spec.stdio = j->fds.items;
    spec.scopes_fd = j->fds.count > RUNNER_STDIO ? &j->fds.items[RUNNER_STDIO] : NULL;
    spec.cgroup_fd = &j->cgroup_fd;
    spec.never_waits = true; /* The deadlines of the other jobs must be passed on meanwhile. */
    struct supervisor *supervisor;
    if (supervisor_start(&r->supervisors, &spec, &supervisor, NULL) != ERR_OK) {
        return false;
    }
    supervisor_free(j->supervisor);
    j->supervisor = supervisor;
    if (j->is_canceled) {
        supervisor_kill(supervisor);
    }
    return true;
}

/* Closes the copies of the pipes, because the owner must see EOF when the program closes one. The
 * descriptor of the scopes, if any, becomes the only item and stays open until the job ends. */
static void close_stdio(struct job *j)
{
    for (size_t i = 0; i < RUNNER_STDIO; i++) {
        close(j->fds.items[i]);
    }
    j->fds.items[0] = j->fds.items[RUNNER_STDIO];
    j->fds.count -= RUNNER_STDIO;
}

static void start_job(struct runner *r, struct job *j)
{
    if (is_cleanup(j)) {
        j->record_fd = runner_record_create(r->options->records_fd, j->name, &j->request.spec);
        if (j->record_fd < 0) {
            fail_job(j, errno);
            return;
        }
    }
    if (!start_supervisor(r, j)) {
        fail_job(j, EAGAIN);
        return;
    }
    j->state = JOB_RUNNING;
    if (!is_cleanup(j)) { /* A cleanup command may need another supervisor. */
        close_stdio(j);
    }
}

/* Scope IDs are unique only within the scopes file of one node process. */
static bool is_same_cleanup(const struct job *a, const struct job *b)
{
    const struct supervisor_deferral *x = &a->request.spec.deferral, *y = &b->request.spec.deferral;
    struct stat a_scopes, b_scopes;
    return x->scopes.ids[0] == y->scopes.ids[0] && x->position == y->position &&
           fstat(a->fds.items[RUNNER_STDIO], &a_scopes) == 0 &&
           fstat(b->fds.items[RUNNER_STDIO], &b_scopes) == 0 && a_scopes.st_ino == b_scopes.st_ino;
}

/* If the proxy of a cleanup command is killed, the command starts, and the node registers it again
 * to obtain a result. The two copies must not run at the same time. */
static bool has_running_copy(const struct runner *r, const struct job *j)
{
    if (!is_cleanup(j)) {
        return false;
    }
    for (size_t i = 0; i < r->jobs_count; i++) {
        if (is_recorded_cleanup(r->jobs[i]) && is_same_cleanup(r->jobs[i], j)) {
            return true;
        }
    }
    return false;
}

/* Starts a queued job once the other copy has finished. After the deadline, the job fails instead,
 * because a second copy is then pointless and could outlast the lease. */
static void start_if_unblocked(struct runner *r, struct job *j)
{
    if (now_us() >= j->request.spec.deadline_us) {
        fail_job(j, ETIME);
    } else if (!has_running_copy(r, j)) {
        start_job(r, j);
    }
}

static void read_request(struct runner *r, struct job *j)
{
    ssize_t got = packet_receive(j->client_fd, r->packet, sizeof r->packet, &j->fds);
    if (got < 0 && errno == EAGAIN) {
        return;
    }
    /* EOF or an error leaves the request empty, which the decoder rejects. */
    struct bytes request = bytes_of(r->packet, got > 0 ? (size_t)got : 0);
    if (runner_request_decode(request, &j->request) != ERR_OK || !has_valid_fds(j)) {
        fail_job(j, EPROTO);
    } else if (has_running_copy(r, j)) {
        j->state = JOB_QUEUED;
    } else {
        start_job(r, j);
    }
}

/* ---- running --------------------------------------------------------------------------------- */

/* Applies a control message. EOF or an invalid message cancels the job. */
static void read_control(struct runner *r, struct job *j)
{
    struct packet_fds fds;
    struct runner_control control;
    ssize_t got = packet_receive(j->client_fd, r->packet, RUNNER_MESSAGE_BYTES_MAX, &fds);
    if (got < 0 && errno == EAGAIN) {
        return;
    }
    packet_fds_close(&fds);
    if (got <= 0 || runner_control_decode(bytes_of(r->packet, (size_t)got), &control) != ERR_OK) {
        j->is_canceled = true;
        supervisor_kill(j->supervisor);
        return;
    }
    if (is_recorded_cleanup(j)) {
        control.deadline_us = min_u64(control.deadline_us, RUNNER_TIME_MAX_US);
    }
    j->request.spec.deadline_us = control.deadline_us;
    supervisor_set_deadline(j->supervisor, control.deadline_us);
    if (is_recorded_cleanup(j)) {
        runner_record_set_deadline(j->record_fd, control.deadline_us);
    }
    if (control.signal != 0) {
        supervisor_signal(j->supervisor, control.signal);
    }
}

/* Returns true if the job is a cleanup command that may still be attempted. */
static bool has_time_for_cleanup(const struct job *j)
{
    const struct supervisor_spec *spec = &j->request.spec;
    return is_recorded_cleanup(j) && now_us() < spec->deadline_us + spec->deferral.timeout_us;
}

static void mark_stuck(struct job *j)
{
    if (!j->is_stuck) {
        fprintf(stderr, "a process in the cgroup %s cannot be killed\n", j->name);
    }
    j->is_stuck = true;
}

static void read_supervisor(struct job *j)
{
    struct supervisor_event event;
    if (!supervisor_read(j->supervisor, &event)) {
        return;
    }
    switch (event.kind) {
    case SUPERVISOR_STARTED:
        if (!j->has_started) {
            j->has_started = true;
            send_event(j, &event);
        }
        break;
    case SUPERVISOR_STUCK:
        mark_stuck(j);
        send_event(j, &event);
        break;
    case SUPERVISOR_FAILED:
    case SUPERVISOR_EXITED:
        j->final_event = event;
        j->ended_us = now_us();
        j->state = JOB_ENDING;
        break;
    }
}

/* Replaces the killed supervisor of a cleanup command, because the node may be gone and unable to
 * do so. If the replacement cannot start yet, the job stays in JOB_ENDING for another attempt. */
static void replace_supervisor(struct runner *r, struct job *j)
{
    cgroup_kill(j->cgroup_fd);
    /* The new attempt must not overlap with the processes of the old one. */
    if (supervisor_has_survivors(j->supervisor) || cgroup_is_populated(j->cgroup_fd)) {
        return;
    }
    if (now_us() >= j->ended_us + REPLACEMENT_DELAY_US && start_supervisor(r, j)) {
        j->state = JOB_RUNNING;
    }
}

/* Kills the job's remaining processes, and removes its cgroup. Returns true if none remain. */
static bool destroy_processes(const struct runner *r, const struct job *j)
{
    if (r->options->cgroup_fd >= 0 && !cgroup_destroy(r->options->cgroup_fd, j->name)) {
        return false;
    }
    return j->supervisor == NULL || !supervisor_has_survivors(j->supervisor);
}

/* Sends the final event, frees the job and returns true. Returns false if any of its processes
 * remain or its supervisor is being replaced. */
static bool try_finish_job(struct runner *r, struct job *j)
{
    if (WIFSIGNALED(j->final_event.status) && has_time_for_cleanup(j)) {
        replace_supervisor(r, j);
        return false;
    }
    if (!destroy_processes(r, j)) {
        if (now_us() > j->ended_us + STUCK_US) {
            mark_stuck(j);
        }
        return false;
    }
    if (is_recorded_cleanup(j)) {
        unlinkat(r->options->records_fd, j->name, 0);
    }
    packet_fds_close(&j->fds);
    send_event(j, &j->final_event);
    supervisor_free(j->supervisor);
    runner_request_close(&j->request);
    close_if_open(j->record_fd);
    close_if_open(j->cgroup_fd);
    close_if_open(j->client_fd);
    free(j);
    return true;
}

/* ---- the loop -------------------------------------------------------------------------------- */

/* Fills in the two poll entries of a job and returns the time at which it needs attention. */
static uint64_t prepare_job(const struct job *j, uint64_t now, struct pollfd out[FDS_PER_JOB])
{
    bool is_reading = (j->state == JOB_GREETED || j->state == JOB_RUNNING) && !j->is_canceled;
    out[FD_CLIENT] = (struct pollfd){.fd = is_reading ? j->client_fd : -1, .events = POLLIN};
    out[FD_SUPERVISOR] = (struct pollfd){
        .fd = j->state == JOB_RUNNING ? supervisor_fd(j->supervisor) : -1, .events = POLLIN};
    if (j->state == JOB_QUEUED || (j->state == JOB_ENDING && !j->is_stuck)) {
        return now + POLL_INTERVAL_US;
    }
    return runner_next_check_us(now, j->request.spec.deadline_us);
}

static void step_job(struct runner *r, struct job *j, const struct pollfd fds[FDS_PER_JOB])
{
    if (j->state == JOB_QUEUED) {
        start_if_unblocked(r, j);
    } else if (fds[FD_CLIENT].revents != 0 && j->state == JOB_GREETED) {
        read_request(r, j);
    } else if (fds[FD_CLIENT].revents != 0) {
        read_control(r, j);
    }
    if (fds[FD_SUPERVISOR].revents != 0) {
        read_supervisor(j);
    }
    /* A supervisor that was stopped before it had set its timer does not wake by itself. */
    if (j->state == JOB_RUNNING && now_us() >= j->request.spec.deadline_us) {
        supervisor_signal(j->supervisor, 0);
    }
}

static void notify_if_due(struct runner *r, uint64_t now)
{
    if (now < r->watchdog_due_us) {
        return;
    }
    r->watchdog_due_us = now + WATCHDOG_INTERVAL_US;
    if (r->options->notify != NULL) {
        r->options->notify(r->is_stopping ? "WATCHDOG=1\nEXTEND_TIMEOUT_USEC=5000000"
                                          : "WATCHDOG=1");
    }
}

/* Returns true while a cleanup command is due or running. systemd restarts the runner together with
 * a node that was killed, whose cleanup commands must not be interrupted. */
static bool is_cleaning_up(const struct runner *r)
{
    for (size_t i = 0; i < r->jobs_count; i++) {
        if (r->jobs[i]->is_canceled && has_time_for_cleanup(r->jobs[i])) {
            return true;
        }
    }
    return false;
}

/* Updates RUNNER_STUCK. An event is not sufficient, because the node that started a stuck program
 * may be gone. */
static void publish_stuck(struct runner *r)
{
    bool has_stuck_job = false;
    for (size_t i = 0; i < r->jobs_count; i++) {
        has_stuck_job |= r->jobs[i]->is_stuck;
    }
    /* The periodic update also removes a file that another process of the account has created. */
    if ((has_stuck_job != r->has_stuck_job || now_us() >= r->watchdog_due_us) &&
        runner_status_set(r->options->records_fd, RUNNER_STUCK, has_stuck_job)) {
        r->has_stuck_job = has_stuck_job;
    }
}

static void finish_jobs(struct runner *r)
{
    size_t kept = 0;
    for (size_t i = 0; i < r->jobs_count; i++) {
        struct job *j = r->jobs[i];
        if (j->state != JOB_ENDING || !try_finish_job(r, j)) {
            r->jobs[kept++] = j;
        }
    }
    r->jobs_count = kept;
    publish_stuck(r);
}

static void run_once(struct runner *r)
{
    uint64_t now = now_us();
    bool is_paused = now < r->accept_due_us;
    struct pollfd fds[FDS_FIXED + FDS_PER_JOB * JOBS_MAX] = {
        [FD_WAKER] = {.fd = r->waker.fd, .events = POLLIN},
        [FD_LISTENER] = {.fd = r->is_stopping || is_paused ? -1 : r->options->listener_fd,
                         .events = POLLIN},
        [FD_SIGTERM] = {.fd = r->is_stopping ? -1 : r->sigterm_fd, .events = POLLIN}};
    notify_if_due(r, now);
    uint64_t until_us = min_u64(r->watchdog_due_us, is_paused ? r->accept_due_us : UINT64_MAX);
    for (size_t i = 0; i < r->jobs_count; i++) {
        until_us =
            min_u64(until_us, prepare_job(r->jobs[i], now, &fds[FDS_FIXED + FDS_PER_JOB * i]));
    }
    waker_arm(&r->waker, until_us);
    poll(fds, FDS_FIXED + FDS_PER_JOB * r->jobs_count, -1);
    waker_clear(&r->waker);
    for (size_t i = 0; i < r->jobs_count; i++) {
        step_job(r, r->jobs[i], &fds[FDS_FIXED + FDS_PER_JOB * i]);
    }
    finish_jobs(r);
    if (fds[FD_SIGTERM].revents != 0) {
        r->is_stopping = true;
        r->watchdog_due_us = 0; /* Extend the stop timeout in the next round. */
    } else if (fds[FD_LISTENER].revents != 0) {
        accept_job(r);
    }
}

/* Creates a trial cgroup before it reports readiness, because a node must not become eligible for
 * jobs that could never start, as on an old kernel. */
static enum err announce_ready(const struct runner_options *o, struct errmsg *errmsg)
{
    static const char probe[] = RUNNER_JOB_PREFIX "probe";
    if (o->cgroup_fd >= 0) {
        int fd = cgroup_create(o->cgroup_fd, probe);
        if (fd < 0) {
            return err_format(errmsg, ERR_IO,
                              "cannot create a cgroup: %s; the runner requires Linux 5.14",
                              strerror(errno));
        }
        close(fd);
        cgroup_destroy(o->cgroup_fd, probe);
    }
    if (!runner_status_set(o->records_fd, RUNNER_READY, true)) {
        return err_format(errmsg, ERR_IO, "cannot write to the runtime directory: %s",
                          strerror(errno));
    }
    if (o->notify != NULL) {
        o->notify("READY=1");
    }
    return ERR_OK;
}

/* Blocks the signals that the loop polls for. Returns a descriptor for SIGTERM, or -1. */
static int redirect_signals(void)
{
    sigset_t signals;
    sigemptyset(&signals);
    sigaddset(&signals, SIGTERM);
    int sigterm_fd = signalfd(-1, &signals, SFD_CLOEXEC);
    /* The waker requires these two signals to be blocked as well. */
    sigaddset(&signals, SIGCHLD);
    sigaddset(&signals, SIGCONT);
    sigprocmask(SIG_BLOCK, &signals, NULL);
    return sigterm_fd;
}

enum err runner_run(const struct runner_options *options, struct errmsg *errmsg)
{
    static struct runner r; /* The remaining jobs end with the process. */
    r.options = options;
    r.sigterm_fd = redirect_signals();
    if (r.sigterm_fd < 0 || !waker_init(&r.waker) ||
        fcntl(options->listener_fd, F_SETFL, O_NONBLOCK) != 0) {
        return err_format(errmsg, ERR_IO, "cannot open the runner's event sources: %s",
                          strerror(errno));
    }
    /* Adopted programs have already survived the previous runner's recovery, so they are reported
     * before the node can start. */
    adopt_cgroups(&r);
    finish_jobs(&r);
    enum err e = announce_ready(options, errmsg);
    while (e == ERR_OK && (!r.is_stopping || is_cleaning_up(&r))) {
        run_once(&r);
    }
    return e;
}
