#include "script/sources.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <xxhash.h>

#include "base/alloc.h"

struct source_file {
    char *path;
    uint64_t hash;
    SLIST_ENTRY(source_file) link;
};

static uint64_t hash_spec(const struct script_app *spec)
{
    const char *const texts[] = {spec->path, spec->source, spec->lua_path, spec->lua_path_extra,
                                 spec->lua_cpath};
    uint64_t hash = 0;
    for (size_t i = 0; i < sizeof texts / sizeof texts[0]; i++) {
        hash = XXH3_64bits_withSeed(texts[i], texts[i] != NULL ? strlen(texts[i]) + 1 : 0, hash);
    }
    return hash;
}

/* Returns 0 unless path is a readable regular file. Reading a pipe would consume the script. */
static uint64_t hash_file(const char *path)
{
    struct stat status;
    FILE *file = stat(path, &status) == 0 && S_ISREG(status.st_mode) ? fopen(path, "re") : NULL;
    if (file == NULL) {
        return 0;
    }
    char block[4096];
    uint64_t hash = 0;
    size_t size;
    do {
        size = fread(block, 1, sizeof block, file);
        hash = XXH3_64bits_withSeed(block, size, hash);
    } while (size == sizeof block);
    fclose(file);
    return hash;
}

void sources_init(struct sources *sources, const struct script_app *spec)
{
    *sources = (struct sources){.spec_hash = hash_spec(spec)};
}

void sources_close(struct sources *sources)
{
    struct source_file *file;
    while ((file = SLIST_FIRST(&sources->files)) != NULL) {
        SLIST_REMOVE_HEAD(&sources->files, link);
        free(file->path);
        free(file);
    }
}

void sources_add_file(struct sources *sources, const char *path)
{
    struct source_file *file;
    SLIST_FOREACH (file, &sources->files, link) {
        if (strcmp(file->path, path) == 0) {
            return;
        }
    }
    file = NEW(struct source_file);
    file->path = alloc_string(path);
    file->hash = hash_file(path);
    SLIST_INSERT_HEAD(&sources->files, file, link);
}

bool sources_are_current(const struct sources *sources, const struct script_app *spec)
{
    const struct source_file *file;
    SLIST_FOREACH (file, &sources->files, link) {
        if (hash_file(file->path) != file->hash) {
            return false;
        }
    }
    return hash_spec(spec) == sources->spec_hash;
}
