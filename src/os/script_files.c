#include "os/script_files.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <ftw.h>
#include <inttypes.h>
#include <limits.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/queue.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#include "base/alloc.h"
#include "os/blocked_calls.h"
#include "os/loop.h"
#include "os/system_entropy.h"
#include "os/systemd_sandbox.h"
#include "os/thread.h"
#include "wire/file_reply.h"
#include "wire/writer.h"

enum { FILE_MODE = 0644, DIR_MODE = 0755, SWEEP_DESCRIPTORS = 8 };
/* The script host limits each generation of an app. A blocked lane also keeps the calls of earlier
 * generations. */
enum { LANE_JOBS_MAX = 4096, LANE_BYTES_MAX = 512 << 20 };
enum {
    IDLE_MS = 60000, /* time without a call after which a lane ends */
    STOP_MS = 3000,  /* time without progress after which a stop abandons the lanes */
};
/* read_now() waits in steps, so that a pause of the process uses up only one of them. It waits less
 * while another read is overdue, because many apps may have their code on the same mount. */
enum { READ_STEP_MS = 50, READ_STEPS = 20, READ_STEPS_IF_OVERDUE = 2 };

/* Temporary file prefix. A random suffix keeps names unique even on shared file systems. */
static const char temp_prefix[] = ".mk-new-";
static const char copy_prefix[] = SCRIPT_FILES_COPY_PREFIX;

struct job {
    TAILQ_ENTRY(job) link;
    uint64_t call;
    enum files_operation operation;
    char path[FILES_PATH_MAX + 1];
    struct slice data;
    bool starts_line;
    bool no_follow;
    int mode;
    struct files_ownership ownership;
    struct watched_call watched;
    files_reader *read; /* for read_now(), in place of the operation */
    bool is_overdue;    /* read_now() has returned, and left the job to its lane. */
    bool is_done;       /* The lane has left the job to read_now(). */
    /* The outcome, once a lane has run the job. */
    enum err err;
    struct errmsg errmsg;
    struct buffer result;
};
TAILQ_HEAD(job_list, job);

/* The pending calls of one app, and the thread that runs them. The thread frees the lane. */
struct lane {
    LIST_ENTRY(lane) link;
    struct script_files *files;
    char *app;
    bool is_for_read_now;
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
    pthread_cond_t has_changed; /* A job or a lane has ended, or the port has stopped. */
    pthread_cond_t has_read;    /* A job has set is_done. Other jobs must not prolong that wait. */
    bool is_started, is_swept, is_stopped;
    bool is_released; /* The last lane must free this object. */
};

/* ---- operations ------------------------------------------------------------------------------ */

/* Builds the full path. For a durable write, follows symlinks, because it is the target's directory
 * that changes. Returns false if the path is too long. */
static bool resolve_path(const char *dir, const struct job *job, char out[PATH_MAX])
{
    const char *path = job->path;
    char named[PATH_MAX];
    int size = path[0] == '/' ? snprintf(named, sizeof named, "%s", path)
                              : snprintf(named, sizeof named, "%s/%s", dir, path);
    if (size < 0 || (size_t)size >= sizeof named) {
        return false;
    }
    const bool follows_links = job->operation == FILES_WRITE || job->operation == FILES_APPEND;
    if (!follows_links || job->no_follow || realpath(named, out) == NULL) {
        memcpy(out, named, (size_t)size + 1);
    }
    return true;
}

static bool read_status(const struct job *job, const char *full_path, struct stat *out)
{
    return fstatat(AT_FDCWD, full_path, out, job->no_follow ? AT_SYMLINK_NOFOLLOW : 0) == 0;
}

static enum err read_all(int descriptor, size_t size, struct buffer *out)
{
    /* For a file in /proc/sys, the kernel allocates a buffer of the requested size, and fails with
     * ENOMEM if the request is large. */
    enum { READ_BYTES = 64 * 1024 };
    while (out->size < size) {
        size_t wanted = size - out->size < READ_BYTES ? size - out->size : READ_BYTES;
        ssize_t n = read(descriptor, buffer_reserve(out, wanted), wanted);
        if (n < 0 && errno == EINTR) {
            continue;
        }
        if (n < 0) {
            return err_from_errno(errno);
        }
        if (n == 0) {
            break;
        }
        out->size += (size_t)n;
    }
    return ERR_OK;
}

