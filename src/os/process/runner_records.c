/* Records of cleanup commands, and the recovery after a runner has exited. */
#include "os/process/runner_records.h"

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <limits.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "base/alloc.h"
#include "base/min.h"
#include "os/loop.h"
#include "os/process/cgroup.h"
#include "os/process/runner.h"
#include "os/process/runner_protocol.h"
#include "os/process/runner_status.h"
#include "os/process/scopes.h"

enum { KILL_TIMEOUT_MS = 100, STOP_MARGIN_US = 5000000 };

static int is_job(const struct dirent *entry)
{
    return strncmp(entry->d_name, RUNNER_JOB_PREFIX, strlen(RUNNER_JOB_PREFIX)) == 0;
}

int runner_list_jobs(int directory_fd, struct dirent ***out)
{
    *out = NULL;
    return directory_fd >= 0 ? scandirat(directory_fd, ".", out, is_job, NULL) : 0;
}

bool runner_record_set_deadline(int fd, uint64_t deadline_us)
{
    return pwrite(fd, &deadline_us, sizeof deadline_us, 0) == sizeof deadline_us;
}

int runner_record_create(int directory_fd, const char *name, const struct supervisor_spec *spec)
{
    /* Recovery must not find a partial record, so it is written under a name without the prefix of
     * a job, and then renamed. */
    static const char draft[] = "draft";
    unlinkat(directory_fd, draft, 0);
    int fd = openat(directory_fd, draft, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0600);
    if (fd < 0) {
        return -1;
    }
    struct buffer record = {0};
    buffer_add_bytes(&record, bytes_of(&spec->deadline_us, sizeof spec->deadline_us));
    runner_request_encode(spec, &record);
    errno = ENOSPC; /* the cause of a short write */
    bool is_written = write(fd, record.data, record.size) == (ssize_t)record.size &&
                      renameat(directory_fd, draft, directory_fd, name) == 0;
    int saved_errno = errno;
    buffer_close(&record);
    if (!is_written) {
        close(fd);
    }
    errno = saved_errno;
    return is_written ? fd : -1;
}

/* Returns true if the file is a valid record of a cleanup command. The caller must close *out in
 * either case. */
static bool read_record(int directory_fd, const char *name, struct runner_request *out)
{
    /* The additional byte lets the decoder notice a file that is too large. */
    enum { HEAD_BYTES = sizeof(uint64_t), CAPACITY = HEAD_BYTES + RUNNER_REQUEST_BYTES_MAX + 1 };
    int fd = openat(directory_fd, name, O_RDONLY | O_NOFOLLOW | O_NONBLOCK | O_CLOEXEC);
    if (fd < 0) {
        return false;
    }
    uint8_t *data = alloc_zeroed(CAPACITY, 1);
    ssize_t got = read(fd, data, CAPACITY);
    bool is_valid =
        got > HEAD_BYTES &&
        runner_request_decode(bytes_of(data + HEAD_BYTES, (size_t)got - HEAD_BYTES), out) == ERR_OK;
    /* The request has the initial deadline, and the head has the current one. */
    memcpy(&out->spec.deadline_us, data, HEAD_BYTES);
    free(data);
    close(fd);
    return is_valid && out->spec.deferral.timeout_us != 0;
}

/* ---- recovery -------------------------------------------------------------------------------- */

struct command {
    struct runner_request request;
    int scopes_fd;                 /* -1 if the record is unusable */
    int cgroup_fd;                 /* -1: none */
    struct supervisor *supervisor; /* NULL if it could not be started */
};

/* Kills the processes of all jobs and removes their cgroups. The wait is limited, because an
 * unkillable process must not prevent the cleanup. */
static void destroy_cgroups(int parent_fd)
{
    struct dirent **entries;
    int count = runner_list_jobs(parent_fd, &entries);
    bool are_gone = false;
    for (int ms = 0; !are_gone && ms < KILL_TIMEOUT_MS; ms++) {
        are_gone = true;
        for (int i = 0; i < count; i++) {
            are_gone &= cgroup_destroy(parent_fd, entries[i]->d_name);
        }
        poll(NULL, 0, are_gone ? 0 : 1);
    }
    for (int i = 0; i < count; i++) {
        free(entries[i]);
    }
    free(entries);
}

/* Reads a record and takes the locks of its command. The node's scopes are no longer accessible, so
 * the commands are ordered by a new file, *scopes_file_fd. */
