/* Results of the file operations of scripts, shared by the real and the simulated port. */
#ifndef MK_WIRE_FILE_REPLY_H
#define MK_WIRE_FILE_REPLY_H

#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"

struct file_info {
    const char *type; /* "file", "directory" or "other" */
    uint64_t size_bytes;
    unsigned mode;       /* Only the permission bits are used. */
    int64_t modified_ms; /* Unix time */
};

/* Writes {type, size, mode, modified_ms}. The mode is octal text. */
void write_file_info(struct buffer *out, const struct file_info *info);

enum { FILE_NAMES_MAX = 10000 };

/* The entries of a directory. A zeroed object is empty. */
struct file_names {
    char **names;
    uint32_t count;
};

/* Copies a name. Skips "." and "..", and the node's own files, whose names start with ".mk-".
 * Errors: TOO_LARGE. */
enum err file_names_add(struct file_names *list, const char *name, struct errmsg *errmsg);
/* Sorts the names bytewise and writes them as an array. */
void write_file_names(struct buffer *out, struct file_names *list);
void file_names_close(struct file_names *list);

#endif
