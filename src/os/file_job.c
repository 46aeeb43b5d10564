#include "os/file_job.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <ftw.h>
#include <inttypes.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "base/alloc.h"
#include "os/file_access.h"
#include "os/script_files.h"
#include "os/system_entropy.h"
#include "wire/file_reply.h"
#include "wire/writer.h"

enum { FILE_MODE = 0644, DIR_MODE = 0755, SWEEP_DESCRIPTORS = 8 };

/* Temporary file prefix. A random suffix keeps names unique even on shared file systems. */
static const char temp_prefix[] = ".mk-new-";
enum { TEMP_SUFFIX_DIGITS = 16 };

/* A checked copy is a permanent duplicate of a file, with a checksum, which
 * lua/moonkeeper/work/checked_file.lua maintains. Its prefix begins with temp_prefix, so the sweep
 * must take care not to remove it. */
static const char copy_prefix[] = SCRIPT_FILES_COPY_PREFIX;

/* ---- paths ----------------------------------------------------------------------------------- */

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

/* ---- reading --------------------------------------------------------------------------------- */

/* Reads until the end of the file, or until out holds `size` bytes. */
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

static enum err fail_too_large(struct errmsg *errmsg)
{
    return err_format(errmsg, ERR_TOO_LARGE, "file is larger than %d MiB", FILES_BYTES_MAX >> 20);
}

/* Accepts regular files only, because a pipe or device could block forever. */
static enum err check_readable(int descriptor, struct errmsg *errmsg)
{
    struct stat info;
    if (fstat(descriptor, &info) != 0) {
        return err_from_errno(errno);
    }
    if (!S_ISREG(info.st_mode)) {
        return err_format(errmsg, ERR_IO, "not a regular file");
    }
    return info.st_size > FILES_BYTES_MAX ? fail_too_large(errmsg) : ERR_OK;
}

static enum err read_file(const struct job *job, const char *full_path, struct buffer *result,
                          struct errmsg *errmsg)
{
    struct buffer content = {0};
    int descriptor =
        open(full_path, O_RDONLY | O_CLOEXEC | O_NONBLOCK | (job->no_follow ? O_NOFOLLOW : 0));
    if (descriptor < 0) {
        return err_from_errno(errno);
    }
    enum err e = check_readable(descriptor, errmsg);
    /* A checked copy is read in order to detect damage on the disk, which cached pages would hide. */
    if (is_checked_copy(full_path)) {
        (void)posix_fadvise(descriptor, 0, 0, POSIX_FADV_DONTNEED);
    }
    if (e == ERR_OK) {
        /* Files in /proc report a size of 0, so only an extra byte reveals that one is too large. */
        e = read_all(descriptor, FILES_BYTES_MAX + 1, &content);
    }
    if (e == ERR_OK && content.size > FILES_BYTES_MAX) {
        e = fail_too_large(errmsg);
    }
    close(descriptor);
    if (e == ERR_OK) {
        write_bin(result, buffer_bytes(&content));
    }
    buffer_close(&content);
    return e;
}

/* ---- writing --------------------------------------------------------------------------------- */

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

/* Syncs the directory that contains full_path, which must have a slash. The path is shortened in
 * place during the call. */
