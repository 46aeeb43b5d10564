/* Implements port/files.h on a lazily started thread, so that a slow file system blocks neither the
 * consensus loop nor scripts. Apps take turns, one operation at a time. */
#ifndef MK_OS_SCRIPT_FILES_H
#define MK_OS_SCRIPT_FILES_H

#include "base/bytes.h"
#include "base/err.h"
#include "port/files.h"

/* Starts the name of a file's copy; see lua/moonkeeper/work/checked_file.lua. Such a copy is not a
 * temporary file, although it has the prefix of one. */
#define SCRIPT_FILES_COPY_PREFIX ".mk-new-copy-"

struct script_files;

struct script_files_options {
    const char *dir; /* base for relative paths, created on first write; copied */
    /* Completes a port call, on the file thread or the calling thread. Takes ownership of the
     * result. */
    void (*reply)(void *ctx, uint64_t call, enum err err, const char *message,
                  struct slice result_take);
    void *ctx;
};

struct script_files *script_files_new(const struct script_files_options *options);
/* Finishes queued jobs without replying and joins the thread. Later calls are ignored. Another
 * thread may use the port concurrently. Accepts NULL. */
void script_files_stop(struct script_files *f);
/* Stops the thread if it is running and frees the object. Accepts NULL. */
void script_files_free(struct script_files *f);
const struct files_port *script_files_port(const struct script_files *f);

/* Performs an operation on the calling thread, with dir as the base for relative paths. The result and
 * the errors are those of the port. errmsg receives the cause without the path. */
enum err script_files_run(const char *dir, const struct files_request *request,
                          struct buffer *result, struct errmsg *errmsg);

#endif
