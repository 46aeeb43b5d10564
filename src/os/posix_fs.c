#include "os/posix_fs.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <sys/uio.h>
#include <unistd.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/queue.h"
#include "os/loop.h"
#include "os/thread.h"

enum { CACHED_DIRS_MAX = 8, SPARE_FDS = 4 };

struct posix_fs {
    struct fs_port port;
    int directory;
    struct cached_dir {
        char name[16];
        int descriptor;
    } cached_dirs[CACHED_DIRS_MAX];   /* subdirectories kept open for syncing; name "" if unused */
    _Atomic int spare_fds[SPARE_FDS]; /* spare descriptors released on EMFILE; -1 if empty */
    char *path;
    pthread_mutex_t syncs_lock;
    struct histogram syncs;
    struct {
        bool is_started;
        pthread_t thread;
        struct queue descriptors; /* int; the last references to removed files */
    } reclaimer;
};

struct fs_file {
    struct posix_fs *fs;
    int descriptor;
    bool is_uncached; /* FS_UNCACHED */
};

/* ---- descriptors ---------------------------------------------------------------------------- */

static void refill_spare_fds(struct posix_fs *fs)
{
    for (int i = 0; i < SPARE_FDS; i++) {
        if (atomic_load(&fs->spare_fds[i]) < 0) {
            atomic_store(&fs->spare_fds[i], fcntl(fs->directory, F_DUPFD_CLOEXEC, 0));
        }
    }
}

static bool release_spare_fd(struct posix_fs *fs)
{
    for (int i = 0; i < SPARE_FDS; i++) {
        int descriptor = atomic_exchange(&fs->spare_fds[i], -1);
        if (descriptor >= 0) {
            close(descriptor);
            return true;
        }
    }
    return false;
}

/* Like openat(), but if the process is out of descriptors, releases the spare descriptors and
 * retries for up to a second. Blocking is acceptable on the disk thread. */
static int open_with_retries(struct posix_fs *fs, const char *name, int open_flags, mode_t mode)
{
    enum { TRIES = 100, PAUSE_US = 10000 };
    int descriptor;
    for (int tries = 0; tries < TRIES; tries++) {
        descriptor = openat(fs->directory, name, open_flags, mode);
        if (descriptor >= 0) {
            break;
        }
        if (errno == EINTR) {
            continue;
        }
        if (err_from_errno(errno) != ERR_BUSY) {
            break;
        }
        if (!release_spare_fd(fs)) {
            usleep(PAUSE_US);
        }
    }
    return descriptor;
}

/* ---- files ---------------------------------------------------------------------------------- */

enum { FILE_MODE = 0600, DIRECTORY_MODE = 0700, IOV_BATCH = 64, ZERO_CHUNK_BYTES = 1 << 16 };

static enum err fs_open(void *ctx, const char *name, unsigned flags, struct fs_file **out)
{
    struct posix_fs *fs = ctx;
    int open_flags = O_CLOEXEC | O_NOFOLLOW | ((flags & FS_WRITE) != 0 ? O_RDWR : O_RDONLY);
    open_flags |= (flags & FS_CREATE) != 0 ? O_CREAT : 0;
    open_flags |= (flags & FS_EXCLUSIVE) != 0 ? O_EXCL : 0;
    int descriptor = open_with_retries(fs, name, open_flags, FILE_MODE);
    if (descriptor < 0) {
        return err_from_errno(errno);
    }
    struct fs_file *file = NEW(struct fs_file);
    file->fs = fs;
    file->descriptor = descriptor;
    file->is_uncached = (flags & FS_UNCACHED) != 0;
    *out = file;
    return ERR_OK;
}

static void fs_close(struct fs_file *file)
{
    /* Do not retry on EINTR, because Linux has already closed the descriptor. Write errors are
     * reported by sync. */
    close(file->descriptor);
    refill_spare_fds(file->fs); /* The file may have taken the place of a spare descriptor. */
    free(file);
}

/* Drops the clean pages of a range from the page cache, and starts writing the dirty ones. */
static void evict_pages(const struct fs_file *file, uint64_t offset, uint64_t size)
{
    /* The kernel keeps a page that the range covers only in part. */
    const uint64_t page_bytes = (uint64_t)sysconf(_SC_PAGESIZE);
    const uint64_t lo = offset / page_bytes * page_bytes;
    const uint64_t hi = ((offset + size) / page_bytes + 1) * page_bytes;
    (void)posix_fadvise(file->descriptor, (off_t)lo, (off_t)(hi - lo), POSIX_FADV_DONTNEED);
}

