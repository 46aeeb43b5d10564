#include "os/script_files.h"

#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/queue.h>
#include <time.h>
#include <unistd.h>

#include "base/alloc.h"
#include "os/blocked_calls.h"
#include "os/file_job.h"
#include "os/loop.h"
#include "os/systemd_sandbox.h"
#include "os/thread.h"

/* The script host already limits the calls of each generation of an app. A lane needs its own
 * limits because, while it is blocked, it also keeps the calls of earlier generations. */
enum { LANE_JOBS_MAX = 4096, LANE_BYTES_MAX = 512 << 20 };
enum {
    IDLE_MS = 60000, /* time without a call after which a lane ends */
    STOP_MS = 3000,  /* time without progress after which a stop abandons the lanes */
};
/* read_now() waits in steps, so that a pause of the process uses up only one of them. It waits less
 * while another read is overdue, because many apps may have their code on the same mount. */
enum { READ_STEP_MS = 50, READ_STEPS = 20, READ_STEPS_IF_OVERDUE = 2 };

TAILQ_HEAD(job_list, job);

/* The pending calls of one app, and the thread that runs them. The thread frees the lane. */
struct lane {
    LIST_ENTRY(lane) link;
    struct script_files *files;
    char *app;
    bool is_for_read_now; /* The latest job came from read_now(). */
    struct job_list jobs; /* The first one is running, or about to. */
    uint32_t jobs_count;
    size_t size_bytes; /* data in the jobs */
    pthread_cond_t has_work;
};

struct script_files {
    struct files_port port;
    struct script_files_options options;
    char *dir;
    pthread_t reply_thread;

    pthread_mutex_t lock; /* Protects the rest, and all lanes. */
    LIST_HEAD(, lane) lanes;
    uint32_t lanes_count;
    uint32_t overdue_count;     /* jobs with is_overdue */
    struct job_list finished;   /* jobs that await their reply */
    pthread_cond_t has_changed; /* Signals the end of a job, a lane or the port. */
    pthread_cond_t has_read;    /* A job has set is_done. Other jobs must not prolong that wait. */
    bool has_reply_thread;      /* The first call has started reply_thread. */
    bool is_swept;    /* reply_thread has removed the temporary files of earlier processes. */
    bool is_stopped;  /* script_files_stop() has been called. */
    bool is_released; /* script_files_free() has been called. The last lane frees this object. */
};

/* ---- lanes ----------------------------------------------------------------------------------- */

/* Returns false if the condition was not signaled in time. The caller holds the lock. */
static bool wait_for(struct script_files *f, pthread_cond_t *condition, int timeout_ms)
{
    struct timespec until;
    clock_gettime(CLOCK_MONOTONIC, &until);
    const int64_t ns = until.tv_nsec + (int64_t)timeout_ms * 1000000;
    until.tv_sec += ns / 1000000000;
    until.tv_nsec = ns % 1000000000;
    return pthread_cond_timedwait(condition, &f->lock, &until) == 0;
}

static void init_condition(pthread_cond_t *condition)
{
    pthread_condattr_t attributes;
    pthread_condattr_init(&attributes);
    pthread_condattr_setclock(&attributes, CLOCK_MONOTONIC);
    pthread_cond_init(condition, &attributes);
    pthread_condattr_destroy(&attributes);
}

static void destroy(struct script_files *f)
{
    pthread_cond_destroy(&f->has_changed);
    pthread_cond_destroy(&f->has_read);
    pthread_mutex_destroy(&f->lock);
    free(f->dir);
    free(f);
}

/* Returns the next job, or NULL if the lane should end. The caller holds the lock. */
static struct job *wait_for_job(struct lane *lane)
{
    struct script_files *f = lane->files;
    /* Such reads are too rare to keep an idle thread for, and need not wait for the sweep. */
    if (lane->is_for_read_now) {
        return TAILQ_FIRST(&lane->jobs);
    }
    while (!f->is_swept) { /* The sweep would remove the temporary file of a write. */
        pthread_cond_wait(&f->has_changed, &f->lock);
    }
    while (TAILQ_EMPTY(&lane->jobs) && !f->is_stopped) {
        if (!wait_for(f, &lane->has_work, IDLE_MS)) {
            break;
        }
    }
    return TAILQ_FIRST(&lane->jobs);
}

