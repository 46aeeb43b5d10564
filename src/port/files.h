/* File operations for scripts (mk.fs).
 *
 * Relative paths resolve under a per-node directory, where parent directories are created on
 * demand. Absolute paths refer to the host file system. The caller must reject empty, "." and ".."
 * components, but may list "/" and "", the per-node directory.
 *
 * The caller assigns call IDs. The calls of one app run in order, and a blocked call delays no other
 * app. Each completes exactly once, on any thread, through the implementation's completion callback.
 * submit() neither blocks nor invokes the callback directly. */
#ifndef MK_PORT_FILES_H
#define MK_PORT_FILES_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"
#include "port/call_label.h"

enum { FILES_BYTES_MAX = 4 << 20, FILES_PATH_MAX = 1024, FILES_MODE_DEFAULT = -1 };

enum files_operation {
    /* Replies with the file contents (bin). Errors: NOT_FOUND, TOO_LARGE (over FILES_BYTES_MAX),
     * IO. */
    FILES_READ,
    /* Atomically replaces the file and replies with nil once it is durable. Errors: NOT_FOUND
     * (parent of an absolute path), NO_SPACE, IO. */
    FILES_WRITE,
    /* Appends to a regular file of any size, which is created if necessary, and replies with nil once the
     * data and the file's name are durable. A failure removes the data again if possible, but a crash
     * can leave a part of it. Errors: as for FILES_WRITE. */
    FILES_APPEND,
    /* Follows symbolic links and replies with write_file_info() of wire/file_reply.h. Errors:
     * NOT_FOUND, IO. */
    FILES_STAT,
    /* Replies with write_file_names(). Errors: NOT_FOUND, TOO_LARGE, IO. */
    FILES_LIST,
    /* Removes a file, a symbolic link or an empty directory, and replies with nil once the removal
     * is durable. Errors: NOT_FOUND, IO. */
    FILES_REMOVE,
    /* The next two are for files that a crash of the host may damage, and do not sync. */

    /* Appends to a file, which is created with the given mode, and replies with nil. A failure may leave
     * a part of the data in the file. Errors: as for FILES_WRITE. */
    FILES_APPEND_UNSYNCED,
    /* Like FILES_REMOVE, but replies without waiting for the removal to be durable. */
    FILES_DISCARD,
};

#define FILES_ID_UNCHANGED UINT32_MAX

struct files_ownership {
    bool is_set;
    uint32_t user, group; /* Either can be FILES_ID_UNCHANGED. */
};

/* All pointers are borrowed for the duration of the call. */
struct files_request {
    enum files_operation operation;
    const char *app; /* name of the caller; may be NULL */
    struct call_label label;
    const char *path;
    struct bytes data; /* for writing and appending */
    bool starts_line;  /* FILES_APPEND: first end the file's last line if it has no newline. */
    /* FILES_READ, FILES_WRITE and FILES_STAT do not follow a link in the last component. */
    bool no_follow;
    /* The exact permission bits. FILES_WRITE and FILES_APPEND also accept FILES_MODE_DEFAULT, which
     * preserves the mode of an existing file. */
    int mode;
    /* FILES_WRITE fails unless it can assign this. Simulated files have no owner. */
    struct files_ownership ownership;
};

/* Reads a file into `out`. It may run on any thread, and may outlive its caller. */
typedef enum err files_reader(const char *path, struct buffer *out, struct errmsg *errmsg);

struct files_port {
    void *ctx;
    void (*submit)(void *ctx, uint64_t call, const struct files_request *request);
    /* Returns the result of read(request->path), for a caller that cannot yield. `out` must be empty,
     * and request->app must be a name that submit() does not get. Fails with TIMEOUT after at most a
     * second, and then at once for that name until the read completes. May be NULL. */
    enum err (*read_now)(void *ctx, const struct files_request *request, files_reader *read,
                         struct buffer *out, struct errmsg *errmsg);
};

#endif