static bool is_checked_copy(const char *full_path)
{
    return strncmp(strrchr(full_path, '/') + 1, copy_prefix, sizeof copy_prefix - 1) == 0;
}

/* Reads regular files only, because a pipe or device could block forever. */
static enum err read_file(const struct job *job, const char *full_path, struct buffer *result,
                          struct errmsg *errmsg)
{
    struct stat info;
    struct buffer content = {0};
    int descriptor =
        open(full_path, O_RDONLY | O_CLOEXEC | O_NONBLOCK | (job->no_follow ? O_NOFOLLOW : 0));
    if (descriptor < 0) {
        return err_from_errno(errno);
    }
    enum err e = fstat(descriptor, &info) == 0 ? ERR_OK : err_from_errno(errno);
    if (e == ERR_OK && !S_ISREG(info.st_mode)) {
        e = err_format(errmsg, ERR_IO, "not a regular file");
    } else if (e == ERR_OK && info.st_size > FILES_BYTES_MAX) {
        e = err_format(errmsg, ERR_TOO_LARGE, "file is larger than 4 MiB");
    }
    if (is_checked_copy(full_path)) { /* The page cache would hide damage from a scrub. */
        (void)posix_fadvise(descriptor, 0, 0, POSIX_FADV_DONTNEED);
    }
    /* Files in /proc report a size of 0. */
    e = e != ERR_OK ? e : read_all(descriptor, FILES_BYTES_MAX + 1, &content);
    if (e == ERR_OK && content.size > FILES_BYTES_MAX) {
        e = err_format(errmsg, ERR_TOO_LARGE, "file is larger than 4 MiB");
    }
    close(descriptor);
    if (e == ERR_OK) {
        write_bin(result, buffer_bytes(&content));
    }
    buffer_close(&content);
    return e;
}

static enum err write_all(int descriptor, struct bytes data)
{
    for (size_t at = 0; at < data.size;) {
        ssize_t n = write(descriptor, data.data + at, data.size - at);
        if (n < 0 && errno == EINTR) {
            continue;
        }
        if (n <= 0) {
            return n < 0 ? err_from_errno(errno) : ERR_IO;
        }
        at += (size_t)n;
    }
    return ERR_OK;
}

