/* Detects changes to the scripts of `moonkeeper dev`, their modules and the configuration file. */
#ifndef MK_CLI_DEV_SCRIPT_WATCH_H
#define MK_CLI_DEV_SCRIPT_WATCH_H

#include "base/bytes.h"
#include "cli/dev/local_cluster.h"

struct script_watch {
    const struct local_options *options; /* borrowed */
    struct buffer paths;                 /* a sequence of NUL-terminated paths */
    uint64_t fingerprint;                /* fingerprint of the files at the last poll */
    bool is_changing;                    /* a change was seen, and has not been reported yet */
    uint64_t next_poll_us;
};

void script_watch_init(struct script_watch *watch, const struct local_options *options);
void script_watch_close(struct script_watch *watch);
/* Returns true once per change, after the files have remained unchanged for one polling interval,
 * so that a partially written file is not loaded. The caller must then call script_watch_update(). */
bool script_watch_poll(struct script_watch *watch);
/* Rebuilds the list of files to watch, which depends on the contents of the scripts and
 * settings. */
void script_watch_update(struct script_watch *watch);

#endif
