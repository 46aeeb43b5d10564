/* Linked only into the programs in build-mutate/, for mutate.py --sample.
 *
 * It replaces the tables of embedded Lua files with the files' current contents, so that a mutant
 * needs no build. It also records the probes that lua_source.py inserts: each is a call of
 * string.len(), which is available in every sandbox, with the argument "\1NUMBER". */
#include <fcntl.h>
#include <glob.h>
#include <lauxlib.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

enum { FILES_MAX = 1024 };

/* The tables of lua/embed.h, without const. */
struct embedded_file {
    const char *name;
    const unsigned char *data;
    size_t size;
};
static struct embedded_file tables[2][FILES_MAX];
struct embedded_file *embedded_files = tables[0], *bundled_files = tables[1];
size_t embedded_files_count, bundled_files_count;

/* One byte per probe. The mapping is shared, so it survives fork() and SIGKILL. */
static unsigned char *probes;
static size_t probes_count;

static void fail(const char *path)
{
    perror(path);
    abort();
}

static int open_file(const char *path, int flags, size_t *size)
{
    struct stat info;
    int fd = open(path, flags);
    if (fd < 0 || fstat(fd, &info) != 0) {
        fail(path);
    }
    *size = (size_t)info.st_size;
    return fd;
}

static int compare_names(const void *a, const void *b)
{
    return strcmp(((const struct embedded_file *)a)->name, ((const struct embedded_file *)b)->name);
}

/* Reads the files that match the pattern, which starts with root, and returns their number. */
static size_t read_table(const char *root, const char *pattern, struct embedded_file *table)
{
    glob_t found;
    if (glob(pattern, GLOB_BRACE, NULL, &found) != 0 || found.gl_pathc >= FILES_MAX) {
        fail(pattern);
    }
    size_t count = 0;
    for (char **path = found.gl_pathv; *path != NULL; path++) {
        const char *name = *path + strlen(root);
        if (strstr(name, "/meta/") != NULL) {
            continue;
        }
        size_t size;
        int fd = open_file(*path, O_RDONLY, &size);
        unsigned char *data = calloc(size + 1, 1);
        if (data == NULL || read(fd, data, size) != (ssize_t)size) {
            fail(*path);
        }
        close(fd);
        table[count++] = (struct embedded_file){name, data, size};
    }
    qsort(table, count, sizeof *table, compare_names);
    return count;
}

#define READ_TABLE(directory, table) \
    read_table(MK_ROOT directory, MK_ROOT directory "{,*/,*/*/,*/*/*/}*.lua", table)

__attribute__((constructor)) static void initialize(void)
{
    embedded_files_count = READ_TABLE("/lua/", embedded_files);
    bundled_files_count = READ_TABLE("/scripts/", bundled_files);
    const char *path = getenv("MK_PROBES");
    if (path != NULL) {
        int fd = open_file(path, O_RDWR, &probes_count);
        probes = mmap(NULL, probes_count, PROT_WRITE, MAP_SHARED, fd, 0);
        if (probes == MAP_FAILED) {
            fail(path);
        }
        close(fd);
    }
}

/* The linker's --wrap option defines these names. */
const char *real_checklstring(lua_State *L, int index,
                              size_t *size) __asm__("__real_luaL_checklstring");
const char *wrap_checklstring(lua_State *L, int index,
                              size_t *size) __asm__("__wrap_luaL_checklstring");

const char *wrap_checklstring(lua_State *L, int index, size_t *size)
{
    const char *text = real_checklstring(L, index, size);
    if (probes != NULL && text[0] == '\1') {
        size_t number = strtoul(text + 1, NULL, 10);
        if (number < probes_count) {
            probes[number] = 1;
        }
    }
    return text;
}