/* Passes the job to read_now() or the reply thread, which then frees it. Frees it here if no caller
 * waits for its outcome any longer. The caller holds the lock. */
static void finish_job(struct lane *lane, struct job *job)
{
    struct script_files *f = lane->files;
    blocked_calls_end(f->options.blocked_calls, &job->watched, true);
    TAILQ_REMOVE(&lane->jobs, job, link);
    lane->jobs_count--;
    lane->size_bytes -= job->data.size;
    if (job->is_overdue) {
        f->overdue_count--;
        file_job_free(job);
    } else if (job->read != NULL) {
        job->is_done = true;
        pthread_cond_broadcast(&f->has_read);
    } else if (f->is_stopped) {
        file_job_free(job);
    } else {
        TAILQ_INSERT_TAIL(&f->finished, job, link);
    }
    pthread_cond_broadcast(&f->has_changed);
}

/* Gives the calling thread its own table of descriptors. Otherwise, each child process would inherit
 * a file that is open on a hung mount, and block when it closes that file. */
static void unshare_descriptors(void)
{
#ifndef __SANITIZE_THREAD__ /* It assumes that a number is the same descriptor in all threads. */
    close_range(STDERR_FILENO + 1, ~0u, CLOSE_RANGE_UNSHARE);
#endif
}

static void *run_lane(void *ctx)
{
    struct lane *lane = ctx;
    struct script_files *f = lane->files;
    unshare_descriptors();
    pthread_setname_np(pthread_self(), SCRIPT_FILES_THREAD_NAME);
    pthread_mutex_lock(&f->lock);
    for (struct job *job; (job = wait_for_job(lane)) != NULL;) {
        const bool is_wanted = !f->is_released;
        if (is_wanted) {
            blocked_calls_begin(f->options.blocked_calls, &job->watched);
        }
        pthread_mutex_unlock(&f->lock);
        if (is_wanted) {
            job->err = file_job_run(f->dir, job, &job->result, &job->errmsg);
        }
        pthread_mutex_lock(&f->lock);
        finish_job(lane, job);
    }
    LIST_REMOVE(lane, link);
    pthread_cond_destroy(&lane->has_work);
    free(lane->app);
    free(lane);
    f->lanes_count--;
    const bool is_last = f->lanes_count == 0 && f->is_released;
    pthread_cond_broadcast(&f->has_changed);
    pthread_mutex_unlock(&f->lock);
    if (is_last) {
        destroy(f);
    }
    return NULL;
}

/* The caller holds the lock. */
static struct lane *find_lane(const struct script_files *f, const char *app)
{
    struct lane *lane;
    LIST_FOREACH (lane, &f->lanes, link) {
        if (strcmp(lane->app, app) == 0) {
            return lane;
        }
    }
    return NULL;
}

/* Returns NULL if no further thread can be started. The caller holds the lock. */
static struct lane *find_or_add_lane(struct script_files *f, const char *app)
{
    struct lane *lane = find_lane(f, app);
    if (lane != NULL) {
        return lane;
    }
    pthread_t thread;
    lane = NEW(struct lane);
    lane->files = f;
    if (f->lanes_count == SCRIPT_FILES_THREADS_MAX || thread_start(run_lane, lane, &thread) != 0) {
        free(lane);
        return NULL;
    }
    /* The thread reads only lane->files before it takes the lock, so the rest can be set now. */
    pthread_detach(thread);
    lane->app = alloc_string(app);
    TAILQ_INIT(&lane->jobs);
    init_condition(&lane->has_work);
    LIST_INSERT_HEAD(&f->lanes, lane, link);
    f->lanes_count++;
    return lane;
}

/* ---- replies --------------------------------------------------------------------------------- */

