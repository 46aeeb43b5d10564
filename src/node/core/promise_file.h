/* The file "promise" records the duration of a promise under the settings of the latest start,
 * which is the minimum election timeout. After that timeout has been lowered, the node needs the
 * previous value to wait out the promises that it has forgotten; see raft_quiet_period_us().
 *
 * A failure to read or write the file is only logged, because the file matters only while the
 * timeout is being lowered. Both functions block. */
#ifndef MK_NODE_CORE_PROMISE_FILE_H
#define MK_NODE_CORE_PROMISE_FILE_H

#include <stdint.h>

#include "base/log.h"
#include "port/fs.h"

/* Returns the recorded duration, or 0 if the file is missing or damaged. */
uint64_t promise_file_load(const struct fs_port *fs, const struct log *log);
/* Replaces the file durably. */
void promise_file_save(const struct fs_port *fs, const struct log *log, uint64_t lease_us);

#endif