static enum err sync_dir(char *full_path, char *slash)
{
    *slash = 0;
    int descriptor = open(slash == full_path ? "/" : full_path, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    *slash = '/';
    if (descriptor < 0) {
        return err_from_errno(errno);
    }
    enum err e = fsync(descriptor) == 0 ? ERR_OK : err_from_errno(errno);
    close(descriptor);
    return e;
}

/* Creates the missing directories of a relative path, including the base directory. */
static enum err make_dirs(const char *dir, const struct job *job, char *full_path)
{
    if (job->path[0] == '/' || strncmp(full_path, dir, strlen(dir)) != 0) {
        return ERR_OK;
    }
    enum err e = ERR_OK;
    for (char *slash = full_path + strlen(dir); e == ERR_OK && (slash = strchr(slash, '/')) != NULL;
         slash++) {
        *slash = 0;
        mkdir(full_path, DIR_MODE); /* A failure shows when the file is opened. */
        /* An existing directory may stem from a call that failed or did not sync. */
        char *parent_end = strrchr(full_path, '/');
        if (job->operation != FILES_APPEND_UNSYNCED && parent_end != NULL) {
            e = sync_dir(full_path, parent_end);
        }
        *slash = '/';
    }
    return e;
}

/* Applies the requested mode and ownership. The defaults are the mode of the replaced file, and its
 * owner and group as far as permitted. old may be NULL. */
static enum err set_permissions(int descriptor, const struct stat *old, const struct job *job)
{
    /* Only root can give a file away, but any member of its group can keep the group. */
    if (old != NULL && fchown(descriptor, old->st_uid, old->st_gid) != 0) {
        int ignored = fchown(descriptor, (uid_t)-1, old->st_gid);
        (void)ignored;
    }
    if (job->ownership.is_set &&
        fchown(descriptor, job->ownership.user, job->ownership.group) != 0) {
        return err_from_errno(errno);
    }
    if (job->mode != FILES_MODE_DEFAULT) {
        return fchmod(descriptor, (mode_t)job->mode) == 0 ? ERR_OK : err_from_errno(errno);
    }
    if (old != NULL) {
        fchmod(descriptor, old->st_mode & 07777);
    }
    return ERR_OK;
}

static enum err write_file(const char *dir, const struct job *job, char full_path[PATH_MAX])
{
    const int mode = job->mode;
    struct stat old;
    bool exists = read_status(job, full_path, &old) && !S_ISLNK(old.st_mode);
    enum err e = exists ? ERR_OK : make_dirs(dir, job, full_path);
    if (e != ERR_OK) {
        return e;
    }
    char temp_path[PATH_MAX + sizeof temp_prefix + 16];
    int dir_size = (int)(strrchr(full_path, '/') - full_path);
    snprintf(temp_path, sizeof temp_path, "%.*s/%s%016" PRIx64, dir_size, full_path, temp_prefix,
             entropy_u64(system_entropy()));
    /* Another user must not be able to open the file before it has its final mode. */
    mode_t initial_mode = exists || mode != FILES_MODE_DEFAULT ? S_IRUSR | S_IWUSR : FILE_MODE;
    int descriptor =
        open(temp_path, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC | O_NOFOLLOW, initial_mode);
    if (descriptor < 0) {
        return err_from_errno(errno);
    }
    e = set_permissions(descriptor, exists ? &old : NULL, job);
    e = e != ERR_OK ? e : write_all(descriptor, slice_bytes(job->data));
    if (e == ERR_OK && fsync(descriptor) != 0) {
        e = err_from_errno(errno);
    }
    close(descriptor);
    if (e == ERR_OK && rename(temp_path, full_path) != 0) {
        e = err_from_errno(errno);
    }
    if (e != ERR_OK) {
        unlink(temp_path);
        return e;
    }
    return sync_dir(full_path, strrchr(full_path, '/'));
}

/* Appends to a file of size_bytes and syncs it. On failure, errno describes the first error. */
static enum err append_record(int descriptor, off_t size_bytes, const struct job *job)
{
    char last = '\n';
    if (job->starts_line && size_bytes > 0 && pread(descriptor, &last, 1, size_bytes - 1) < 0) {
        return err_from_errno(errno);
    }
    struct buffer record = {0};
    buffer_add_bytes(&record, bytes_of_string(last != '\n' ? "\n" : ""));
    buffer_add_bytes(&record, slice_bytes(job->data));
    enum err e = write_all(descriptor, buffer_bytes(&record));
    if (e == ERR_OK && fsync(descriptor) != 0) {
        e = err_from_errno(errno);
    }
    if (e != ERR_OK) {
        const int cause = errno;
        /* The offset is the end of what this call wrote. If the file ends elsewhere, or has grown by
         * more than the record, truncating it would remove the data of another process. */
        const off_t end = lseek(descriptor, 0, SEEK_CUR);
        if (end > size_bytes && end - size_bytes <= (off_t)record.size &&
            lseek(descriptor, 0, SEEK_END) == end && ftruncate(descriptor, size_bytes) == 0) {
            fsync(descriptor);
        }
        errno = cause;
    }
    buffer_close(&record);
    return e;
}

/* Opens the file for each call, so that another program can rotate it. */
static enum err append_file(const char *dir, const struct job *job, char full_path[PATH_MAX],
                            struct errmsg *errmsg)
{
    struct stat info;
    const bool exists = stat(full_path, &info) == 0;
    if (exists && !S_ISREG(info.st_mode)) {
        return err_format(errmsg, ERR_IO, "not a regular file");
    }
    enum err e = exists ? ERR_OK : make_dirs(dir, job, full_path);
    if (e != ERR_OK) {
        return e;
    }
    const int flags = O_RDWR | O_APPEND | O_CREAT | O_CLOEXEC | O_NOFOLLOW | O_NONBLOCK;
    int descriptor =
        open(full_path, flags, job->mode != FILES_MODE_DEFAULT ? S_IRUSR | S_IWUSR : FILE_MODE);
    if (descriptor < 0) {
        return err_from_errno(errno);
    }
    e = fstat(descriptor, &info) == 0 ? ERR_OK : err_from_errno(errno);
    e = e != ERR_OK ? e : set_permissions(descriptor, NULL, job);
    /* The name becomes durable before the file has any data, so later calls need only one sync, even
     * if this call fails or the process crashes. */
    if (e == ERR_OK && info.st_size == 0) {
        e = sync_dir(full_path, strrchr(full_path, '/'));
    }
    e = e != ERR_OK ? e : append_record(descriptor, info.st_size, job);
    close(descriptor);
    return e;
}

static enum err append_unsynced(const char *dir, const struct job *job, char full_path[PATH_MAX])
{
    const int flags = O_WRONLY | O_APPEND | O_CREAT | O_CLOEXEC | O_NOFOLLOW | O_NONBLOCK;
    (void)make_dirs(dir, job, full_path); /* Only a sync can fail. */
    int descriptor = open(full_path, flags, (mode_t)job->mode);
    if (descriptor < 0) {
        return err_from_errno(errno);
    }
    enum err e = write_all(descriptor, slice_bytes(job->data));
    close(descriptor);
    return e;
}

static enum err stat_file(const struct job *job, const char *full_path, struct buffer *result)
{
    struct stat info;
    if (!read_status(job, full_path, &info)) {
        return err_from_errno(errno);
    }
    bool is_file = S_ISREG(info.st_mode);
    write_file_info(result, &(struct file_info){.type = is_file                 ? "file"
                                                        : S_ISDIR(info.st_mode) ? "directory"
                                                                                : "other",
                                                .size_bytes = is_file ? (uint64_t)info.st_size : 0,
                                                .mode = info.st_mode,
                                                .modified_ms = (int64_t)info.st_mtim.tv_sec * 1000 +
                                                               info.st_mtim.tv_nsec / 1000000});
    return ERR_OK;
}

static enum err read_names(const char *full_path, struct file_names *out, struct errmsg *errmsg)
{
    DIR *dir = opendir(full_path);
    if (dir == NULL) {
        return err_from_errno(errno);
    }
    enum err e = ERR_OK;
    while (e == ERR_OK) {
        errno = 0; /* Only errno distinguishes an error from the end of the directory. */
        const struct dirent *entry = readdir(dir);
        if (entry == NULL) {
            e = errno != 0 ? err_from_errno(errno) : ERR_OK;
            break;
        }
        e = file_names_add(out, entry->d_name, errmsg);
    }
    closedir(dir);
    return e;
}

static enum err list_dir(const char *path, const char *full_path, struct buffer *result,
                         struct errmsg *errmsg)
{
    struct file_names names = {0};
    enum err e = read_names(full_path, &names, errmsg);
    if (e == ERR_NOT_FOUND && path[0] == 0) {
        e = ERR_OK; /* The first write creates the base directory. */
    }
    if (e == ERR_OK) {
        write_file_names(result, &names);
    }
    file_names_close(&names);
    return e;
}

static enum err remove_file(char full_path[PATH_MAX])
{
    if (remove(full_path) != 0) {
        return err_from_errno(errno);
    }
    return sync_dir(full_path, strrchr(full_path, '/'));
}

static int remove_if_temp(const char *path, const struct stat *info, int type, struct FTW *at)
{
    (void)info;
    if (type == FTW_F && strncmp(path + at->base, temp_prefix, sizeof temp_prefix - 1) == 0 &&
        !is_checked_copy(path)) {
        unlink(path);
    }
    return 0;
}

/* Removes temporary files left by a crash. Other directories are skipped because another node may
 * be using them. */
static void remove_temp_files(const struct script_files *f)
{
    nftw(f->dir, remove_if_temp, SWEEP_DESCRIPTORS, FTW_PHYS | FTW_MOUNT);
}

static enum err run_operation(const char *dir, const struct job *job, struct buffer *result,
                              struct errmsg *errmsg)
{
    char full_path[PATH_MAX];
    if (!resolve_path(dir, job, full_path)) {
        return err_format(errmsg, ERR_TOO_LARGE, "the path is too long");
    }
    switch (job->operation) {
    case FILES_READ:
        return read_file(job, full_path, result, errmsg);
    case FILES_WRITE:
        return write_file(dir, job, full_path);
    case FILES_STAT:
        return stat_file(job, full_path, result);
    case FILES_LIST:
        return list_dir(job->path, full_path, result, errmsg);
    case FILES_REMOVE:
        return remove_file(full_path);
    case FILES_APPEND:
        return append_file(dir, job, full_path, errmsg);
    case FILES_APPEND_UNSYNCED:
        return append_unsynced(dir, job, full_path);
    case FILES_DISCARD:
        return remove(full_path) == 0 ? ERR_OK : err_from_errno(errno);
    }
    return ERR_INVALID;
}

/* Like run_operation(), but describes the errors of system calls in errmsg, which must be empty. */
static enum err run_job(const char *dir, const struct job *job, struct buffer *result,
                        struct errmsg *errmsg)
{
    if (job->read != NULL) {
        return job->read(job->path, result, errmsg);
    }
    enum err e = run_operation(dir, job, result, errmsg);
    if (e == ERR_NOT_FOUND) {
        bool needs_dir = job->operation == FILES_WRITE || job->operation == FILES_APPEND ||
                         job->operation == FILES_LIST;
        err_format(errmsg, e, needs_dir ? "no such directory" : "no such file");
    } else if (e != ERR_OK && errmsg->text[0] == 0) {
        err_format(errmsg, e, "%s", e == ERR_IO ? strerror(errno) : err_message(e));
    }
    return e;
}

static struct job *job_new(const struct files_request *request)
{
    struct job *job = NEW(struct job);
    job->watched.label = request->label;
    job->operation = request->operation;
    job->mode = request->mode;
    job->ownership = request->ownership;
    job->no_follow = request->no_follow;
    job->starts_line = request->starts_line;
    snprintf(job->path, sizeof job->path, "%s", request->path);
    job->data = slice_copy(request->data);
    return job;
}

static void job_free(struct job *job)
{
    slice_close(&job->data);
    buffer_close(&job->result);
    free(job);
}

enum err script_files_run(const char *dir, const struct files_request *request,
                          struct buffer *result, struct errmsg *errmsg)
{
    struct job *job = job_new(request);
    errmsg->text[0] = 0;
    enum err e = run_job(dir, job, result, errmsg);
    job_free(job);
    return e;
}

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
    if (lane->is_for_read_now) { /* Such reads are rare, and the sweep does not concern them. */
        return TAILQ_FIRST(&lane->jobs);
    }
    while (!f->is_swept) { /* The sweep would remove the temporary file of a write. */
        pthread_cond_wait(&f->has_changed, &f->lock);
    }
    while (TAILQ_EMPTY(&lane->jobs) && !f->is_stopped && wait_for(f, &lane->has_work, IDLE_MS)) {
    }
    return TAILQ_FIRST(&lane->jobs);
}

