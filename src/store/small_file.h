/* Small, human-readable files in the data directory. Each is replaced atomically and ends with a
 * checksum line. */
#ifndef MK_STORE_SMALL_FILE_H
#define MK_STORE_SMALL_FILE_H

#include "base/bytes.h"
#include "base/err.h"
#include "port/fs.h"

enum { SMALL_FILE_BYTES_MAX = 256 << 10 };

/* Appends the checksum line to text and replaces the file atomically and durably. */
enum err small_file_replace(const struct fs_port *fs, const char *name, struct buffer *text,
                            struct errmsg *errmsg);
/* Like small_file_replace(), but without a checksum, for a file that other programs read. */
enum err small_file_replace_plain(const struct fs_port *fs, const char *name, struct bytes content,
                                  struct errmsg *errmsg);

/* Reads and verifies a file, and replaces the checksum line with a terminating NUL. text must be
 * empty, and the caller must close it even on failure. Errors: ERR_NOT_FOUND (errmsg is not set),
 * ERR_CORRUPT, ERR_IO. */
enum err small_file_read(const struct fs_port *fs, const char *name, struct buffer *text,
                         struct errmsg *errmsg);
/* Like small_file_read(), but returns the whole file without verifying it. Errors: ERR_CORRUPT (the
 * file is too large), and those of the file system. */
enum err small_file_read_plain(const struct fs_port *fs, const char *name, struct buffer *text);

#endif
