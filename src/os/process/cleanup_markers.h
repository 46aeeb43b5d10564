/* Files by which a node learns that a cleanup command has not succeeded.
 *
 * The supervisor or proxy of a command creates a marker and keeps it locked, and removes it when the
 * command has succeeded. An unlocked marker therefore stands for a command that has failed or has lost
 * its supervisor. A marker contains the command's label, and is named MEMBER-PROCESS-HASH-NUMBER,
 * where HASH is derived from the label.
 *
 * The next run of the work takes over that marker. A failure is therefore also recorded in a failure
 * marker, which has "failed" in place of the number and needs no lock. It is removed when a command
 * of that process succeeds with the same label. Its label may be followed by a NUL and the cause.
 *
 * Markers are kept on a memory file system instead of the data directory. They must disappear at a
 * reboot, and cleanup is often due precisely because the disk is full or hung. */
#ifndef MK_OS_PROCESS_CLEANUP_MARKERS_H
#define MK_OS_PROCESS_CLEANUP_MARKERS_H

#include "base/err.h"
#include "port/process.h"

enum { CLEANUP_MARKER_NAME_BYTES = 80 };

/* The markers of one member, as seen by one of its node processes. The structure has no pointers, so
 * it can be passed to a supervisor. If it is zeroed, no markers are kept. */
struct cleanup_markers {
    char directory[64];
    uint64_t member;
    uint64_t process; /* Unique within this boot. */
};

/* Selects the directory, which is created on demand. */
void cleanup_markers_init(struct cleanup_markers *all, uint64_t member);
/* Checks that the directory can receive markers. Errors: IO. */
enum err cleanup_markers_check(const struct cleanup_markers *all, struct errmsg *errmsg);
/* These functions implement process_port.each_failed_cleanup, record_failed_cleanup and
 * forget_failed_cleanups. */
enum err cleanup_markers_each_failed(const struct cleanup_markers *all, process_failure_fn *visit,
                                     void *ctx);
bool cleanup_markers_record(const struct cleanup_markers *all,
                            const struct process_failed_cleanup *failure);
void cleanup_markers_forget(const struct cleanup_markers *all, const char *label);

/* A locked marker. Its descriptors stay open until the process exits. */
struct cleanup_marker {
    int directory_fd;
    int fd; /* -1 if there is no marker. */
    char name[CLEANUP_MARKER_NAME_BYTES];
};

/* Creates a marker, or takes over an unlocked marker with the same node process and label. A
 * failure is not an error, because it must not prevent the cleanup. */
struct cleanup_marker cleanup_marker_create(const struct cleanup_markers *all, const char *label);
/* Makes the command count as failed although its supervisor is still waiting for it. */
void cleanup_marker_unlock(const struct cleanup_marker *marker);
/* Creates the failure marker unless it exists. The app normally records the failure, but it may
 * have been killed. */
void cleanup_marker_fail(const struct cleanup_marker *marker);
/* Removes the marker and its failure marker. */
void cleanup_marker_remove(const struct cleanup_marker *marker);

#endif
