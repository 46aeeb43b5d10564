/* Files with private contents that a subcommand writes, possibly as root in a shared directory.
 * Such a file has mode 0600, is renamed into place when complete, and replaces only a regular file. */
#ifndef MK_CLI_ADMIN_OUTPUT_FILE_H
#define MK_CLI_ADMIN_OUTPUT_FILE_H

#include "os/posix_fs.h"

/* Checks that name is empty, absent or a regular file. rename(2) would replace a device, pipe or
 * symbolic link instead of writing to it. Errors: INVALID. */
enum err output_file_check_replaceable(const struct fs_port *fs, const char *name,
                                       struct errmsg *errmsg);
/* Creates and locks a temporary file. Replaces a stale file, but fails with LOCKED if another
 * command holds the lock. */
enum err output_file_create_temp(const struct fs_port *fs, const char *name, struct fs_file **out,
                                 struct errmsg *errmsg);
/* Writes contents to a temporary file and renames it to path. Errors: INVALID, or any file system
 * error. */
enum err output_file_write(const char *path, struct bytes contents, struct errmsg *errmsg);

#endif
