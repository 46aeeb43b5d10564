/* Files that describe a runner's pending cleanup commands to runner_recover(). A record consists of
 * the current deadline, in host byte order, and the request. */
#ifndef MK_OS_PROCESS_RUNNER_RECORDS_H
#define MK_OS_PROCESS_RUNNER_RECORDS_H

#include <dirent.h>

#include "os/process/supervisor.h"

/* Prefix of the names of records and cgroups. */
#define RUNNER_JOB_PREFIX "job-"

/* Lists the records or cgroups in a directory, like scandir(3). Returns 0 if the descriptor is -1. */
int runner_list_jobs(int directory_fd, struct dirent ***out);
/* Returns a descriptor of the new record, or -1 with errno set. */
int runner_record_create(int directory_fd, const char *name, const struct supervisor_spec *spec);
/* Overwrites the deadline of a record. Returns false on failure. */
bool runner_record_set_deadline(int fd, uint64_t deadline_us);

#endif
