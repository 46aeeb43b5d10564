#include "script/core/sources.h"

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <lauxlib.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>
#include <xxhash.h>

#include "base/alloc.h"
#include "base/text.h"
#include "lua/embed.h"
#include "lua/user_source.h"
#include "port/files.h"
#include "script/core/app.h"
#include "script/core/host.h"
#include "script/core/secrets.h"
#include "wire/reader.h"

/* Beyond RECORDS_MAX, failed reads are not recorded, because a script can try any number of
 * names. */
enum { FILE_BYTES_MAX = 16 << 20, BLOCK_BYTES = 16 << 10, RECORDS_MAX = 1024 };

struct source_file {
    char *path;
    struct slice text;
    enum err err;      /* result of the last read */
    bool is_from_spec; /* never read from the file system */
    SLIST_ENTRY(source_file) link;
};

static uint64_t hash_spec(const struct script_app *spec)
{
    /* The final NULL adds one round of hashing, which keeps the hash equal to the hash of release
     * 0.9. That release shows the hash and saves it to disk. */
    const char *const texts[] = {spec->path, spec->source, spec->lua_path, spec->lua_path_extra,
                                 NULL};
    uint64_t hash = XXH3_64bits_withSeed(spec->files.data, spec->files.size, spec->kind);
    for (size_t i = 0; i < sizeof texts / sizeof texts[0]; i++) {
        hash = XXH3_64bits_withSeed(texts[i], texts[i] != NULL ? strlen(texts[i]) + 1 : 0, hash);
    }
    return hash;
}

/* Appends the rest of an open file. path is used only in messages. */
static enum err read_to_end(int fd, const char *path, struct buffer *out, struct errmsg *errmsg)
{
    while (out->size <= FILE_BYTES_MAX) {
        const ssize_t size = read(fd, buffer_reserve(out, BLOCK_BYTES), BLOCK_BYTES);
        if (size == 0) {
            return ERR_OK;
        }
        if (size > 0) {
            out->size += (size_t)size;
        } else if (errno != EINTR) {
            return err_format(errmsg, ERR_IO, "cannot read %s: %s", path, strerror(errno));
        }
    }
    return err_format(errmsg, ERR_TOO_LARGE, "cannot read %s: it exceeds %d MiB", path,
                      FILE_BYTES_MAX >> 20);
}

/* O_NONBLOCK prevents a FIFO from blocking the thread. */
enum err sources_read_file(const char *path, struct buffer *out, struct errmsg *errmsg)
{
    int fd = open(path, O_RDONLY | O_CLOEXEC | O_NONBLOCK);
    if (fd < 0) {
        return err_format(errmsg, errno == ENOENT || errno == ENOTDIR ? ERR_NOT_FOUND : ERR_IO,
                          "cannot open %s: %s", path, strerror(errno));
    }
    const enum err e = read_to_end(fd, path, out, errmsg);
    close(fd);
    if (e != ERR_OK) {
        buffer_clear(out);
    }
    return e;
}

/* Like sources_read_file(), but through the host's files port if it has one, which limits the wait for a
 * hung mount. */
static enum err read_source(const struct sources *sources, const char *path, struct buffer *out,
                            struct errmsg *errmsg)
{
    const struct app *app = sources->app;
    const struct files_port *port = app != NULL ? app->host->options.files : NULL;
    if (port == NULL || port->read_now == NULL) {
        return sources_read_file(path, out, errmsg);
    }
    /* The port remembers a hung read by this name. Each specification gets a distinct name, so that
     * an app can be moved off a hung mount. */
    char name[SCRIPT_NAME_MAX + 32];
    snprintf(name, sizeof name, "(code %" PRIx64 " of %s)", sources->spec_hash, app->name);
    struct files_request request = {.app = name, .path = path, .label.text = "the read of "};
    text_copy(request.label.app, sizeof request.label.app, app->name);
    secrets_append_line(bytes_of_string(path), app->secrets, request.label.text,
                        sizeof request.label.text);
    return port->read_now(port->ctx, &request, sources_read_file, out, errmsg);
}

static struct source_file *add_file(struct sources *sources, struct bytes path, struct bytes text)
{
    struct source_file *file = NEW(struct source_file);
    file->path = alloc_zeroed(path.size + 1, 1);
    if (path.size > 0) {
        memcpy(file->path, path.data, path.size);
    }
    file->text = slice_copy(text);
    SLIST_INSERT_HEAD(&sources->files, file, link);
    sources->files_count++;
    return file;
}

static struct source_file *find_file(const struct sources *sources, const char *path)
{
    struct source_file *file;
    SLIST_FOREACH (file, &sources->files, link) {
        if (strcmp(file->path, path) == 0) {
            return file;
        }
    }
    return NULL;
}

static bool matches_read(const struct source_file *file, enum err err, const struct buffer *text)
{
    return file->err == err && bytes_equal(slice_bytes(file->text), buffer_bytes(text));
}

