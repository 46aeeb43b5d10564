/* The files whose last line an app has left unfinished on purpose, as when it appends the chunks of a
 * program's output. Unlike a line that a crash has cut, such a line must be continued. */
#ifndef MK_SCRIPT_CORE_OPEN_LINES_H
#define MK_SCRIPT_CORE_OPEN_LINES_H

#include <stddef.h>
#include <stdint.h>

#include "base/bytes.h"

enum { OPEN_LINES_MAX = 256 };

/* Zeroed when empty. When it is full, the file with the oldest append is forgotten. */
struct open_lines {
    uint64_t path_hashes[OPEN_LINES_MAX]; /* oldest first */
    size_t count;
};

/* Records an append. Returns true if the previous one to this path has left a line unfinished. */
bool open_lines_note_append(struct open_lines *lines, const char *path, struct bytes data);

#endif
