#include "scenario/line_coverage.h"

#include <inttypes.h>
#include <lauxlib.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/match.h"
#include "lua/embed.h"
#include "machine/sandbox/bytecode.h"
#include "scenario/file.h"
#include "script/core/sources.h"
#include "wire/reader.h"
#include "wire/writer.h"

/* ---- collection ------------------------------------------------------------------------------ */

static void add_builtin_files(struct coverage *c)
{
    for (const struct embedded_file *file = embedded_files; file->name != NULL; file++) {
        /* The command line and the test framework do not run on nodes. */
        if (!string_starts_with(file->name, "moonkeeper/cli/") &&
            !string_starts_with(file->name, "moonkeeper/test")) {
            struct buffer path = {0};
            buffer_add_format(&path, "lua/%s", file->name);
            coverage_add(c, buffer_text(&path), true, bytes_of(file->data, file->size));
            buffer_close(&path);
        }
    }
}

struct coverage *line_coverage_begin(enum line_coverage_scope scope)
{
    struct coverage *c = scope != LINE_COVERAGE_OFF ? NEW(struct coverage) : NULL;
    if (scope == LINE_COVERAGE_BUILTIN) {
        add_builtin_files(c);
    }
    return c;
}

static bool is_third_party(const struct coverage_file *file)
{
    return string_starts_with(file->path, "lua_modules/") ||
           strstr(file->path, "/lua_modules/") != NULL;
}

void line_coverage_finish_take(struct coverage *c, struct buffer *out)
{
    if (c == NULL) {
        return;
    }
    const struct coverage_file *file;
    SLIST_FOREACH (file, &c->files, link) {
        /* This check precedes realpath(), because the directory may be a symbolic link. */
        if (is_third_party(file)) {
            continue;
        }
        char *absolute = file->is_embedded ? NULL : realpath(file->path, NULL);
        write_text(out, absolute != NULL ? absolute : file->path);
        write_bool(out, file->is_embedded);
        write_bin(out, slice_bytes(file->text));
        for (uint32_t i = 0; i < file->lines_count; i++) {
            write_u64(out, file->counts[i]);
        }
        free(absolute);
    }
    coverage_close(c);
    free(c);
}

void line_coverage_merge(struct coverage *sum, struct bytes data)
{
    struct reader r = reader_of(data);
    while (reader_left(&r) > 0) {
        char path[PATH_MAX];
        read_text(&r, path, sizeof path);
        bool is_embedded = read_bool(&r);
        struct coverage_file *file = coverage_add(sum, path, is_embedded, read_bin(&r, data.size));
        for (uint32_t i = 0; i < file->lines_count; i++) {
            file->counts[i] += read_u64(&r);
        }
        ASSERT(r.err == ERR_OK);
    }
}

/* ---- executable lines ------------------------------------------------------------------------ */

/* A file, and which of its lines count toward its coverage. */
struct listing {
    const struct coverage_file *file;
    bool *is_executable; /* line i is at [i - 1] */
};

static void on_instruction_line(void *ctx, int64_t line)
{
    const struct listing *l = ctx;
    if (line >= 1 && line <= l->file->lines_count) {
        l->is_executable[line - 1] = true;
    }
}

/* Returns true for a line such as "end" or "end) -- comment". The compiler attributes instructions
 * to such lines that are unreachable, or that run when a function is defined but not called. */
static bool only_closes_blocks(struct bytes line)
{
    for (size_t i = 0; i < line.size; i++) {
        size_t left = line.size - i;
        if (left >= 2 && memcmp(line.data + i, "--", 2) == 0) {
            break;
        }
        if (left >= 3 && memcmp(line.data + i, "end", 3) == 0) {
            i += 2;
        } else if (strchr(" \t)},;", line.data[i]) == NULL) {
            return false;
        }
    }
    return true;
}

