/* Implements port/files.h with one thread for each app that uses files, so that a hung file system
 * blocks neither the consensus loop, nor scripts, nor the calls of other apps. An app is identified
 * by its name, so its calls stay in order across its generations. */
#ifndef MK_OS_SCRIPT_FILES_H
#define MK_OS_SCRIPT_FILES_H

#include "base/bytes.h"
#include "base/err.h"
#include "port/files.h"

/* Starts the name of a file's copy; see lua/moonkeeper/work/checked_file.lua. Such a copy is not a
 * temporary file, although it has the prefix of one. */
#define SCRIPT_FILES_COPY_PREFIX ".mk-new-copy-"

#define SCRIPT_FILES_THREAD_NAME "files"

/* Exceeds what the apps of a node need. Only removed apps and old versions whose calls are still
 * blocked can use up the rest, and further apps then get BUSY. */
enum { SCRIPT_FILES_THREADS_MAX = 512 };

struct blocked_calls;
struct script_files;

struct script_files_options {
    const char *dir; /* base for relative paths, created on first write; copied */
    struct blocked_calls *blocked_calls; /* borrowed; may be NULL */
    /* Completes a port call, on another thread or the calling one. Takes ownership of the
     * result. */
    void (*reply)(void *ctx, uint64_t call, enum err err, const char *message,
                  struct slice result_take);
    void *ctx;
};

struct script_files *script_files_new(const struct script_files_options *options);
/* Waits for the pending calls, but gives up when none has finished for a few seconds. No reply follows
 * its return, and later calls are ignored. Another thread may use the port concurrently. Accepts
 * NULL. */
void script_files_stop(struct script_files *f);
/* Stops the port and frees the object. Calls that have not begun are dropped. Accepts NULL. */
void script_files_free(struct script_files *f);
const struct files_port *script_files_port(const struct script_files *f);

/* Performs an operation on the calling thread, with dir as the base for relative paths. The result and
 * the errors are as in port/files.h. errmsg receives the cause without the path. */
enum err script_files_run(const char *dir, const struct files_request *request,
                          struct buffer *result, struct errmsg *errmsg);

#endif
