/* Reads test files and writes reports. Private to src/scenario. */
#ifndef MK_SCENARIO_FILE_H
#define MK_SCENARIO_FILE_H

#include "base/bytes.h"
#include "base/err.h"

/* Appends the file to text. Errors: NOT_FOUND, IO, TOO_LARGE. */
enum err scenario_file_read(const char *path, struct buffer *text, struct errmsg *errmsg);
/* Creates or replaces a file. Errors: those of open(2) and write(2). */
enum err scenario_file_write(const char *path, struct bytes text, struct errmsg *errmsg);

#endif
