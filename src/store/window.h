/* Sliding read buffer for scanning a file without loading all of it. */
#ifndef MK_STORE_WINDOW_H
#define MK_STORE_WINDOW_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "port/fs.h"
#include "store/segment.h"

struct file_window {
    const struct fs_port *fs;
    struct fs_file *file; /* owned */
    uint64_t file_bytes;
    uint8_t *data;
    uint64_t start; /* File offset of data. */
    size_t size;    /* Number of valid bytes in data. */
    size_t capacity;
};

/* Opens a file, closing the window on failure. See fs_vtable.open() for flags and errors. */
enum err window_open(struct file_window *window, const struct fs_port *fs, const char *name,
                     unsigned flags);
/* Accepts a zeroed object. */
void window_close(struct file_window *window);

/* Gets the bytes [at, at + size), which are valid until the next call. Sets *out to NULL if the
 * range extends past the end of the file. */
enum err window_peek(struct file_window *window, uint64_t at, uint64_t size, const uint8_t **out);
/* Reads the record at an offset. Sets *valid if both of its checksums match. */
enum err window_record(struct file_window *window, uint64_t salt, uint64_t at,
                       struct segment_record *r, bool *valid);

#endif