static void load_command(int directory_fd, const char *name, int *scopes_file_fd, struct command *c)
{
    c->scopes_fd = -1;
    if (read_record(directory_fd, name, &c->request)) {
        const struct supervisor_deferral *d = &c->request.spec.deferral;
        const struct process_spec member = {
            .scopes = d->scopes, .cleanup = {.timeout_us = d->timeout_us, .position = d->position}};
        c->scopes_fd = scopes_join(scopes_file_fd, &member);
    }
}

/* Returns the cgroup for a recovered command, or -1. The command is run even without one. */
static int create_cgroup(int parent_fd, const char *record)
{
    char name[NAME_MAX + 2];
    /* The name gets a suffix, because the original cgroup remains if it has survivors. */
    snprintf(name, sizeof name, "%sr", record);
    return parent_fd >= 0 ? cgroup_create(parent_fd, name) : -1;
}

static void start_command(struct supervisors *all, const int *stdio, struct command *c)
{
    if (c->scopes_fd < 0) {
        return;
    }
    c->request.spec.stdio = stdio;
    c->request.spec.scopes_fd = &c->scopes_fd;
    c->request.spec.cgroup_fd = &c->cgroup_fd;
    if (supervisor_start(all, &c->request.spec, &c->supervisor, NULL) == ERR_OK) {
        supervisor_kill(c->supervisor); /* This makes the command due. */
    }
    close(c->scopes_fd);
}

/* Returns true if the command has succeeded. */
static bool wait_for_command(const struct command *c)
{
    struct supervisor_event event = {.kind = SUPERVISOR_STARTED};
    while (c->supervisor != NULL && event.kind != SUPERVISOR_EXITED) {
        poll(&(struct pollfd){.fd = supervisor_fd(c->supervisor), .events = POLLIN}, 1, -1);
        supervisor_read(c->supervisor, &event);
    }
    return c->supervisor != NULL && event.status == 0;
}

/* Asks systemd for as much time as supervisor_run_deferred() can take. */
static void extend_stop_timeout(const struct runner_options *o, const struct command *commands,
                                int count)
{
    struct clock_port clock = loop_clock();
    uint64_t now_us = clock_now_us(&clock), needed_us = 0;
    for (int i = 0; i < count; i++) {
        const struct supervisor_spec *spec = &commands[i].request.spec;
        uint64_t end_us =
            process_cleanup_end_us(now_us, spec->deadline_us, spec->deferral.timeout_us);
        needed_us = max_u64(needed_us, end_us - now_us);
    }
    char state[64];
    snprintf(state, sizeof state, "EXTEND_TIMEOUT_USEC=%" PRIu64, needed_us + STOP_MARGIN_US);
    if (o->notify != NULL) {
        o->notify(state);
    }
}

bool runner_recover(const struct runner_options *options)
{
    extend_stop_timeout(options, NULL, 0); /* The margin covers the time until the next call. */
    runner_status_set(options->records_fd, RUNNER_READY, false);
    destroy_cgroups(options->cgroup_fd);
    struct dirent **entries;
    int count = runner_list_jobs(options->records_fd, &entries);
    if (count < 0) {
        return false;
    }
    struct command *commands = alloc_zeroed((size_t)count + 1, sizeof *commands);
    int scopes_file_fd = -1;
    for (int i = 0; i < count; i++) { /* All locks must be in place before any command starts. */
        load_command(options->records_fd, entries[i]->d_name, &scopes_file_fd, &commands[i]);
    }
    extend_stop_timeout(options, commands, count);
    struct supervisors all = LIST_HEAD_INITIALIZER(all);
    int input_fd = open("/dev/null", O_RDONLY | O_CLOEXEC);
    int output_fd = fcntl(STDERR_FILENO, F_DUPFD_CLOEXEC, RUNNER_STDIO);
    const int stdio[] = {input_fd, output_fd, output_fd};
    for (int i = 0; i < count; i++) {
        commands[i].cgroup_fd = create_cgroup(options->cgroup_fd, entries[i]->d_name);
        start_command(&all, stdio, &commands[i]);
        close(commands[i].cgroup_fd);
    }
    bool have_succeeded = true;
    for (int i = 0; i < count; i++) {
        if (!wait_for_command(&commands[i])) {
            have_succeeded = false;
            fprintf(stderr, "cleanup command %s failed\n",
                    commands[i].scopes_fd >= 0 ? commands[i].request.spec.argv[0]
                                               : entries[i]->d_name);
        }
        unlinkat(options->records_fd, entries[i]->d_name, 0);
        supervisor_free(commands[i].supervisor);
        runner_request_close(&commands[i].request);
        free(entries[i]);
    }
    destroy_cgroups(options->cgroup_fd);
    close(input_fd);
    close(output_fd);
    close(scopes_file_fd);
    free(commands);
    free(entries);
    return have_succeeded;
}
