/* Simulated file port for scripts (port/files.h), backed by a separate disk with the crash
 * semantics of fs.h. Each call is one disk job. A crash during a write leaves either the old or
 * the new file. Directories, modes and modification times are kept in memory and never roll back. */
#ifndef MK_SIM_SIM_FILES_H
#define MK_SIM_SIM_FILES_H

#include <stdbool.h>

#include "base/err.h"
#include "port/files.h"

struct script_host;
struct sim_executor;
struct sim_files;
struct sim_fs;
struct sim_process;

/* Creates the port for a host. The disk is created on first use. */
struct sim_files *sim_files_new(struct sim_process *p);
/* Accepts NULL. */
void sim_files_free(struct sim_files *f);
/* Sets the script host that receives replies. */
void sim_files_set_host(struct sim_files *f, struct script_host *host);
const struct files_port *sim_files_port(const struct sim_files *f);
/* Performs an operation for a test: at once, regardless of disk faults, and even if the host is down.
 * Has the same result and errors as the port. errmsg receives the cause without the path. */
enum err sim_files_run(struct sim_process *p, const struct files_request *request,
                       struct buffer *result, struct errmsg *errmsg);
/* Returns true if the disk has been created. */
bool sim_files_used(const struct sim_files *f);
/* Returns the disk for fault injection, creating it if necessary. */
struct sim_fs *sim_files_disk(struct sim_files *f);
struct sim_executor *sim_files_executor(struct sim_files *f);
/* Simulates a process or host crash. Pending calls receive no reply. */
void sim_files_crash(struct sim_files *f, bool is_host_crash);
/* Replaces the disk with an empty disk. */
void sim_files_wipe(struct sim_files *f);

#endif