/* The caller holds the lock. */
static void finish_job(struct lane *lane, struct job *job)
{
    struct script_files *f = lane->files;
    blocked_calls_end(f->options.blocked_calls, &job->watched, true);
    TAILQ_REMOVE(&lane->jobs, job, link);
    lane->jobs_count--;
    lane->size_bytes -= job->data.size;
    if (job->is_overdue) {
        f->overdue_count--;
        job_free(job);
    } else if (job->read != NULL) {
        job->is_done = true;
        pthread_cond_broadcast(&f->has_read);
    } else if (f->is_stopped) {
        job_free(job);
    } else {
        TAILQ_INSERT_TAIL(&f->finished, job, link);
    }
    pthread_cond_broadcast(&f->has_changed);
}

/* Gives the calling thread its own table of descriptors. Otherwise, each child process would inherit
 * a file that is open on a hung mount, and block when it closes that file. */
static void unshare_descriptors(void)
{
#ifndef THREAD_SANITIZER /* It assumes that a number is the same descriptor in all threads. */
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
            job->err = run_job(f->dir, job, &job->result, &job->errmsg);
        }
        pthread_mutex_lock(&f->lock);
        finish_job(lane, job);
    }
    LIST_REMOVE(lane, link);
    pthread_cond_destroy(&lane->has_work);
    free(lane->app);
    free(lane);
    const bool is_last = --f->lanes_count == 0 && f->is_released;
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