static enum err sync_parent(char *full_path)
{
    char *slash = strrchr(full_path, '/');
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

/* Creates the missing directories of a relative path, including the base directory. The parents of
 * an absolute path must exist, as must the parents of a link that resolve_path() has followed out
 * of dir. */
static enum err make_dirs(const char *dir, const struct job *job, char *full_path)
{
    const bool is_below_dir = job->path[0] != '/' && strncmp(full_path, dir, strlen(dir)) == 0;
    if (!is_below_dir) {
        return ERR_OK;
    }
    for (char *slash = strchr(full_path + strlen(dir), '/'); slash != NULL;
         slash = strchr(slash + 1, '/')) {
        enum err e = ERR_OK;
        *slash = 0;
        mkdir(full_path, DIR_MODE); /* A failure shows when the file is opened. */
        /* Sync the parent even if the directory exists, because the call that created it may have
         * failed or not have synced. */
        const bool has_parent = strchr(full_path, '/') != NULL;
        if (job->operation != FILES_APPEND_UNSYNCED && has_parent) {
            e = sync_parent(full_path);
        }
        *slash = '/';
        if (e != ERR_OK) {
            return e;
        }
    }
    return ERR_OK;
}

/* Applies the requested mode and ownership. The defaults are the mode of the replaced file, and its
 * owner and group as far as permitted. old is the status of the file at `path`, or NULL. */
static enum err set_permissions(int descriptor, const char *path, const struct stat *old,
                                const struct job *job)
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
    /* An NFSv4 ACL admits the file's group at once, so it follows the ownership. With a POSIX ACL,
     * the mode's group bits are its mask. Without the ACL, the group would get them. */
    const enum err e = old != NULL ? file_access_copy(path, descriptor) : ERR_OK;
    if (e != ERR_OK) {
        return e;
    }
    if (job->mode != FILES_MODE_DEFAULT) {
        return fchmod(descriptor, (mode_t)job->mode) == 0 ? ERR_OK : err_from_errno(errno);
    }
    if (old != NULL) {
        fchmod(descriptor, old->st_mode & 07777);
    }
    return ERR_OK;
}

/* Writes the data and syncs it. */
static enum err fill_new_file(int descriptor, const struct job *job)
{
    const enum err e = write_all(descriptor, slice_bytes(job->data));
    if (e != ERR_OK) {
        return e;
    }
    return fsync(descriptor) == 0 ? ERR_OK : err_from_errno(errno);
}

/* Replaces the file atomically, by renaming a synced temporary file in the same directory. */
static enum err write_file(const char *dir, const struct job *job, char full_path[PATH_MAX])
{
    struct stat old;
    bool exists = read_status(job, full_path, &old) && !S_ISLNK(old.st_mode);
    enum err e = exists ? ERR_OK : make_dirs(dir, job, full_path);
    if (e != ERR_OK) {
        return e;
    }
    char temp_path[PATH_MAX + sizeof temp_prefix + TEMP_SUFFIX_DIGITS];
    int dir_size = (int)(strrchr(full_path, '/') - full_path);
    snprintf(temp_path, sizeof temp_path, "%.*s/%s%0*" PRIx64, dir_size, full_path, temp_prefix,
             TEMP_SUFFIX_DIGITS, entropy_u64(system_entropy()));
    /* Another user must not be able to open the file before it has its final mode. */
    mode_t initial_mode = exists || job->mode != FILES_MODE_DEFAULT ? S_IRUSR | S_IWUSR : FILE_MODE;
    int descriptor =
        open(temp_path, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC | O_NOFOLLOW, initial_mode);
    if (descriptor < 0) {
        return err_from_errno(errno);
    }
    e = set_permissions(descriptor, full_path, exists ? &old : NULL, job);
    if (e == ERR_OK) {
        e = fill_new_file(descriptor, job);
    }
    close(descriptor);
    if (e == ERR_OK && rename(temp_path, full_path) != 0) {
        e = err_from_errno(errno);
    }
    if (e != ERR_OK) {
        const int cause = errno;
        unlink(temp_path);
        errno = cause;
        return e;
    }
    return sync_parent(full_path);
}

/* Tries to truncate the file to size_bytes again after a failed append. Preserves errno. */
static void undo_append(int descriptor, off_t size_bytes, size_t record_bytes)
{
    const int cause = errno;
    /* The offset is the end of this call's data. If the file ends elsewhere, or has grown by more
     * than the record, truncating it would remove the data of another process. */
    const off_t end = lseek(descriptor, 0, SEEK_CUR);
    const bool is_own_data = end > size_bytes && end - size_bytes <= (off_t)record_bytes &&
                             lseek(descriptor, 0, SEEK_END) == end;
    if (is_own_data && ftruncate(descriptor, size_bytes) == 0) {
        fsync(descriptor);
    }
    errno = cause;
}