static void send_reply(const struct script_files *f, const struct job *job)
{
    struct buffer text = {0};
    if (job->err != ERR_OK) {
        buffer_add_format(&text, "%s: %s", job->path[0] != 0 ? job->path : f->dir,
                          job->errmsg.text);
        /* The sandbox does not restrict the node's own directory. */
        const char *hint = job->path[0] == '/' ? systemd_sandbox_hint(buffer_text(&text)) : NULL;
        if (hint != NULL) {
            buffer_add_format(&text, "; %s", hint);
        }
    }
    f->options.reply(f->options.ctx, job->call, job->err,
                     job->err != ERR_OK ? buffer_text(&text) : NULL,
                     slice_copy(buffer_bytes(&job->result)));
    buffer_close(&text);
}

/* Sweeps the directory, and then replies to the finished jobs. The lanes cannot reply themselves,
 * because the callback needs the descriptors that unshare_descriptors() has closed for them. */
static void *run_replies(void *ctx)
{
    struct script_files *f = ctx;
    file_job_sweep(f->dir);
    pthread_mutex_lock(&f->lock);
    f->is_swept = true;
    pthread_cond_broadcast(&f->has_changed);
    while (!f->is_stopped || !TAILQ_EMPTY(&f->finished)) {
        struct job *job = TAILQ_FIRST(&f->finished);
        if (job == NULL) {
            pthread_cond_wait(&f->has_changed, &f->lock);
            continue;
        }
        TAILQ_REMOVE(&f->finished, job, link);
        pthread_mutex_unlock(&f->lock);
        send_reply(f, job);
        file_job_free(job);
        pthread_mutex_lock(&f->lock);
    }
    pthread_mutex_unlock(&f->lock);
    return NULL;
}

/* ---- port operations ------------------------------------------------------------------------- */

/* Returns false, and leaves the job to the caller, if there is no room. The caller holds the lock. */
static bool enqueue(struct script_files *f, const char *app, struct job *job)
{
    if (!f->has_reply_thread) {
        f->has_reply_thread = thread_start(run_replies, f, &f->reply_thread) == 0;
    }
    struct lane *lane = f->has_reply_thread ? find_or_add_lane(f, app) : NULL;
    if (lane == NULL || lane->jobs_count == LANE_JOBS_MAX ||
        lane->size_bytes + job->data.size > LANE_BYTES_MAX) {
        return false;
    }
    TAILQ_INSERT_TAIL(&lane->jobs, job, link);
    lane->is_for_read_now = job->read != NULL;
    lane->jobs_count++;
    lane->size_bytes += job->data.size;
    pthread_cond_signal(&lane->has_work);
    return true;
}

static void submit(void *ctx, uint64_t call, const struct files_request *request)
{
    struct script_files *f = ctx;
    struct job *job = file_job_new(request);
    job->call = call;
    pthread_mutex_lock(&f->lock);
    bool is_stopped = f->is_stopped;
    bool is_queued = !is_stopped && enqueue(f, request->app != NULL ? request->app : "", job);
    pthread_mutex_unlock(&f->lock);
    if (is_queued) {
        return;
    }
    file_job_free(job);
    if (!is_stopped) {
        f->options.reply(f->options.ctx, call, ERR_BUSY, "too many pending file operations",
                         (struct slice){0});
    }
}

/* Explains that path cannot be read because `job`, the first in the app's lane, has not returned. */
static enum err fail_overdue(const struct job *job, const char *path, struct errmsg *errmsg)
{
    if (strcmp(job->path, path) == 0) {
        return err_format(errmsg, ERR_TIMEOUT, "cannot read %s: the file system does not respond",
                          path);
    }
    return err_format(errmsg, ERR_TIMEOUT, "cannot read %s: the app is still blocked in %s", path,
                      job->watched.label.text);
}

/* Waits for a job of read_now() that is in its lane. Frees the job if it finishes in time, and
 * otherwise leaves that to the lane. The caller holds the lock. */
