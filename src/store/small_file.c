#include "store/small_file.h"

#include <inttypes.h>
#include <stdio.h>
#include <string.h>
#include <xxhash.h>

#include "base/assert.h"

enum { CHECK_LINE_BYTES = 6 + 16 + 1, NAME_BYTES_MAX = 32 }; /* "check 0123456789abcdef\n" */

static void format_checksum_line(struct bytes text, char out[CHECK_LINE_BYTES + 1])
{
    snprintf(out, CHECK_LINE_BYTES + 1, "check %016" PRIx64 "\n",
             (uint64_t)XXH3_64bits(text.data, text.size));
}

/* Creates a file with this content and syncs it. */
static enum err write_new(const struct fs_port *fs, const char *name, struct bytes content)
{
    /* Do not reuse a leftover file, because its contents are undefined after a failed sync. */
    enum err err = fs->v->remove(fs->ctx, name);
    if (err != ERR_OK && err != ERR_NOT_FOUND) {
        return err;
    }
    struct fs_file *file;
    err = fs->v->open(fs->ctx, name, FS_WRITE | FS_CREATE | FS_EXCLUSIVE, &file);
    if (err != ERR_OK) {
        return err;
    }
    err = fs->v->write(file, 0, &content, 1);
    if (err == ERR_OK && fs->v->sync(file) != ERR_OK) {
        err = ERR_IO; /* A failed sync is never retried, even for ENOSPC. */
    }
    fs->v->close(file);
    return err;
}

enum err small_file_replace_plain(const struct fs_port *fs, const char *name, struct bytes content,
                                  struct errmsg *errmsg)
{
    char new_name[NAME_BYTES_MAX + sizeof ".new"];
    ASSERT(strlen(name) <= NAME_BYTES_MAX);
    snprintf(new_name, sizeof new_name, "%s.new", name);
    enum err err = write_new(fs, new_name, content);
    if (err == ERR_OK) {
        err = fs->v->rename(fs->ctx, new_name, name);
    }
    if (err == ERR_OK && fs->v->sync_dir(fs->ctx, ".") != ERR_OK) {
        err = ERR_IO;
    }
    if (err != ERR_OK) {
        err_format(errmsg, err, "cannot write %s/%s: %s", fs->v->path(fs->ctx), name,
                   err_message(err));
    }
    return err;
}

enum err small_file_replace(const struct fs_port *fs, const char *name, struct buffer *text,
                            struct errmsg *errmsg)
{
    char line[CHECK_LINE_BYTES + 1];
    ASSERT(text->size + CHECK_LINE_BYTES <= SMALL_FILE_BYTES_MAX);
    format_checksum_line(buffer_bytes(text), line);
    buffer_add(text, line, CHECK_LINE_BYTES);
    return small_file_replace_plain(fs, name, buffer_bytes(text), errmsg);
}

enum err small_file_read_plain(const struct fs_port *fs, const char *name, struct buffer *text)
{
    struct fs_file *file;
    enum err err = fs->v->open(fs->ctx, name, FS_READ | FS_UNCACHED, &file);
    if (err != ERR_OK) {
        return err;
    }
    uint64_t size;
    err = fs->v->size(file, &size);
    if (err == ERR_OK && size > SMALL_FILE_BYTES_MAX) {
        err = ERR_CORRUPT;
    }
    if (err == ERR_OK) {
        uint8_t *to = buffer_reserve(text, (size_t)size + 1); /* With room for a NUL. */
        err = fs->v->read(file, 0, to, (size_t)size, &text->size);
    }
    fs->v->close(file);
    return err;
}

/* Returns true if the file is text without NUL bytes, followed by its checksum line. */
static bool is_intact(struct bytes file)
{
    if (file.size < CHECK_LINE_BYTES) {
        return false;
    }
    char line[CHECK_LINE_BYTES + 1];
    const size_t size = file.size - CHECK_LINE_BYTES;
    format_checksum_line(bytes_of(file.data, size), line);
    return memcmp(file.data + size, line, CHECK_LINE_BYTES) == 0 &&
           memchr(file.data, 0, size) == NULL;
}

enum err small_file_read(const struct fs_port *fs, const char *name, struct buffer *text,
                         struct errmsg *errmsg)
{
    enum err err = small_file_read_plain(fs, name, text);
    if (err == ERR_NOT_FOUND) {
        return err;
    }
    if (err != ERR_OK && err != ERR_CORRUPT) {
        return err_format(errmsg, err, "cannot read %s/%s; check the disk", fs->v->path(fs->ctx),
                          name);
    }
    if (err == ERR_OK && is_intact(buffer_bytes(text))) {
        text->size -= CHECK_LINE_BYTES;
        buffer_text(text); /* Adds the terminating NUL. */
        return ERR_OK;
    }
    return err_format(errmsg, ERR_CORRUPT, "%s/%s is corrupt or was edited", fs->v->path(fs->ctx),
                      name);
}
