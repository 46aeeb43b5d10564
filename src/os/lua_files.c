#include "os/lua_files.h"

#include <dirent.h>
#include <errno.h>
#include <string.h>
#include <sys/stat.h>

#include "wire/writer.h"

enum { ENTRIES_MAX = 10000 };

struct walk {
    size_t root_size; /* length of the root directory and the slash after it */
    bool is_for_tests;
    uint32_t entries_count, paths_count;
    struct buffer paths;
    struct errmsg *errmsg;
};

/* A directory that is being searched. */
struct level {
    struct stat status;
    const struct level *parent;
};

static bool is_directory(const char *path, struct stat *status)
{
    return stat(path, status) == 0 && S_ISDIR(status->st_mode);
}

static bool is_own_ancestor(const struct level *level)
{
    for (const struct level *above = level->parent; above != NULL; above = above->parent) {
        if (above->status.st_dev == level->status.st_dev &&
            above->status.st_ino == level->status.st_ino) {
            return true;
        }
    }
    return false;
}

static bool is_skipped(const struct walk *w, const char *name)
{
    return name[0] == '.' || (w->is_for_tests && strcmp(name, "lua_modules") == 0);
}

static enum err walk_directory(struct walk *w, const char *directory, const struct level *level);

static enum err visit_entry(struct walk *w, const char *path, const struct level *parent)
{
    if (++w->entries_count > ENTRIES_MAX) {
        return err_format(w->errmsg, ERR_TOO_LARGE, "cannot read %.*s: it has more than %d entries",
                          (int)w->root_size, path, ENTRIES_MAX);
    }
    struct level level = {.parent = parent};
    if (is_directory(path, &level.status)) {
        if (w->is_for_tests && is_own_ancestor(&level)) {
            return ERR_OK;
        }
        return walk_directory(w, path, &level);
    }
    const char *extension = strrchr(path, '.');
    if (extension != NULL && strcmp(extension, ".lua") == 0) {
        write_text(&w->paths, path + w->root_size);
        w->paths_count++;
    }
    return ERR_OK;
}

static enum err walk_directory(struct walk *w, const char *directory, const struct level *level)
{
    DIR *stream = opendir(directory);
    if (stream == NULL) {
        return err_format(w->errmsg, ERR_IO, "cannot read %s: %s", directory, strerror(errno));
    }
    struct buffer path = {0};
    enum err e = ERR_OK;
    const struct dirent *entry;
    while (e == ERR_OK && (entry = readdir(stream)) != NULL) {
        if (!is_skipped(w, entry->d_name)) {
            buffer_clear(&path);
            buffer_add_format(&path, "%s/%s", directory, entry->d_name);
            e = visit_entry(w, buffer_text(&path), level);
        }
    }
    buffer_close(&path);
    closedir(stream);
    return e;
}

enum err lua_files_list(const char *directory, bool is_for_tests, struct buffer *out,
                        struct errmsg *errmsg)
{
    struct level root = {.parent = NULL};
    if (!is_directory(directory, &root.status)) {
        return err_format(errmsg, ERR_NOT_FOUND, "%s is not a directory", directory);
    }
    struct walk w = {
        .root_size = strlen(directory) + 1, .is_for_tests = is_for_tests, .errmsg = errmsg};
    enum err e = walk_directory(&w, directory, &root);
    if (e == ERR_OK) {
        write_array(out, w.paths_count);
        buffer_add_bytes(out, buffer_bytes(&w.paths));
    }
    buffer_close(&w.paths);
    return e;
}
