#include "script/debug/line_counts.h"

#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "lua/coverage.h"
#include "lua/embed.h"
#include "script/core/bundled.h"
#include "script/core/host.h"
#include "script/core/thread.h"

struct counted_chunk {
    char *path;                 /* chunk name without the '@' */
    struct coverage_file *file; /* NULL if the chunk is not covered */
    SLIST_ENTRY(counted_chunk) link;
};

static struct coverage_file *add_bundled_file(struct coverage *c, const char *name,
                                              struct bytes text)
{
    struct buffer path = {0};
    buffer_add_format(&path, "scripts/%s", name);
    struct coverage_file *file = coverage_add(c, buffer_text(&path), true, text);
    buffer_close(&path);
    return file;
}

/* Adds all modules of the app's bundled script, so that a module that is never loaded is reported
 * too. Returns the file of `path`, which has the form "bundled:NAME" or "bundled:NAME/PART". */
static struct coverage_file *add_bundled(const struct app *app, const char *path)
{
    struct coverage *c = app->host->options.coverage;
    struct coverage_file *found = NULL;
    struct buffer name = {0};
    buffer_add_format(&name, "%s.lua", strchr(path, ':') + 1);
    const struct embedded_file *module = NULL;
    while ((module = bundled_next_module(app->path, module)) != NULL) {
        struct coverage_file *file =
            add_bundled_file(c, module->name, bytes_of(module->data, module->size));
        if (strcmp(module->name, buffer_text(&name)) == 0) {
            found = file;
        }
    }
    struct bytes text;
    struct errmsg errmsg;
    if (found == NULL && bundled_find(path, &text, &errmsg) == ERR_OK) {
        found = add_bundled_file(c, buffer_text(&name), text);
    }
    buffer_close(&name);
    return found;
}

/* Returns the coverage file of a chunk, or NULL if it is not covered. Bundled scripts and files
 * that the app has read from disk are added to the collection. A file from the app's specification
 * or from the library counts only if the collection already has it. */
static struct coverage_file *ensure_file(const struct app *app, const char *path)
{
    struct coverage *c = app->host->options.coverage;
    if (is_bundled_path(app->path) && is_bundled_path(path)) {
        return add_bundled(app, path);
    }
    struct bytes text;
    bool is_from_spec;
    if (sources_find(&app->sources, path, &text, &is_from_spec)) {
        return is_from_spec ? coverage_find(c, text, path) : coverage_add(c, path, false, text);
    }
    text = embed_find(path);
    return text.data != NULL ? coverage_find(c, text, path) : NULL;
}

/* Returns the app's entry for a chunk, which is created if necessary. */
static struct counted_chunk *ensure_chunk(struct app *app, const char *path)
{
    struct counted_chunk *chunk;
    SLIST_FOREACH (chunk, &app->line_counts, link) {
        if (strcmp(chunk->path, path) == 0) {
            break;
        }
    }
    if (chunk != NULL) {
        SLIST_REMOVE(&app->line_counts, chunk, counted_chunk, link);
    } else {
        chunk = NEW(struct counted_chunk);
        chunk->path = alloc_string(path);
        chunk->file = ensure_file(app, path);
    }
    /* The next line is usually in the same chunk. */
    SLIST_INSERT_HEAD(&app->line_counts, chunk, link);
    return chunk;
}

void line_counts_add(lua_State *L, lua_Debug *ar)
{
    lua_getinfo(L, "S", ar);
    if (ar->source[0] != '@') {
        return; /* not from a file */
    }
    struct coverage_file *file = ensure_chunk(thread_app(L), ar->source + 1)->file;
    if (file != NULL) {
        coverage_count(file, ar->currentline);
    }
}

void line_counts_add_file(const struct app *app, const char *path)
{
    if (app->host->options.coverage != NULL) {
        ensure_file(app, path);
    }
}

void line_counts_close(struct line_counts *chunks)
{
    struct counted_chunk *chunk;
    while ((chunk = SLIST_FIRST(chunks)) != NULL) {
        SLIST_REMOVE_HEAD(chunks, link);
        free(chunk->path);
        free(chunk);
    }
}
