/* Reads a whole file into memory. */
#ifndef MK_OS_READ_FILE_H
#define MK_OS_READ_FILE_H

#include "base/bytes.h"
#include "base/err.h"

/* Appends the contents of a file to out. Errors: IO, TOO_LARGE if the file exceeds bytes_max, or
 * any error from opening the file. errmsg begins with the path. */
enum err read_file(const char *path, size_t bytes_max, struct buffer *out, struct errmsg *errmsg);
/* Like read_file(), but the path "-" means standard input. */
enum err read_file_or_stdin(const char *path, size_t bytes_max, struct buffer *out,
                            struct errmsg *errmsg);

#endif