static enum err await_read(struct script_files *f, struct job *job_take, struct buffer *out,
                           struct errmsg *errmsg)
{
    struct job *job = job_take;
    int steps = f->overdue_count > 0 ? READ_STEPS_IF_OVERDUE : READ_STEPS;
    while (!job->is_done && steps > 0) {
        if (!wait_for(f, &f->has_read, READ_STEP_MS)) {
            steps--;
        }
    }
    if (!job->is_done) {
        job->is_overdue = true;
        f->overdue_count++;
        return fail_overdue(job, job->path, errmsg);
    }
    const enum err e = job->err;
    buffer_add_bytes(out, buffer_bytes(&job->result));
    if (e != ERR_OK) {
        err_format(errmsg, e, "%s", job->errmsg.text);
    }
    file_job_free(job);
    return e;
}

static enum err read_now(void *ctx, const struct files_request *request, files_reader *read,
                         struct buffer *out, struct errmsg *errmsg)
{
    struct script_files *f = ctx;
    if (strlen(request->path) > FILES_PATH_MAX) {
        return err_format(errmsg, ERR_IO, "cannot read a path of more than %d bytes: %s",
                          FILES_PATH_MAX, request->path);
    }
    struct job *job = file_job_new(request);
    job->read = read;
    enum err e;
    pthread_mutex_lock(&f->lock);
    const struct lane *lane = find_lane(f, request->app);
    if (lane != NULL && !TAILQ_EMPTY(&lane->jobs)) {
        e = fail_overdue(TAILQ_FIRST(&lane->jobs), request->path, errmsg);
        file_job_free(job);
    } else if (f->is_stopped || !enqueue(f, request->app, job)) {
        e = err_format(errmsg, ERR_BUSY, "cannot read %s: no thread is available", request->path);
        file_job_free(job);
    } else {
        e = await_read(f, job, out, errmsg);
    }
    pthread_mutex_unlock(&f->lock);
    return e;
}

/* ---- lifecycle ------------------------------------------------------------------------------- */

struct script_files *script_files_new(const struct script_files_options *options)
{
    struct script_files *f = NEW(struct script_files);
    f->options = *options;
    f->dir = alloc_string(options->dir);
    f->port = (struct files_port){.ctx = f, .submit = submit, .read_now = read_now};
    pthread_mutex_init(&f->lock, NULL);
    init_condition(&f->has_changed);
    init_condition(&f->has_read);
    LIST_INIT(&f->lanes);
    TAILQ_INIT(&f->finished);
    return f;
}

void script_files_stop(struct script_files *f)
{
    if (f == NULL) {
        return;
    }
    pthread_mutex_lock(&f->lock);
    const bool must_join = f->has_reply_thread && !f->is_stopped;
    f->is_stopped = true;
    pthread_cond_broadcast(&f->has_changed);
    struct lane *lane;
    LIST_FOREACH (lane, &f->lanes, link) {
        pthread_cond_signal(&lane->has_work);
    }
    while (must_join && f->lanes_count > 0) {
        if (!wait_for(f, &f->has_changed, STOP_MS)) {
            break; /* The remaining lanes are blocked, and are abandoned. */
        }
    }
    pthread_mutex_unlock(&f->lock);
    if (must_join) {
        pthread_join(f->reply_thread, NULL);
    }
}

void script_files_free(struct script_files *f)
{
    if (f == NULL) {
        return;
    }
    script_files_stop(f);
    pthread_mutex_lock(&f->lock);
    f->is_released = true;
    struct lane *lane;
    /* A blocked lane can outlive options.blocked_calls, so its call must leave that registry now. */
    LIST_FOREACH (lane, &f->lanes, link) {
        if (!TAILQ_EMPTY(&lane->jobs)) {
            blocked_calls_end(f->options.blocked_calls, &TAILQ_FIRST(&lane->jobs)->watched, false);
        }
    }
    const bool is_unused = f->lanes_count == 0;
    pthread_mutex_unlock(&f->lock);
    if (is_unused) {
        destroy(f);
    }
}

const struct files_port *script_files_port(const struct script_files *f)
{
    return &f->port;
}

/* ---- calls without a lane -------------------------------------------------------------------- */

enum err script_files_run(const char *dir, const struct files_request *request,
                          struct buffer *result, struct errmsg *errmsg)
{
    struct job *job = file_job_new(request);
    errmsg->text[0] = 0;
    enum err e = file_job_run(dir, job, result, errmsg);
    file_job_free(job);
    return e;
}
