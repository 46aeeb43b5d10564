#include "lua/coverage.h"

#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/user_text.h"

void coverage_close(struct coverage *c)
{
    struct coverage_file *file;
    while ((file = SLIST_FIRST(&c->files)) != NULL) {
        SLIST_REMOVE_HEAD(&c->files, link);
        free(file->path);
        slice_close(&file->text);
        free(file->counts);
        free(file);
    }
}

static bool is_newline(uint8_t byte)
{
    return byte == '\n' || byte == '\r';
}

struct bytes coverage_next_line(struct bytes *text)
{
    size_t end = 0;
    while (end < text->size && !is_newline(text->data[end])) {
        end++;
    }
    struct bytes line = bytes_of(text->data, end);
    size_t next = end < text->size ? end + 1 : end;
    /* Two different newline characters form one terminator, but two equal ones end two lines. */
    if (next < text->size && is_newline(text->data[next]) && text->data[next] != text->data[end]) {
        next++;
    }
    *text = bytes_of(text->data + next, text->size - next);
    return line;
}

static struct coverage_file *new_file(const char *path, bool is_embedded, struct bytes text)
{
    struct coverage_file *file = NEW(struct coverage_file);
    file->path = alloc_string(path);
    file->is_embedded = is_embedded;
    file->text = slice_copy(text);
    for (; text.size > 0; file->lines_count++) {
        coverage_next_line(&text);
    }
    file->counts = alloc_zeroed(file->lines_count, sizeof *file->counts);
    return file;
}

struct coverage_file *coverage_add(struct coverage *c, const char *path, bool is_embedded,
                                   struct bytes text)
{
    struct coverage_file *file;
    SLIST_FOREACH (file, &c->files, link) {
        if (file->is_embedded == is_embedded && strcmp(file->path, path) == 0 &&
            bytes_equal(slice_bytes(file->text), text)) {
            break;
        }
    }
    if (file != NULL) { /* Move it to the front, because coverage_find() prefers recent files. */
        SLIST_REMOVE(&c->files, file, coverage_file, link);
    } else {
        file = new_file(path, is_embedded, text);
    }
    SLIST_INSERT_HEAD(&c->files, file, link);
    return file;
}

static const char *base_name(const char *path)
{
    const char *slash = strrchr(path, '/');
    return slash != NULL ? slash + 1 : path;
}

struct coverage_file *coverage_find(const struct coverage *c, struct bytes text, const char *name)
{
    struct coverage_file *file, *found = NULL;
    SLIST_FOREACH (file, &c->files, link) {
        if (!bytes_equal(user_text_skip_mark(slice_bytes(file->text)), user_text_skip_mark(text))) {
            continue;
        }
        if (strcmp(base_name(file->path), base_name(name)) == 0) {
            return file;
        }
        if (found == NULL) {
            found = file;
        }
    }
    return found;
}
