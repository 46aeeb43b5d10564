/* Reads a whole file into memory. */
#ifndef MK_CLI_READ_FILE_H
#define MK_CLI_READ_FILE_H

#include "base/bytes.h"
#include "base/err.h"

/* Appends a file, or stdin for "-", to out. Errors: open errors, IO, TOO_LARGE if it exceeds
 * bytes_max. errmsg includes the path. */
enum err read_file(const char *path, size_t bytes_max, struct buffer *out, struct errmsg *errmsg);

#endif