static enum err fs_read(struct fs_file *file, uint64_t offset, void *out, size_t size, size_t *got)
{
    uint8_t *to = out;
    *got = 0;
    if (file->is_uncached) {
        evict_pages(file, offset, size);
    }
    while (*got < size) {
        ssize_t n = pread(file->descriptor, to + *got, size - *got, (off_t)(offset + *got));
        if (n < 0 && errno == EINTR) {
            continue;
        }
        if (n < 0) {
            return err_from_errno(errno);
        }
        if (n == 0) {
            break;
        }
        *got += (size_t)n;
    }
    return ERR_OK;
}

/* Skips size bytes of the iovec range [vector, end). Returns the first remaining element. */
static struct iovec *advance_iov(struct iovec *vector, const struct iovec *end, size_t size)
{
    for (; vector < end && size >= vector->iov_len; vector++) {
        size -= vector->iov_len;
    }
    if (vector < end) {
        vector->iov_base = (uint8_t *)vector->iov_base + size;
        vector->iov_len -= size;
    }
    return vector;
}

static enum err write_vector(int descriptor, uint64_t offset, struct iovec *vector, size_t count)
{
    struct iovec *end = vector + count;
    while (vector < end) {
        if (vector->iov_len == 0) {
            vector++;
            continue;
        }
        ssize_t n = pwritev(descriptor, vector, (int)(end - vector), (off_t)offset);
        if (n < 0 && errno == EINTR) {
            continue;
        }
        if (n <= 0) {
            return n < 0 ? err_from_errno(errno) : ERR_IO;
        }
        offset += (size_t)n;
        vector = advance_iov(vector, end, (size_t)n);
    }
    return ERR_OK;
}

static enum err fs_write(struct fs_file *file, uint64_t offset, const struct bytes *chunks,
                         size_t chunks_count)
{
    struct iovec vector[IOV_BATCH];
    for (size_t i = 0; i < chunks_count;) {
        size_t count = 0;
        uint64_t size = 0;
        for (; i < chunks_count && count < IOV_BATCH; i++, count++) {
            vector[count].iov_base = (void *)(uintptr_t)chunks[i].data;
            vector[count].iov_len = chunks[i].size;
            size += chunks[i].size;
        }
        enum err err = write_vector(file->descriptor, offset, vector, count);
        if (err != ERR_OK) {
            return err;
        }
        if (file->is_uncached) {
            evict_pages(file, offset, size);
        }
        offset += size;
    }
    return ERR_OK;
}

static enum err fs_sync(struct fs_file *file)
{
    /* Never retry, even on EINTR: a second sync may succeed after the first one lost data. */
    struct clock_port clock = loop_clock();
    uint64_t began_us = clock_now_us(&clock);
    enum err err = fdatasync(file->descriptor) == 0 ? ERR_OK : err_from_errno(errno);
    uint64_t took_us = clock_now_us(&clock) - began_us;
    pthread_mutex_lock(&file->fs->syncs_lock);
    histogram_add(&file->fs->syncs, took_us);
    pthread_mutex_unlock(&file->fs->syncs_lock);
    return err;
}

static enum err fs_truncate(struct fs_file *file, uint64_t size)
{
    int result;
    do {
        result = ftruncate(file->descriptor, (off_t)size);
    } while (result < 0 && errno == EINTR);
    return result == 0 ? ERR_OK : err_from_errno(errno);
}

static enum err fs_size(struct fs_file *file, uint64_t *out)
{
    struct stat status;
    if (fstat(file->descriptor, &status) < 0) {
        return err_from_errno(errno);
    }
    if (!S_ISREG(status.st_mode)) { /* The store creates only regular files. */
        *out = 0;
        return ERR_IO;
    }
    *out = (uint64_t)status.st_size;
    return ERR_OK;
}

static enum err extend_with_zeroes(struct fs_file *file, uint64_t size)
{
    static const uint8_t zeroes[ZERO_CHUNK_BYTES];
    uint64_t at = 0;
    enum err err = fs_size(file, &at);
    while (err == ERR_OK && at < size) {
        uint64_t part = size - at < sizeof zeroes ? size - at : sizeof zeroes;
        struct bytes chunk = bytes_of(zeroes, (size_t)part);
        err = fs_write(file, at, &chunk, 1);
        at += part;
    }
    return err;
}

