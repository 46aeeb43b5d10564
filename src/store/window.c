#include "store/window.h"

#include <stdlib.h>

#include "base/alloc.h"
#include "base/min.h"

/* Read size, unless a record is larger. */
enum { WINDOW_BYTES = 1 << 20 };

enum err window_open(struct file_window *window, const struct fs_port *fs, const char *name,
                     unsigned flags)
{
    *window = (struct file_window){.fs = fs};
    enum err err = fs->v->open(fs->ctx, name, flags, &window->file);
    if (err == ERR_OK) {
        err = fs->v->size(window->file, &window->file_bytes);
    }
    if (err != ERR_OK) {
        window_close(window);
    }
    return err;
}

void window_close(struct file_window *window)
{
    if (window->file != NULL) {
        window->fs->v->close(window->file);
    }
    free(window->data);
    *window = (struct file_window){0};
}

enum err window_peek(struct file_window *window, uint64_t at, uint64_t size, const uint8_t **out)
{
    *out = NULL;
    if (at > window->file_bytes || size > window->file_bytes - at) {
        return ERR_OK;
    }
    if (at < window->start || at + size > window->start + window->size) {
        /* The range is not in the buffer, so the window moves to its start. */
        const uint64_t want = min_u64(max_u64(size, WINDOW_BYTES), window->file_bytes - at);
        if (want > window->capacity) {
            window->data = alloc_resize(window->data, (size_t)want, 1);
            window->capacity = (size_t)want;
        }
        window->start = at;
        enum err err =
            window->fs->v->read(window->file, at, window->data, (size_t)want, &window->size);
        if (err != ERR_OK || window->size < size) {
            window->size = 0;
            /* A short read means that the file has shrunk since it was opened. */
            return err != ERR_OK ? err : ERR_IO;
        }
    }
    *out = window->data + (at - window->start);
    return ERR_OK;
}

enum err window_record(struct file_window *window, uint64_t salt, uint64_t at,
                       struct segment_record *r, bool *valid)
{
    const uint8_t *data;
    *valid = false;
    enum err err = window_peek(window, at, RECORD_HEADER_BYTES, &data);
    if (err != ERR_OK || data == NULL || !record_decode(salt, data, r)) {
        return err;
    }
    err = window_peek(window, at, record_bytes(r->body_bytes), &data);
    if (err == ERR_OK && data != NULL) {
        *valid = record_body_matches(salt, r, data + RECORD_HEADER_BYTES);
    }
    return err;
}
