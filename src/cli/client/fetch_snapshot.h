/* Downloads a snapshot for a backup.
 *
 * A node pins a state that covers all committed entries, and the client reads it in chunks. If that
 * node fails, the download resumes on a node with an identical state, or restarts. */
#ifndef MK_CLI_CLIENT_FETCH_SNAPSHOT_H
#define MK_CLI_CLIENT_FETCH_SNAPSHOT_H

#include <stdbool.h>

#include "cli/cli.h"
#include "port/fs.h"

/* Downloads a snapshot into an empty file. The caller must verify the result. If local is set, the
 * node's current state is used, no leader is required, and later entries in that node's log are
 * reported on standard error. Errors: IO, NO_SPACE, or any error from retry_call(). */
enum err fetch_snapshot(const struct cli *cli, bool local, const struct fs_port *fs,
                        struct fs_file *file, struct errmsg *errmsg);

#endif