static enum err fs_allocate(struct fs_file *file, uint64_t size)
{
    int errnum;
    do {
        /* Avoid posix_fallocate(), whose glibc fallback writes to every block. */
        errnum = fallocate(file->descriptor, 0, 0, (off_t)size) == 0 ? 0 : errno;
    } while (errnum == EINTR);
    if (errnum == EOPNOTSUPP || errnum == ENOSYS) {
        return extend_with_zeroes(file, size);
    }
    return err_from_errno(errnum);
}

static enum err fs_lock(struct fs_file *file)
{
    /* Unlike fcntl() locks, flock() also excludes a second open within the same process. */
    if (flock(file->descriptor, LOCK_EX | LOCK_NB) == 0) {
        return ERR_OK;
    }
    return errno == EWOULDBLOCK ? ERR_LOCKED : err_from_errno(errno);
}

/* ---- directories ---------------------------------------------------------------------------- */

static enum err fs_rename(void *ctx, const char *from, const char *to)
{
    const struct posix_fs *fs = ctx;
    return renameat(fs->directory, from, fs->directory, to) == 0 ? ERR_OK : err_from_errno(errno);
}

static enum err open_directory(struct posix_fs *fs, const char *name, int *out)
{
    *out = open_with_retries(fs, name, O_RDONLY | O_DIRECTORY | O_CLOEXEC, 0);
    return *out >= 0 ? ERR_OK : err_from_errno(errno);
}

/* Returns the slot that caches this directory, or else the first unused one, or NULL. */
static struct cached_dir *find_dir_slot(struct posix_fs *fs, const char *name)
{
    for (int i = 0; i < CACHED_DIRS_MAX; i++) {
        struct cached_dir *slot = &fs->cached_dirs[i];
        if (slot->name[0] == 0 || strcmp(name, slot->name) == 0) {
            return slot;
        }
    }
    return NULL;
}

/* Returns a cached directory descriptor, opening it on first use (normally at startup). */
static enum err open_cached_directory(struct posix_fs *fs, const char *name, int *out)
{
    struct cached_dir *slot = find_dir_slot(fs, name);
    ASSERT(slot != NULL);
    ASSERT(strlen(name) < sizeof slot->name);
    enum err err = ERR_OK;
    if (slot->name[0] == 0) {
        err = open_directory(fs, name, &slot->descriptor);
        if (err == ERR_OK) {
            memcpy(slot->name, name, strlen(name) + 1);
        }
    }
    *out = slot->descriptor;
    return err;
}

static enum err fs_make_dir(void *ctx, const char *name)
{
    const struct posix_fs *fs = ctx;
    if (mkdirat(fs->directory, name, DIRECTORY_MODE) == 0) {
        return ERR_OK;
    }
    struct stat status;
    if (errno == EEXIST && fstatat(fs->directory, name, &status, 0) == 0 &&
        S_ISDIR(status.st_mode)) {
        return ERR_OK;
    }
    return err_from_errno(errno);
}

static enum err fs_sync_dir(void *ctx, const char *name)
{
    int directory;
    enum err err = open_cached_directory(ctx, name, &directory);
    if (err == ERR_OK) {
        err = fsync(directory) == 0 ? ERR_OK : err_from_errno(errno);
    }
    return err;
}

static int compare_names(const void *a, const void *b)
{
    return strcmp(*(char *const *)a, *(char *const *)b);
}

/* Reads the unsorted file names in a directory, excluding subdirectories, and closes the descriptor.
 * The caller frees the names, even after an error. */
static enum err read_names(int directory, char ***names, size_t *count)
{
    DIR *stream = fdopendir(directory);
    if (stream == NULL) {
        enum err err = err_from_errno(errno);
        close(directory);
        return err;
    }
    for (;;) {
        errno = 0; /* Only errno distinguishes an error from the end of the directory. */
        const struct dirent *entry = readdir(stream);
        if (entry == NULL) {
            break;
        }
        struct stat status;
        if (fstatat(directory, entry->d_name, &status, AT_SYMLINK_NOFOLLOW) < 0 ||
            S_ISDIR(status.st_mode)) {
            continue;
        }
        *names = alloc_resize(*names, *count + 1, sizeof **names);
        (*names)[(*count)++] = alloc_string(entry->d_name);
    }
    enum err err = err_from_errno(errno);
    closedir(stream);
    return err;
}