/* Appends to a file of size_bytes and syncs it. On failure, errno describes the first error. */
static enum err append_record(int descriptor, off_t size_bytes, const struct job *job)
{
    char last = '\n';
    if (job->starts_line && size_bytes > 0 && pread(descriptor, &last, 1, size_bytes - 1) < 0) {
        return err_from_errno(errno);
    }
    struct buffer record = {0};
    if (last != '\n') {
        buffer_add_u8(&record, '\n');
    }
    buffer_add_bytes(&record, slice_bytes(job->data));
    enum err e = write_all(descriptor, buffer_bytes(&record));
    if (e == ERR_OK && fsync(descriptor) != 0) {
        e = err_from_errno(errno);
    }
    if (e != ERR_OK) {
        undo_append(descriptor, size_bytes, record.size);
    }
    buffer_close(&record);
    return e;
}

static enum err append_to_open_file(int descriptor, const struct job *job, char *full_path)
{
    struct stat info;
    if (fstat(descriptor, &info) != 0) {
        return err_from_errno(errno);
    }
    enum err e = set_permissions(descriptor, NULL, NULL, job);
    if (e != ERR_OK) {
        return e;
    }
    /* The name becomes durable before the file has any data, so later calls need only one sync, even
     * if this call fails or the process crashes. */
    if (info.st_size == 0) {
        e = sync_parent(full_path);
        if (e != ERR_OK) {
            return e;
        }
    }
    return append_record(descriptor, info.st_size, job);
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
    e = append_to_open_file(descriptor, job, full_path);
    close(descriptor);
    return e;
}

static enum err append_unsynced(const char *dir, const struct job *job, char full_path[PATH_MAX])
{
    const int flags = O_WRONLY | O_APPEND | O_CREAT | O_CLOEXEC | O_NOFOLLOW | O_NONBLOCK;
    (void)make_dirs(dir, job, full_path); /* Only a sync can fail. */
    /* This operation does not accept FILES_MODE_DEFAULT; see port/files.h. */
    int descriptor = open(full_path, flags, (mode_t)job->mode);
    if (descriptor < 0) {
        return err_from_errno(errno);
    }
    enum err e = write_all(descriptor, slice_bytes(job->data));
    close(descriptor);
    return e;
}

/* ---- status, listing and removal ------------------------------------------------------------- */

static const char *type_name(mode_t mode)
{
    if (S_ISREG(mode)) {
        return "file";
    }
    return S_ISDIR(mode) ? "directory" : "other";
}

static enum err stat_file(const struct job *job, const char *full_path, struct buffer *result)
{
    struct stat info;
    if (!read_status(job, full_path, &info)) {
        return err_from_errno(errno);
    }
    bool is_file = S_ISREG(info.st_mode);
    write_file_info(result, &(struct file_info){.type = type_name(info.st_mode),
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
    return sync_parent(full_path);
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

/* Sweeps only dir, because another node may be using other directories that scripts write to. */
void file_job_sweep(const char *dir)
{
    nftw(dir, remove_if_temp, SWEEP_DESCRIPTORS, FTW_PHYS | FTW_MOUNT);
}

/* ---- jobs ------------------------------------------------------------------------------------ */

/* ERR_IO stands for many causes. An operation that returns it either sets errmsg or leaves the cause
 * in errno, for file_job_run() to describe. Its cleanup must therefore not change errno. */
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

enum err file_job_run(const char *dir, const struct job *job, struct buffer *result,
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

struct job *file_job_new(const struct files_request *request)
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

void file_job_free(struct job *job)
{
    slice_close(&job->data);
    buffer_close(&job->result);
    free(job);
}
