/* Whole-file reads and writes for scripts (mk.fs).
 *
 * Relative paths resolve under a per-node directory, where parent directories are created on
 * demand. Absolute paths refer to the host file system. The caller must reject empty, "." and ".."
 * components.
 *
 * The caller assigns call IDs. Calls run in order, and each completes exactly once, on any thread,
 * through the implementation's completion callback. Neither function blocks or invokes the callback
 * directly. */
#ifndef MK_PORT_FILES_H
#define MK_PORT_FILES_H

#include <stddef.h>
#include <stdint.h>

#include "base/bytes.h"

enum { FILES_BYTES_MAX = 4 << 20, FILES_PATH_MAX = 1024, FILES_MODE_DEFAULT = -1 };

struct files_port {
    void *ctx;
    /* Replies with the file contents (bin). Errors: NOT_FOUND, TOO_LARGE (over FILES_BYTES_MAX),
     * IO. */
    void (*read)(void *ctx, uint64_t call, const char *path);
    /* Atomically replaces the file and replies with nil once it is durable. data is borrowed. Names
     * starting with ".mk-new-" are reserved. mode is the exact permission bits;
     * FILES_MODE_DEFAULT preserves those of an existing file. Errors: NOT_FOUND (parent of an absolute path),
     * NO_SPACE, IO. */
    void (*write)(void *ctx, uint64_t call, const char *path, struct bytes data, int mode);
};

#endif
