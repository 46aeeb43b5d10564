/* Line coverage of a test suite. Each run collects counts in its own process (lua/coverage.h), and
 * the runner adds them up and reports them. */
#ifndef MK_SCENARIO_LINE_COVERAGE_H
#define MK_SCENARIO_LINE_COVERAGE_H

#include "base/err.h"
#include "lua/coverage.h"

enum line_coverage_scope {
    LINE_COVERAGE_OFF,
    LINE_COVERAGE_SCRIPTS, /* the user's files and the bundled scripts that the tests load */
    LINE_COVERAGE_BUILTIN, /* also the Lua library, app manager and built-in state machines */
};

/* Returns the collection for one run, or NULL for LINE_COVERAGE_OFF. */
struct coverage *line_coverage_begin(enum line_coverage_scope scope);
/* Appends the serialized counts, with absolute paths, and frees the collection. Accepts NULL. */
void line_coverage_finish_take(struct coverage *c, struct buffer *out);
/* Adds the output of line_coverage_finish_take() to *sum. Accepts empty data. */
void line_coverage_merge(struct coverage *sum, struct bytes data);

/* Writes an lcov tracefile (see geninfo(1)), and appends a table of the lines that never ran to
 * summary. Tools need to read the sources, so an embedded file is copied to the directory
 * "PATH.sources" unless the working directory is a source tree that contains it.
 * Errors: CONFLICT (a file changed between two runs), and those of open(2) and write(2). */
enum err line_coverage_write(const struct coverage *c, const char *path, struct buffer *summary,
                             struct errmsg *errmsg);

#endif
