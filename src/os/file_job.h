/* One file operation of a script, performed on the calling thread. Private to script_files.c. */
#ifndef MK_OS_FILE_JOB_H
#define MK_OS_FILE_JOB_H

#include <sys/queue.h>

#include "os/blocked_calls.h"
#include "port/files.h"

struct job {
    TAILQ_ENTRY(job) link;
    uint64_t call; /* identifies the reply */
    /* A copy of the request; see struct files_request. */
    enum files_operation operation;
    char path[FILES_PATH_MAX + 1];
    struct slice data;
    bool starts_line;
    bool no_follow;
    int mode;
    struct files_ownership ownership;
    /* The state of the job in script_files.c, where a lane is the thread that runs an app's jobs. */
    struct watched_call watched;
    files_reader *read; /* for read_now(), in place of the operation */
    bool is_overdue;    /* read_now() has returned, and left the job to its lane. */
    bool is_done;       /* The lane has left the job to read_now(). */
    /* The outcome, once a lane has run the job. */
    enum err err;
    struct errmsg errmsg;
    struct buffer result;
};

struct job *file_job_new(const struct files_request *request);
void file_job_free(struct job *job);
/* Performs the job, with dir as the base for relative paths. Blocking. errmsg must be empty, and
 * receives the cause of a failure. */
enum err file_job_run(const char *dir, const struct job *job, struct buffer *result,
                      struct errmsg *errmsg);
/* Removes the temporary files that a crash has left below dir. */
void file_job_sweep(const char *dir);

#endif
