#include "wire/file_reply.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "wire/writer.h"

void write_file_info(struct buffer *out, const struct file_info *info)
{
    char mode[sizeof "0777"];
    snprintf(mode, sizeof mode, "%04o", info->mode & 0777);
    write_map(out, 4);
    write_text_field(out, "type", info->type);
    write_u64_field(out, "size", info->size_bytes);
    write_text_field(out, "mode", mode);
    write_text(out, "modified_ms");
    write_i64(out, info->modified_ms);
}

enum err file_names_add(struct file_names *list, const char *name, struct errmsg *errmsg)
{
    static const char reserved[] = ".mk-";
    if (strcmp(name, ".") == 0 || strcmp(name, "..") == 0 ||
        strncmp(name, reserved, sizeof reserved - 1) == 0) {
        return ERR_OK;
    }
    if (list->count == FILE_NAMES_MAX) {
        return err_format(errmsg, ERR_TOO_LARGE, "directory has more than %d entries",
                          FILE_NAMES_MAX);
    }
    if (list->names == NULL) {
        list->names = alloc_zeroed(FILE_NAMES_MAX, sizeof *list->names);
    }
    list->names[list->count++] = alloc_string(name);
    return ERR_OK;
}

static int compare_names(const void *a, const void *b)
{
    return strcmp(*(char *const *)a, *(char *const *)b);
}

void write_file_names(struct buffer *out, struct file_names *list)
{
    if (list->count > 0) {
        qsort(list->names, list->count, sizeof *list->names, compare_names);
    }
    write_array(out, list->count);
    for (uint32_t i = 0; i < list->count; i++) {
        write_bin(out, bytes_of_string(list->names[i]));
    }
}

void file_names_close(struct file_names *list)
{
    for (uint32_t i = 0; i < list->count; i++) {
        free(list->names[i]);
    }
    free(list->names);
    *list = (struct file_names){0};
}