static enum err fs_list(void *ctx, const char *dir, void (*each)(void *arg, const char *name),
                        void *arg)
{
    struct posix_fs *fs = ctx;
    int directory;
    /* Cache the descriptor for later syncs. */
    enum err err = open_cached_directory(fs, dir, &directory);
    if (err != ERR_OK) {
        return err;
    }
    err = open_directory(fs, dir, &directory); /* read_names() consumes a separate descriptor. */
    if (err != ERR_OK) {
        return err;
    }
    char **names = NULL;
    size_t count = 0;
    err = read_names(directory, &names, &count);
    if (count > 0) {
        qsort(names, count, sizeof *names, compare_names);
    }
    for (size_t i = 0; i < count; i++) {
        if (err == ERR_OK) {
            each(arg, names[i]);
        }
        free(names[i]);
    }
    free(names);
    return err;
}

/* ---- the file system ------------------------------------------------------------------------ */

static enum err fs_check_writable(void *ctx, const char *name, struct errmsg *errmsg)
{
    const struct posix_fs *fs = ctx;
    struct buffer path = {0};
    buffer_add_format(&path, "%s/%s", fs->path, name);
    const char *text = buffer_text(&path);
    int errnum = faccessat(AT_FDCWD, text, W_OK, AT_EACCESS) == 0 ? 0 : errno;
    if (errnum != 0) {
        err_format(errmsg, ERR_IO, "cannot write to %s: %s", text, strerror(errnum));
    }
    buffer_close(&path);
    return err_from_errno(errnum);
}

static uint64_t fs_capacity_bytes(void *ctx)
{
    const struct posix_fs *fs = ctx;
    struct statvfs s;
    return fstatvfs(fs->directory, &s) == 0 ? (uint64_t)s.f_blocks * s.f_frsize : 0;
}

static uint64_t fs_free_bytes(void *ctx)
{
    const struct posix_fs *fs = ctx;
    struct statvfs s;
    if (fstatvfs(fs->directory, &s) != 0 || s.f_blocks == 0) {
        return UINT64_MAX;
    }
    /* Only root can use the reserved blocks, which f_bfree includes. */
    return (uint64_t)(geteuid() == 0 ? s.f_bfree : s.f_bavail) * s.f_frsize;
}

static uint64_t fs_free_inodes(void *ctx)
{
    const struct posix_fs *fs = ctx;
    struct statvfs s;
    /* A file system that allocates inodes on demand, such as Btrfs, reports none at all. */
    return fstatvfs(fs->directory, &s) == 0 && s.f_files > 0 ? s.f_favail : UINT64_MAX;
}

static const char *fs_path(void *ctx)
{
    const struct posix_fs *fs = ctx;
    return fs->path;
}

/* ---- removing ------------------------------------------------------------------------------- */

/* The kernel frees the blocks and cached pages of a file in the call that drops the last reference
 * to it, which can take a second per gigabyte. A large file is therefore kept open while it is
 * unlinked, and the reclaimer thread closes it. */
enum { LARGE_FILE_BYTES = 16 << 20 };

static void *run_reclaimer(void *descriptors)
{
    int *descriptor;
    while ((descriptor = queue_wait(descriptors)) != NULL) {
        close(*descriptor);
        free(descriptor);
    }
    return NULL;
}

static void close_in_background(struct posix_fs *fs, int descriptor)
{
    struct queue *descriptors = &fs->reclaimer.descriptors;
    if (!fs->reclaimer.is_started &&
        thread_start(run_reclaimer, descriptors, &fs->reclaimer.thread) != 0) {
        close(descriptor);
        return;
    }
    fs->reclaimer.is_started = true;
    int *item = NEW(int);
    *item = descriptor;
    bool pushed = queue_push(descriptors, item);
    ASSERT(pushed);
}

static void stop_reclaimer(struct posix_fs *fs)
{
    queue_shutdown(&fs->reclaimer.descriptors);
    if (fs->reclaimer.is_started) {
        pthread_join(fs->reclaimer.thread, NULL);
    }
    queue_close(&fs->reclaimer.descriptors);
}

static bool can_reclaim_later(struct posix_fs *fs, const char *name)
{
    struct stat status;
    if (fstatat(fs->directory, name, &status, AT_SYMLINK_NOFOLLOW) < 0) {
        return false;
    }
    /* On a nearly full disk, the caller's next write may need the space. */
    return status.st_size >= LARGE_FILE_BYTES && fs_free_bytes(fs) >= (uint64_t)status.st_size;
}

