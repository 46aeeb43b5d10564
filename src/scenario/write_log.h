/* Creates a data directory with a test-specified log, such as those in Figure 7 of the Raft
 * paper. */
#ifndef MK_SCENARIO_WRITE_LOG_H
#define MK_SCENARIO_WRITE_LOG_H

#include <stdint.h>

#include "base/err.h"
#include "port/entropy.h"
#include "port/fs.h"
#include "wire/membership.h"

struct write_log {
    const struct fs_port *fs; /* empty data directory */
    const struct entropy_port *entropy;
    const char *cluster;
    const struct membership *first; /* initial members, with IDs */
    uint32_t node;                  /* index of this node in the initial membership */
    const uint64_t *terms;          /* terms of test entries 1..count */
    uint32_t count;
    uint64_t term; /* current term, >= the last entry's term; no vote is recorded */
};

struct target_log;
/* Returns the highest term in any of the logs, or 0 if all of them are empty. */
uint64_t write_log_highest_term(const struct target_log *logs, uint32_t logs_count);

/* Writes the log synchronously. Errors: IO, NO_SPACE, or any error from store_open(). */
enum err write_log(const struct write_log *w, struct errmsg *errmsg);

#endif