/* The lanes cannot reply themselves, because the callback needs the descriptors of the process. */
static void *run_replies(void *ctx)
{
    struct script_files *f = ctx;
    remove_temp_files(f);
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
        job_free(job);
        pthread_mutex_lock(&f->lock);
    }
    pthread_mutex_unlock(&f->lock);
    return NULL;
}

/* ---- port operations ------------------------------------------------------------------------- */

/* Returns false, and leaves the job to the caller, if there is no room. The caller holds the lock. */
static bool enqueue(struct script_files *f, const char *app, struct job *job)
{
    if (!f->is_started) {
        f->is_started = thread_start(run_replies, f, &f->reply_thread) == 0;
    }
    struct lane *lane = f->is_started ? find_or_add_lane(f, app) : NULL;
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
    struct job *job = job_new(request);
    job->call = call;
    pthread_mutex_lock(&f->lock);
    bool is_stopped = f->is_stopped;
    bool is_queued = !is_stopped && enqueue(f, request->app != NULL ? request->app : "", job);
    pthread_mutex_unlock(&f->lock);
    if (is_queued) {
        return;
    }
    job_free(job);
    if (!is_stopped) {
        f->options.reply(f->options.ctx, call, ERR_BUSY, "too many pending file operations",
                         (struct slice){0});
    }
}

