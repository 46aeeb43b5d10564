/* Counts how often each line of Lua source runs, for `moonkeeper test --coverage`.
 *
 * All nodes of a simulation share one collection, which outlives their processes. The two Lua
 * runtimes add LUA_MASKLINE to their count hooks. They never add instructions or allocate in a Lua
 * state to do so, and a run therefore has the same trace with and without coverage.
 *
 * Deployed apps and state machines reach a node as text without a usable path. They are attributed
 * to a file that was added earlier and has the same contents. */
#ifndef MK_LUA_COVERAGE_H
#define MK_LUA_COVERAGE_H

#include <sys/queue.h>

#include "base/bytes.h"

struct coverage_file {
    /* A path in the file system or, for an embedded file, in moonkeeper's source tree. */
    char *path;
    bool is_embedded;
    struct slice text;
    uint64_t *counts; /* line i is at [i - 1] */
    uint32_t lines_count;
    SLIST_ENTRY(coverage_file) link;
};

/* A zero-initialized collection is empty. */
struct coverage {
    SLIST_HEAD(, coverage_file) files; /* most recently added first */
};

void coverage_close(struct coverage *c);

/* Adds a file, unless the same path has been added with the same text. The result is valid until
 * coverage_close(). */
struct coverage_file *coverage_add(struct coverage *c, const char *path, bool is_embedded,
                                   struct bytes text);
/* Returns the file with this text, or NULL. Among several, prefers those with the same base name as
 * `name`, and then the most recently added one. */
struct coverage_file *coverage_find(const struct coverage *c, struct bytes text, const char *name);

/* Counts one execution of a 1-based line. */
static inline void coverage_count(struct coverage_file *file, int line)
{
    if (line >= 1 && (uint32_t)line <= file->lines_count) {
        file->counts[line - 1]++;
    }
}

/* Removes the first line and its terminator from *text, and returns the line. Like Lua's compiler,
 * accepts "\n", "\r", "\r\n" and "\n\r". */
struct bytes coverage_next_line(struct bytes *text);

#endif