/* A file with a syntax error has no executable lines. The caller frees is_executable. */
static struct listing list_lines(const struct coverage_file *file)
{
    struct listing l = {.file = file,
                        .is_executable = alloc_zeroed(file->lines_count, sizeof(bool))};
    struct bytes text = slice_bytes(file->text);
    lua_State *L = luaL_newstate();
    ASSERT(L != NULL);
    if (sources_compile(L, file->path, text) == LUA_OK) {
        /* This depends on the format of Lua's bytecode, which the simulated nodes have already
         * verified. */
        machine_bytecode_visit_lines(L, -1, on_instruction_line, &l);
    }
    lua_close(L);
    for (uint32_t i = 0; i < file->lines_count; i++) {
        if (only_closes_blocks(coverage_next_line(&text))) {
            l.is_executable[i] = false;
        }
    }
    return l;
}

struct totals {
    uint32_t executable, ran;
};

static struct totals count_lines(const struct listing *l)
{
    struct totals n = {0};
    for (uint32_t i = 0; i < l->file->lines_count; i++) {
        if (!l->is_executable[i]) {
            continue;
        }
        n.executable++;
        if (l->file->counts[i] > 0) {
            n.ran++;
        }
    }
    return n;
}

/* ---- the summary ----------------------------------------------------------------------------- */

/* Returns the path relative to the working directory if the file is below it. */
static const char *short_path(const struct coverage_file *file)
{
    char directory[PATH_MAX];
    if (getcwd(directory, sizeof directory) != NULL && string_starts_with(file->path, directory) &&
        file->path[strlen(directory)] == '/') {
        return file->path + strlen(directory) + 1;
    }
    return file->path;
}

/* The percentage is rounded down, so that 100% means every line. */
static void add_summary_row(const char *name, int name_width, struct totals n, struct buffer *out)
{
    buffer_add_format(out, "%-*s  %5u  %5u  %3u%%", name_width, name, n.executable, n.ran,
                      (unsigned)(UINT64_C(100) * n.ran / n.executable));
}

/* Returns true if the line, counted from 1, is executable and never ran. */
static bool is_missed(const struct listing *l, uint32_t line)
{
    return l->is_executable[line - 1] && l->file->counts[line - 1] == 0;
}

/* Returns the last missed line of the range that starts at first. A range continues across lines
 * that are not executable. */
static uint32_t find_range_end(const struct listing *l, uint32_t first)
{
    uint32_t last = first;
    for (uint32_t line = first + 1; line <= l->file->lines_count; line++) {
        if (is_missed(l, line)) {
            last = line;
        } else if (l->is_executable[line - 1]) {
            break;
        }
    }
    return last;
}

/* Appends "  3, 8-12". */
static void add_missed_ranges(const struct listing *l, struct buffer *out)
{
    const char *separator = "  ";
    for (uint32_t line = 1; line <= l->file->lines_count; line++) {
        if (!is_missed(l, line)) {
            continue;
        }
        const uint32_t last = find_range_end(l, line);
        buffer_add_format(out, "%s%u", separator, line);
        if (last > line) {
            buffer_add_format(out, "-%u", last);
        }
        separator = ", ";
        line = last;
    }
}

static void add_summary(const struct listing *listings, size_t count, struct buffer *out)
{
    if (count == 0) {
        buffer_add_format(out, "coverage: the tests loaded no scripts or state machines\n");
        return;
    }
    int width = (int)strlen("total");
    for (size_t i = 0; i < count; i++) {
        int size = (int)strlen(short_path(listings[i].file));
        width = size > width ? size : width;
    }
    buffer_add_format(out, "%-*s  lines    ran        never ran\n", width, "file");
    struct totals sum = {0};
    for (size_t i = 0; i < count; i++) {
        struct totals n = count_lines(&listings[i]);
        add_summary_row(short_path(listings[i].file), width, n, out);
        add_missed_ranges(&listings[i], out);
        buffer_add_u8(out, '\n');
        sum.executable += n.executable;
        sum.ran += n.ran;
    }
    if (count > 1) {
        add_summary_row("total", width, sum, out);
        buffer_add_u8(out, '\n');
    }
}

/* ---- the tracefile --------------------------------------------------------------------------- */

/* Returns true if the relative path of an embedded file leads to a file with the same text. */
static bool is_in_working_directory(const struct coverage_file *file)
{
    struct buffer text = {0};
    struct errmsg errmsg;
    bool is_same = scenario_file_read(file->path, &text, &errmsg) == ERR_OK &&
                   bytes_equal(buffer_bytes(&text), slice_bytes(file->text));
    buffer_close(&text);
    return is_same;
}

