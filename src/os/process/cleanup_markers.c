#include "os/process/cleanup_markers.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <unistd.h>

#define XXH_INLINE_ALL /* The helper executable links only the C library. */
#include <xxhash.h>

#include "os/loop.h"

/* Lengths of the prefixes of a name, up to and including each field. A field consists of 16
 * hexadecimal digits and a hyphen. */
enum { MEMBER_BYTES = 17, PROCESS_BYTES = 2 * MEMBER_BYTES, HASH_BYTES = 3 * MEMBER_BYTES };

static void format_name(const struct cleanup_markers *all, const char *label, unsigned number,
                        char out[CLEANUP_MARKER_NAME_BYTES])
{
    uint64_t hash = XXH64(label, strlen(label), 0);
    snprintf(out, CLEANUP_MARKER_NAME_BYTES, "%016" PRIx64 "-%016" PRIx64 "-%016" PRIx64 "-%u",
             all->member, all->process, hash, number);
}

static const char failure_suffix[] = "failed";

/* Derives the name of a failure marker from the name of another marker of the command. */
static void format_failure_name(const char *name, char out[CLEANUP_MARKER_NAME_BYTES])
{
    snprintf(out, CLEANUP_MARKER_NAME_BYTES, "%.*s%s", HASH_BYTES, name, failure_suffix);
}

static bool is_failure_name(const char *name)
{
    return strlen(name) > HASH_BYTES && strcmp(name + HASH_BYTES, failure_suffix) == 0;
}

/* Opens the directory of the markers, creating it if necessary. Returns -1 with errno set on
 * failure. The owner is checked, because any user could have created the directory in /dev/shm. */
static int open_directory(const struct cleanup_markers *all)
{
    if (mkdir(all->directory, 0700) != 0 && errno != EEXIST) {
        return -1;
    }
    int fd = open(all->directory, O_RDONLY | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC);
    struct stat info;
    if (fd >= 0 && (fstat(fd, &info) != 0 || info.st_uid != geteuid())) {
        close(fd);
        errno = EPERM;
        return -1;
    }
    return fd;
}

/* Returns a descriptor that holds the lock, or -1. The link count is checked, because the previous
 * holder may remove the file between open() and flock(). */
static int open_locked(int directory_fd, const char *name, int flags)
{
    int fd = openat(directory_fd, name, flags | O_RDWR | O_CLOEXEC, 0600);
    struct stat info;
    if (fd >= 0 &&
        (flock(fd, LOCK_EX | LOCK_NB) != 0 || fstat(fd, &info) != 0 || info.st_nlink == 0)) {
        close(fd);
        return -1;
    }
    return fd;
}

/* ---- the node -------------------------------------------------------------------------------- */

void cleanup_markers_init(struct cleanup_markers *all, uint64_t member)
{
    struct clock_port clock = loop_clock();
    *all = (struct cleanup_markers){.member = member, .process = clock_now_us(&clock)};
    /* When moonkeeper.service stops, RemoveIPC= deletes its files in /dev/shm. */
    if (getenv("RUNTIME_DIRECTORY") != NULL && access("/run/moonkeeper", W_OK) == 0) {
        snprintf(all->directory, sizeof all->directory, "/run/moonkeeper/cleanups");
    } else {
        snprintf(all->directory, sizeof all->directory, "/dev/shm/moonkeeper-cleanups-%u",
                 (unsigned)geteuid());
    }
}

enum err cleanup_markers_check(const struct cleanup_markers *all, struct errmsg *errmsg)
{
    enum err e = ERR_OK;
    int fd = open_directory(all);
    if (fd < 0 || faccessat(fd, ".", W_OK, 0) != 0) {
        e = err_format(errmsg, ERR_IO, "cannot write to %s: %s", all->directory, strerror(errno));
    }
    if (fd >= 0) {
        close(fd);
    }
    return e;
}

static DIR *open_listing(const struct cleanup_markers *all)
{
    int fd = open_directory(all);
    DIR *listing = fd >= 0 ? fdopendir(fd) : NULL;
    if (listing == NULL && fd >= 0) {
        close(fd);
    }
    return listing;
}

/* Opens a marker if its command has failed or has lost its supervisor. Otherwise returns -1. */
static int open_failed(DIR *listing, const char *name)
{
    if (is_failure_name(name)) {
        return openat(dirfd(listing), name, O_RDONLY | O_CLOEXEC);
    }
    return open_locked(dirfd(listing), name, 0);
}

/* Returns true if the error may be temporary, and therefore does not show that there is no
 * marker. */
static bool is_shortage(int errnum)
{
    return errnum == EMFILE || errnum == ENFILE || errnum == ENOMEM;
}

static void visit_marker(int fd, process_failure_fn *visit, void *ctx)
{
    /* The last two bytes terminate the label and the cause, whatever the file contains. */
    char text[PROCESS_LABEL_BYTES + PROCESS_CAUSE_BYTES + 2] = "";
    struct process_failed_cleanup failure = {.label = "unknown/unknown", .cause = ""};
    if (read(fd, text, sizeof text - 2) > 0) {
        failure.label = text;
        failure.cause = text + strlen(text) + 1;
    }
    visit(ctx, &failure);
}

