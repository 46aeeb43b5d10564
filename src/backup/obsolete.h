/* Detects data that needs the rules of a cluster version below MACHINES_CLUSTER_VERSION_MIN, which
 * this release no longer has. The functions block and only read, so that refused data can still be
 * used with the release that wrote it. They ignore data that they cannot read, because the code
 * that opens it next reports or repairs that. */
#ifndef MK_BACKUP_OBSOLETE_H
#define MK_BACKUP_OBSOLETE_H

#include "base/err.h"
#include "port/fs.h"

/* Checks the newest snapshot of a data directory and the log entries after it. Errors: VERSION,
 * with the steps to take. */
enum err obsolete_check_directory(const struct fs_port *fs, struct errmsg *errmsg);
/* Checks a backup file. Errors: VERSION, with the steps to take. */
enum err obsolete_check_backup(const struct fs_port *fs, const char *name, struct errmsg *errmsg);

#endif
