/* POSIX implementation of fs_port. All paths are relative to an open directory descriptor, so
 * renaming the directory does not affect the node. */
#ifndef MK_OS_POSIX_FS_H
#define MK_OS_POSIX_FS_H

#include "base/err.h"
#include "base/histogram.h"
#include "port/fs.h"

struct posix_fs;

/* Opens a directory, durably creating it with mode 0700 if needed. Errors: ERR_NOT_FOUND if the
 * parent is missing, ERR_IO, ERR_NO_SPACE. */
enum err posix_fs_open(const char *path, struct posix_fs **out, struct errmsg *errmsg);
/* Opens an existing directory. Errors: ERR_NOT_FOUND, ERR_IO. */
enum err posix_fs_open_existing(const char *path, struct posix_fs **out, struct errmsg *errmsg);
/* All files must be closed. Accepts NULL. */
void posix_fs_close(struct posix_fs *fs);
/* Lives as long as fs. */
const struct fs_port *posix_fs_port(struct posix_fs *fs);
/* Copies the sync latency histogram. Thread-safe. */
void posix_fs_syncs(struct posix_fs *fs, struct histogram *out);

#endif
