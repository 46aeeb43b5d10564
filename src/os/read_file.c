#include "os/read_file.h"

#include <errno.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>

static enum err report_excess(FILE *file, const char *path, size_t bytes_max, struct errmsg *errmsg)
{
    struct stat info;
    if (fstat(fileno(file), &info) == 0 && (uint64_t)info.st_size > bytes_max) {
        return err_format(errmsg, ERR_TOO_LARGE, "%s: file exceeds %zu KiB: it has %jd bytes", path,
                          bytes_max >> 10, (intmax_t)info.st_size);
    }
    /* The size of a pipe is unknown. */
    return err_format(errmsg, ERR_TOO_LARGE, "%s: file exceeds %zu KiB", path, bytes_max >> 10);
}

static enum err read_stream(FILE *file, const char *path, size_t bytes_max, struct buffer *out,
                            struct errmsg *errmsg)
{
    enum err e = ERR_OK;
    enum { CHUNK_BYTES = 1 << 16 };
    size_t size, before = out->size;
    do {
        size = fread(buffer_reserve(out, CHUNK_BYTES), 1, CHUNK_BYTES, file);
        out->size += size;
    } while (size == CHUNK_BYTES && out->size - before <= bytes_max);
    if (ferror(file)) {
        e = err_format(errmsg, ERR_IO, "%s: %s", path, strerror(errno));
    } else if (out->size - before > bytes_max) {
        e = report_excess(file, path, bytes_max, errmsg);
    }
    return e;
}

enum err read_file(const char *path, size_t bytes_max, struct buffer *out, struct errmsg *errmsg)
{
    FILE *file = fopen(path, "re");
    if (file == NULL) {
        return err_format(errmsg, err_from_errno(errno), "%s: %s", path, strerror(errno));
    }
    enum err e = read_stream(file, path, bytes_max, out, errmsg);
    fclose(file);
    return e;
}

enum err read_file_or_stdin(const char *path, size_t bytes_max, struct buffer *out,
                            struct errmsg *errmsg)
{
    if (strcmp(path, "-") == 0) {
        return read_stream(stdin, path, bytes_max, out, errmsg);
    }
    return read_file(path, bytes_max, out, errmsg);
}