void sources_init(struct sources *sources, const struct app *app, const struct script_app *spec)
{
    *sources = (struct sources){
        .app = app, .spec_hash = hash_spec(spec), .is_deployed = spec->kind == SCRIPT_APP_DEPLOYED};
    struct reader r = reader_of(spec->files);
    uint32_t count = spec->files.size > 0 ? read_map(&r) : 0;
    for (uint32_t i = 0; i < count && r.err == ERR_OK; i++) {
        struct bytes path = read_str_or_bin(&r, SIZE_MAX), text = read_str_or_bin(&r, SIZE_MAX);
        add_file(sources, path, text)->is_from_spec = true;
    }
}

void sources_close(struct sources *sources)
{
    struct source_file *file;
    while ((file = SLIST_FIRST(&sources->files)) != NULL) {
        SLIST_REMOVE_HEAD(&sources->files, link);
        slice_close(&file->text);
        free(file->path);
        free(file);
    }
}

enum err sources_read(struct sources *sources, const char *path, struct bytes *out,
                      struct errmsg *errmsg)
{
    struct source_file *file = find_file(sources, path);
    if (file != NULL && file->is_from_spec) {
        *out = slice_bytes(file->text);
        return ERR_OK;
    }
    if (sources->is_deployed && path[0] != '/') {
        return err_format(errmsg, ERR_NOT_FOUND,
                          "cannot open %s: the file is not part of the deployed app", path);
    }
    struct buffer text = {0};
    enum err e = read_source(sources, path, &text, errmsg);
    /* A failed read is also recorded, so that a reload notices when the file appears. */
    if (file != NULL && !matches_read(file, e, &text)) {
        sources->is_stale = true;
        slice_close(&file->text);
        file->text = slice_copy(buffer_bytes(&text));
    } else if (file == NULL && (e == ERR_OK || sources->files_count < RECORDS_MAX)) {
        file = add_file(sources, bytes_of_string(path), buffer_bytes(&text));
    }
    if (file != NULL) {
        file->err = e;
        *out = slice_bytes(file->text);
    }
    buffer_close(&text);
    return e;
}

/* The library's code is recognized by this prefix of its chunk names. A script with such a path,
 * as in an app that is named "moonkeeper", therefore gets a chunk name that begins with "./". */
static bool is_library_path(const char *path)
{
    static const char prefix[] = "moonkeeper/";
    return strncmp(path, prefix, sizeof prefix - 1) == 0;
}

bool sources_find(const struct sources *sources, const char *path, struct bytes *text,
                  bool *is_from_spec)
{
    const struct source_file *file = find_file(sources, path);
    /* The path may come from a chunk name to which sources_compile() has added "./". */
    if (file == NULL && strncmp(path, "./", 2) == 0 && is_library_path(path + 2)) {
        file = find_file(sources, path + 2);
    }
    if (file == NULL || file->err != ERR_OK) {
        return false;
    }
    *text = slice_bytes(file->text);
    *is_from_spec = file->is_from_spec;
    return true;
}

int sources_compile(lua_State *L, const char *path, struct bytes text)
{
    const bool is_ambiguous = is_library_path(path) && !bytes_equal(text, embed_find(path));
    const char *name = lua_pushfstring(L, "@%s%s", is_ambiguous ? "./" : "", path);
    int status = user_source_load(L, text, name);
    lua_remove(L, -2);
    return status;
}

int sources_check_syntax(lua_State *L, const struct sources *sources)
{
    const struct source_file *file;
    SLIST_FOREACH (file, &sources->files, link) {
        if (strstr(file->path, "/lua_modules/") != NULL) {
            continue; /* A library may have files for other Lua implementations. */
        }
        int status = sources_compile(L, file->path, slice_bytes(file->text));
        if (status != LUA_OK) {
            return status;
        }
        lua_pop(L, 1);
    }
    return LUA_OK;
}

static bool has_changed(const struct sources *sources, const struct source_file *file)
{
    struct buffer text = {0};
    struct errmsg errmsg;
    enum err e = read_source(sources, file->path, &text, &errmsg);
    bool changed = !matches_read(file, e, &text);
    buffer_close(&text);
    return changed;
}

bool sources_are_current(const struct sources *sources, const struct script_app *spec)
{
    const struct source_file *file;
    SLIST_FOREACH (file, &sources->files, link) {
        if (!file->is_from_spec && has_changed(sources, file)) {
            return false;
        }
    }
    return !sources->is_stale && hash_spec(spec) == sources->spec_hash;
}

uint64_t sources_hash(const struct sources *sources)
{
    uint64_t sum = 0;
    const struct source_file *file;
    SLIST_FOREACH (file, &sources->files, link) {
        if (file->err == ERR_OK) {
            sum += XXH3_64bits(file->text.data, file->text.size);
        }
    }
    return sum;
}

void sources_push(lua_State *L, const struct sources *sources)
{
    const struct source_file *file;
    lua_newtable(L);
    SLIST_FOREACH (file, &sources->files, link) {
        if (file->err == ERR_OK) {
            lua_pushlstring(L, (const char *)file->text.data, file->text.size);
            lua_setfield(L, -2, file->path);
        }
    }
}

void sources_list_paths(const struct sources *sources, struct buffer *out)
{
    const struct source_file *file;
    SLIST_FOREACH (file, &sources->files, link) {
        buffer_add(out, file->path, strlen(file->path) + 1);
    }
}
