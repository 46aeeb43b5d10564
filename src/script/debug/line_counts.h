/* Attributes the lines that an app runs to the files in script_options.coverage. */
#ifndef MK_SCRIPT_DEBUG_LINE_COUNTS_H
#define MK_SCRIPT_DEBUG_LINE_COUNTS_H

#include <lua.h>
#include <sys/queue.h>

struct app;

/* The chunks that the app has run, most recent first. Empty if zeroed. */
SLIST_HEAD(line_counts, counted_chunk);

/* Handles a line event. The host must have a coverage collection. Stack: [-0, +0]. */
void line_counts_add(lua_State *L, lua_Debug *ar);
/* Adds a file that the app has read but will not run itself, such as a state machine. Has no effect
 * without a coverage collection. */
void line_counts_add_file(const struct app *app, const char *path);
void line_counts_close(struct line_counts *chunks);

#endif