static enum err fail_overdue(const struct job *job, const char *path, struct errmsg *errmsg)
{
    if (strcmp(job->path, path) == 0) {
        return err_format(errmsg, ERR_TIMEOUT, "cannot read %s: the file system does not respond",
                          path);
    }
    return err_format(errmsg, ERR_TIMEOUT, "cannot read %s: the app is still blocked in %s", path,
                      job->watched.label.text);
}

/* Waits for a job of read_now() that is in its lane. The caller holds the lock. */
static enum err await_read(struct script_files *f, struct job *job_take, struct buffer *out,
                           struct errmsg *errmsg)
{
    struct job *job = job_take;
    int steps = f->overdue_count > 0 ? READ_STEPS_IF_OVERDUE : READ_STEPS;
    while (!job->is_done && steps > 0) {
        steps -= !wait_for(f, &f->has_read, READ_STEP_MS);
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
    job_free(job);
    return e;
}

static enum err read_now(void *ctx, const struct files_request *request, files_reader *read,
                         struct buffer *out, struct errmsg *errmsg)
{
    struct script_files *f = ctx;
    if (strlen(request->path) > FILES_PATH_MAX) {
        return err_format(errmsg, ERR_IO, "cannot read a path of more than 1024 bytes: %s",
                          request->path);
    }
    struct job *job = job_new(request);
    job->read = read;
    enum err e;
    pthread_mutex_lock(&f->lock);
    const struct lane *lane = find_lane(f, request->app);
    if (lane != NULL && !TAILQ_EMPTY(&lane->jobs)) {
        e = fail_overdue(TAILQ_FIRST(&lane->jobs), request->path, errmsg);
        job_free(job);
    } else if (f->is_stopped || !enqueue(f, request->app, job)) {
        e = err_format(errmsg, ERR_BUSY, "cannot read %s: no thread is available", request->path);
        job_free(job);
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
    bool is_running = f->is_started && !f->is_stopped;
    f->is_stopped = true;
    pthread_cond_broadcast(&f->has_changed);
    struct lane *lane;
    LIST_FOREACH (lane, &f->lanes, link) {
        pthread_cond_signal(&lane->has_work);
    }
    while (is_running && f->lanes_count > 0 && wait_for(f, &f->has_changed, STOP_MS)) {
    }
    pthread_mutex_unlock(&f->lock);
    if (is_running) {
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
    LIST_FOREACH (lane, &f->lanes, link) { /* A blocked lane outlives the registry. */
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
