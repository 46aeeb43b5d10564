/* Positions of the commit hooks that an app registers while it starts. A position outlives its hook,
 * so that the same hook resumes there in the next generation of the app or the next node process.
 *
 * A named hook is identified by its name. An unnamed one is identified by its filter and by its
 * order among the unnamed hooks with that filter. If a new version changes their number or moves the
 * text of one to another place in that order, they resume at the oldest position that may be theirs,
 * which can repeat entries but loses none.
 *
 * The app manager saves the positions and decides when to forget them; see
 * lua/moonkeeper/apps/positions.lua. Without a manager, they last as long as the host. */
#ifndef MK_SCRIPT_HOOKS_POSITIONS_H
#define MK_SCRIPT_HOOKS_POSITIONS_H

#include <lua.h>
#include <sys/queue.h>

#include "script/hooks/commit_filter.h"

struct app;
struct hook;

/* Inclusive log indexes. The range is empty if `last` is 0. */
struct commit_range {
    uint64_t first, last;
};

struct position {
    char app[SCRIPT_NAME_MAX];
    char name[SCRIPT_NAME_MAX];  /* empty for an unnamed hook */
    uint32_t ordinal;            /* of an unnamed hook, from 1; otherwise 0 */
    struct commit_filter filter; /* of an unnamed hook */
    uint64_t text_hash;          /* of an unnamed hook; see positions_hash_text() */
    struct hook *hook;           /* NULL while the position is idle */
    uint64_t next_index;         /* this field and the next are valid while it is idle */
    struct commit_range lost;
    bool is_uncertain;       /* the order of the unnamed hooks with this filter cannot be trusted */
    uint64_t exported_index; /* next_index in the last export, or 0 */
    uint64_t saved_index;    /* next_index on disk, or 0 */
    bool awaits_save;        /* no attempt has been made to save it */
    TAILQ_ENTRY(position) link;
};

struct positions {
    TAILQ_HEAD(, position) list;
    bool awaits_import; /* the app manager has yet to read the saved positions */
};

void positions_close(struct positions *positions);

/* Returns a hash of the source lines that register the hook and that define its function. The hook is
 * on top of the stack. Stack: [-0, +0]. */
uint64_t positions_hash_text(lua_State *L, const struct hook *hook);

/* Connects a subscribed hook with its position, and moves its cursor there, unless that has been
 * done. Returns false if the hook may not be called yet, in which case it will be woken. */
bool positions_attach(struct hook *hook);
/* Makes the hook's position idle, if it has one. */
void positions_detach(struct hook *hook);
/* Detaches all hooks of an app, including removed ones. */
void positions_detach_app(const struct app *app);
/* Returns true if a crash would make the node forget a new hook of the app. */
bool positions_await_save(const struct app *app);
/* Deletes the idle positions of an app, unless one of its hooks has yet to be attached. */
void positions_forget(struct script_host *host, const char *app);
/* Returns the first log index at which a hook could have to resume, or UINT64_MAX. */
uint64_t positions_first_needed(const struct script_host *host);

/* Appends the contents of the file. */
void positions_export(struct script_host *host, struct buffer *out);
/* Reports the end of an attempt to save the last export. */
void positions_on_saved(struct script_host *host, bool has_succeeded);
/* Loads the contents of the file, which are empty if there is none. Errors: INVALID, TRUNCATED,
 * TOO_LARGE, VERSION. */
enum err positions_import(struct script_host *host, struct bytes saved);

#endif