/* Ignores errors, which also make the creation of the file fail. */
static void make_parent_directories(const char *path)
{
    char *copy = alloc_string(path);
    for (char *slash = strchr(copy + 1, '/'); slash != NULL; slash = strchr(slash + 1, '/')) {
        *slash = 0;
        mkdir(copy, 0777);
        *slash = '/';
    }
    free(copy);
}

/* Appends the absolute path at which tools can read the file. If an embedded file is not on the
 * disk, first writes a copy next to the tracefile. */
static enum err add_source_path(const struct coverage_file *file, const char *tracefile,
                                struct buffer *out, struct errmsg *errmsg)
{
    struct buffer path = {0};
    enum err e = ERR_OK;
    if (file->is_embedded && !is_in_working_directory(file)) {
        buffer_add_format(&path, "%s.sources/%s", tracefile, file->path);
        make_parent_directories(buffer_text(&path));
        e = scenario_file_write(buffer_text(&path), slice_bytes(file->text), errmsg);
    } else {
        buffer_add_format(&path, "%s", file->path);
    }
    char *absolute = realpath(buffer_text(&path), NULL);
    buffer_add_format(out, "%s", absolute != NULL ? absolute : buffer_text(&path));
    free(absolute);
    buffer_close(&path);
    return e;
}

static enum err add_record(const struct listing *l, const char *tracefile, struct buffer *out,
                           struct errmsg *errmsg)
{
    buffer_add_format(out, "TN:\nSF:");
    enum err e = add_source_path(l->file, tracefile, out, errmsg);
    buffer_add_u8(out, '\n');
    for (uint32_t i = 0; i < l->file->lines_count; i++) {
        if (l->is_executable[i]) {
            buffer_add_format(out, "DA:%u,%" PRIu64 "\n", i + 1, l->file->counts[i]);
        }
    }
    struct totals n = count_lines(l);
    buffer_add_format(out, "LF:%u\nLH:%u\nend_of_record\n", n.executable, n.ran);
    return e;
}

/* The user's files come first. */
static int compare_listings(const void *a, const void *b)
{
    const struct coverage_file *x = ((const struct listing *)a)->file;
    const struct coverage_file *y = ((const struct listing *)b)->file;
    if (x->is_embedded != y->is_embedded) {
        return x->is_embedded ? 1 : -1;
    }
    return strcmp(x->path, y->path);
}

/* Returns the sorted listings of the files that have executable lines. */
static struct listing *list_files(const struct coverage *c, size_t *count)
{
    struct listing *listings = NULL;
    const struct coverage_file *file;
    *count = 0;
    SLIST_FOREACH (file, &c->files, link) {
        struct listing l = list_lines(file);
        if (count_lines(&l).executable == 0) {
            free(l.is_executable);
            continue;
        }
        listings = alloc_resize(listings, *count + 1, sizeof *listings);
        listings[(*count)++] = l;
    }
    if (listings != NULL) {
        qsort(listings, *count, sizeof *listings, compare_listings);
    }
    return listings;
}

enum err line_coverage_write(const struct coverage *c, const char *path, struct buffer *summary,
                             struct errmsg *errmsg)
{
    size_t count;
    struct listing *listings = list_files(c, &count);
    struct buffer records = {0};
    enum err e = ERR_OK;
    for (size_t i = 0; i < count && e == ERR_OK; i++) {
        /* A path is listed twice only if the runs have seen different texts. */
        if (i > 0 && compare_listings(&listings[i - 1], &listings[i]) == 0) {
            e = err_format(errmsg, ERR_CONFLICT,
                           "cannot report coverage: %s changed during the tests; run them again",
                           listings[i].file->path);
        } else {
            e = add_record(&listings[i], path, &records, errmsg);
        }
    }
    if (e == ERR_OK) {
        e = scenario_file_write(path, buffer_bytes(&records), errmsg);
    }
    if (e == ERR_OK) {
        add_summary(listings, count, summary);
    }
    for (size_t i = 0; i < count; i++) {
        free(listings[i].is_executable);
    }
    free(listings);
    buffer_close(&records);
    return e;
}
