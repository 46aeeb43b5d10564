#include "os/process/scopes.h"

#include <fcntl.h>
#include <stdio.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

/* Each scope has one byte for each position of a cleanup command, followed by this one, which all
 * other processes share. A command waits until no byte after its own is locked. */
enum { LAST_POSITION = PROCESS_CLEANUPS_MAX };

static off_t byte_offset(uint64_t scope, uint32_t position)
{
    return (off_t)(scope * (LAST_POSITION + 1) + position);
}

/* Runners receive descriptors of the file. The mode keeps their accounts from reopening it for
 * writing, which would let them take locks that block scopes_join(). */
static int create_file(void)
{
    int fd = memfd_create("scopes", MFD_CLOEXEC);
    if (fd >= 0 && fchmod(fd, S_IRUSR) != 0) {
        close(fd);
        return -1;
    }
    return fd;
}

int scopes_join(int *file_fd, const struct process_spec *spec)
{
    if (*file_fd < 0) {
        *file_fd = create_file();
    }
    if (*file_fd < 0) {
        return -1;
    }
    char path[64]; /* Unlike dup(), reopening creates a file description with its own locks. */
    snprintf(path, sizeof path, "/proc/self/fd/%d", *file_fd);
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd < 0) {
        return -1;
    }
    for (uint32_t i = 0; i < spec->scopes.count; i++) {
        /* A cleanup command belongs to its innermost scope. In the outer ones, it counts as an
         * ordinary process. */
        const bool is_cleanup_of_scope = i == 0 && spec->cleanup.timeout_us != 0;
        uint32_t position = is_cleanup_of_scope ? spec->cleanup.position : LAST_POSITION;
        struct flock lock = {
            .l_type = F_RDLCK, .l_start = byte_offset(spec->scopes.ids[i], position), .l_len = 1};
        if (fcntl(fd, F_OFD_SETLK, &lock) != 0) {
            close(fd);
            return -1;
        }
    }
    return fd;
}

bool scopes_hold(int fd)
{
    /* The mapping keeps the file description open. */
    return mmap(NULL, 1, PROT_NONE, MAP_SHARED, fd, 0) != MAP_FAILED && close(fd) == 0;
}

/* Returns true if another file description has a lock in the range. Returns false on failure. */
static bool is_locked(int fd, off_t start, off_t length)
{
    struct flock lock = {.l_type = F_WRLCK, .l_start = start, .l_len = length};
    return fcntl(fd, F_OFD_GETLK, &lock) == 0 && lock.l_type != F_UNLCK;
}

bool scopes_is_blocked(int fd, uint64_t scope, uint32_t position)
{
    struct flock lock = {.l_type = F_WRLCK,
                         .l_start = byte_offset(scope, position + 1),
                         .l_len = LAST_POSITION - position};
    /* Unlike in is_locked(), a failure counts as a lock, because a process may still be running. */
    return fcntl(fd, F_OFD_GETLK, &lock) != 0 || lock.l_type != F_UNLCK;
}

bool scopes_has_preceding_cleanup(int fd, uint64_t scope, uint32_t position)
{
    off_t count = LAST_POSITION - position - 1; /* A length of 0 would extend to the end. */
    return count > 0 && is_locked(fd, byte_offset(scope, position + 1), count);
}

int scopes_join_group(int directory_fd, uint64_t group)
{
    int fd = openat(directory_fd, ".", O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    struct flock lock = {.l_type = F_RDLCK, .l_start = (off_t)group, .l_len = 1};
    if (fd >= 0 && fcntl(fd, F_OFD_SETLK, &lock) != 0) {
        close(fd);
        return -1;
    }
    return fd;
}

bool scopes_has_group(int directory_fd, uint64_t group)
{
    return is_locked(directory_fd, (off_t)group, 1);
}