static enum err fs_remove(void *ctx, const char *name)
{
    struct posix_fs *fs = ctx;
    int descriptor = -1;
    if (can_reclaim_later(fs, name)) {
        /* If this fails, unlinkat() frees the space itself. */
        descriptor = openat(fs->directory, name, O_PATH | O_NOFOLLOW | O_CLOEXEC);
    }
    enum err err = unlinkat(fs->directory, name, 0) == 0 ? ERR_OK : err_from_errno(errno);
    if (descriptor >= 0) {
        close_in_background(fs, descriptor);
    }
    return err;
}

/* ---- lifecycle ------------------------------------------------------------------------------ */

static const struct fs_vtable vtable = {
    .open = fs_open,
    .close = fs_close,
    .read = fs_read,
    .write = fs_write,
    .sync = fs_sync,
    .truncate = fs_truncate,
    .allocate = fs_allocate,
    .size = fs_size,
    .lock = fs_lock,
    .rename = fs_rename,
    .remove = fs_remove,
    .make_dir = fs_make_dir,
    .sync_dir = fs_sync_dir,
    .list = fs_list,
    .check_writable = fs_check_writable,
    .free_bytes = fs_free_bytes,
    .capacity_bytes = fs_capacity_bytes,
    .free_inodes = fs_free_inodes,
    .path = fs_path,
};

/* Makes the directory's entry in its parent durable. */
static enum err sync_parent(struct posix_fs *fs)
{
    return fs_sync_dir(fs, "..");
}

static struct posix_fs *posix_fs_new(int directory_take, const char *path)
{
    struct posix_fs *fs = NEW(struct posix_fs);
    fs->port = (struct fs_port){.ctx = fs, .v = &vtable};
    fs->directory = directory_take;
    for (int i = 0; i < SPARE_FDS; i++) {
        atomic_init(&fs->spare_fds[i], -1);
    }
    refill_spare_fds(fs);
    fs->path = alloc_string(path);
    pthread_mutex_init(&fs->syncs_lock, NULL);
    queue_init(&fs->reclaimer.descriptors, SIZE_MAX, NULL, NULL);
    return fs;
}

enum err posix_fs_open_existing(const char *path, struct posix_fs **out, struct errmsg *errmsg)
{
    int directory = open(path, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    if (directory < 0) {
        return err_format(errmsg, err_from_errno(errno), "cannot open the directory %s: %s", path,
                          strerror(errno));
    }
    *out = posix_fs_new(directory, path);
    return ERR_OK;
}

enum err posix_fs_open(const char *path, struct posix_fs **out, struct errmsg *errmsg)
{
    bool made = mkdir(path, DIRECTORY_MODE) == 0;
    if (!made && errno != EEXIST) {
        return err_format(errmsg, err_from_errno(errno), "cannot create the data directory %s: %s",
                          path, strerror(errno));
    }
    struct posix_fs *fs = NULL;
    enum err err = posix_fs_open_existing(path, &fs, errmsg);
    if (fs == NULL) {
        return err;
    }
    /* Sync only after creating the directory; the parent of an existing one may be unreadable. */
    if (made) {
        err = sync_parent(fs);
    }
    if (err != ERR_OK) {
        err_format(errmsg, err, "cannot sync the parent of the data directory %s: %s", path,
                   strerror(errno));
        posix_fs_close(fs);
        return err;
    }
    *out = fs;
    return ERR_OK;
}

void posix_fs_close(struct posix_fs *fs)
{
    if (fs == NULL) {
        return;
    }
    stop_reclaimer(fs);
    while (release_spare_fd(fs)) {
    }
    for (int i = 0; i < CACHED_DIRS_MAX; i++) {
        if (fs->cached_dirs[i].name[0] != 0) {
            close(fs->cached_dirs[i].descriptor);
        }
    }
    close(fs->directory);
    pthread_mutex_destroy(&fs->syncs_lock);
    free(fs->path);
    free(fs);
}

void posix_fs_syncs(struct posix_fs *fs, struct histogram *out)
{
    pthread_mutex_lock(&fs->syncs_lock);
    *out = fs->syncs;
    pthread_mutex_unlock(&fs->syncs_lock);
}

const struct fs_port *posix_fs_port(struct posix_fs *fs)
{
    return &fs->port;
}