enum err cleanup_markers_each_failed(const struct cleanup_markers *all, process_failure_fn *visit,
                                     void *ctx)
{
    DIR *listing = open_listing(all);
    if (listing == NULL) {
        return is_shortage(errno) ? ERR_IO : ERR_OK;
    }
    char own[CLEANUP_MARKER_NAME_BYTES]; /* Only its member and process are compared. */
    format_name(all, "", 0, own);
    enum err e = ERR_OK;
    for (const struct dirent *entry; (entry = readdir(listing)) != NULL;) {
        /* A supervisor of this process may be about to lock its marker, so that lock is not tested. */
        const bool is_in_use =
            strncmp(entry->d_name, own, PROCESS_BYTES) == 0 && !is_failure_name(entry->d_name);
        const bool is_of_member = strncmp(entry->d_name, own, MEMBER_BYTES) == 0;
        if (!is_of_member || is_in_use) {
            continue;
        }
        int fd = open_failed(listing, entry->d_name);
        if (fd < 0 && is_shortage(errno)) {
            e = ERR_IO;
            break;
        }
        if (fd < 0) {
            e = ERR_BUSY; /* The supervisor of an earlier node process still has the lock. */
            continue;
        }
        visit_marker(fd, visit, ctx);
        close(fd);
    }
    closedir(listing);
    return e;
}

bool cleanup_markers_record(const struct cleanup_markers *all,
                            const struct process_failed_cleanup *failure)
{
    int directory_fd = open_directory(all);
    if (directory_fd < 0) {
        return false;
    }
    char first[CLEANUP_MARKER_NAME_BYTES], name[CLEANUP_MARKER_NAME_BYTES];
    format_name(all, failure->label, 0, first);
    format_failure_name(first, name);
    bool is_written = false;
    int fd = openat(directory_fd, name, O_WRONLY | O_CREAT | O_CLOEXEC, 0600);
    if (fd >= 0) {
        is_written = dprintf(fd, "%s%c%s%c", failure->label, 0, failure->cause, 0) > 0;
        if (!is_written) {
            unlinkat(directory_fd, name, 0); /* It would be reported as an unknown command. */
        }
        close(fd);
    }
    close(directory_fd);
    return is_written;
}

void cleanup_markers_forget(const struct cleanup_markers *all, const char *label)
{
    DIR *listing = open_listing(all);
    if (listing == NULL) {
        return;
    }
    char own[CLEANUP_MARKER_NAME_BYTES];
    /* A label selects its markers of this process. Without one, all markers of the member match. */
    format_name(all, label != NULL ? label : "", 0, own);
    for (const struct dirent *entry; (entry = readdir(listing)) != NULL;) {
        if (strncmp(entry->d_name, own, label != NULL ? HASH_BYTES : MEMBER_BYTES) != 0) {
            continue;
        }
        int fd = open_failed(listing, entry->d_name);
        if (fd >= 0) {
            unlinkat(dirfd(listing), entry->d_name, 0);
            close(fd);
        }
    }
    closedir(listing);
}

/* ---- the supervisor -------------------------------------------------------------------------- */

struct cleanup_marker cleanup_marker_create(const struct cleanup_markers *all, const char *label)
{
    struct cleanup_marker m = {.directory_fd = open_directory(all), .fd = -1};
    if (m.directory_fd < 0) {
        return m;
    }
    /* Several commands can have the same label, so take the first number that is not locked. */
    for (unsigned i = 0; i < PROCESS_RUNNING_MAX; i++) {
        format_name(all, label, i, m.name);
        m.fd = open_locked(m.directory_fd, m.name, O_CREAT);
        if (m.fd >= 0) {
            /* The result is ignored, because an empty marker is reported too. */
            dprintf(m.fd, "%s", label);
            break;
        }
    }
    return m;
}

void cleanup_marker_unlock(const struct cleanup_marker *marker)
{
    if (marker->fd >= 0) {
        flock(marker->fd, LOCK_UN);
    }
}

void cleanup_marker_fail(const struct cleanup_marker *marker)
{
    if (marker->fd >= 0) {
        char name[CLEANUP_MARKER_NAME_BYTES];
        format_failure_name(marker->name, name);
        /* A link appears with its contents, and does not replace a marker that has the cause. */
        (void)!linkat(marker->directory_fd, marker->name, marker->directory_fd, name, 0);
    }
}

void cleanup_marker_remove(const struct cleanup_marker *marker)
{
    if (marker->fd >= 0) {
        char name[CLEANUP_MARKER_NAME_BYTES];
        format_failure_name(marker->name, name);
        unlinkat(marker->directory_fd, name, 0);
        unlinkat(marker->directory_fd, marker->name, 0);
    }
}
