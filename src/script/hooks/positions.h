/* Positions of the commit hooks that an app registers while it starts or applies settings. A position
 * outlives its hook, so that the same hook resumes there with the next settings, in the next
 * generation of the app or in the next node process.
 *
 * A hook resumes at the position with its name and filter. All other hooks, which include the unnamed
 * ones, resume at the oldest of the remaining positions. That can repeat entries but skips none.
 *
 * A position that the running version does not use is retired: it is ignored until a hook with the
 * same name or ordinal and the same filter returns, as it does in a rollback.
 *
 * The app manager saves the positions and decides when to retire them; see
 * lua/moonkeeper/apps/manager/positions.lua. Without a manager, they last as long as the host. */
#ifndef MK_SCRIPT_HOOKS_POSITIONS_H
#define MK_SCRIPT_HOOKS_POSITIONS_H

#include <sys/queue.h>

#include "script/hooks/commit_filter.h"
#include "script/hooks/failures.h"
#include "script/hooks/gaps.h"

struct app;
struct hook;

struct position {
    char app[SCRIPT_NAME_MAX];
    char name[SCRIPT_NAME_MAX]; /* empty for an unnamed hook */
    uint32_t ordinal;           /* among the unnamed hooks with this filter, from 1; otherwise 0 */
    struct commit_filter filter;
    bool is_legacy;      /* release 0.5 has saved it, without the version and the complete filter */
    uint64_t version;    /* highest version of a deployed app that has used it */
    uint64_t app_serial; /* generation that has taken it, or 0 */
    struct hook *hook;   /* NULL while the position is idle */
    uint64_t next_index; /* valid while it is idle */
    struct hook_failures failures; /* failures of a hook removed by new settings; not saved */
    bool is_retired;
    uint64_t exported_index; /* next_index in the last export, or 0 */
    bool awaits_save;        /* no attempt has been made to save it */
    TAILQ_ENTRY(position) link;
};

struct positions {
    TAILQ_HEAD(, position) list;
    struct gaps gaps;
    bool has_deliveries; /* a hook has handled an entry or a gap since the last export */
    bool awaits_import;  /* the app manager has yet to read the saved positions */
};

/* Where the hooks of an app's newest version resume if they do not take a position by name. */
struct resumption {
    uint64_t index;          /* UINT64_MAX if no position remains for them */
    bool is_planned;         /* index is up to date */
    uint64_t versions_count; /* versions that this generation has loaded or applied */
};

void positions_close(struct positions *positions);
/* Brings next_index and version up to date with the position's hook, if it has one. */
void position_update_from_hook(struct position *p);

/* Called when an app is loaded, and when it begins to apply settings. */
void positions_begin_version(struct app *app);
/* Called for a declared commit hook before it is listed. Assigns its ordinal. */
void positions_declare(struct hook *hook);
/* Leaves the position of a hook removed by new settings to the hooks of those settings, as if
 * it belonged to an earlier generation. The hook must no longer be listed. */
void positions_hand_over(struct hook *hook);

/* Connects a subscribed hook with its position, and moves its cursor there, unless that has been
 * done. Returns false if the hook may not be called yet, in which case it will be woken. */
bool positions_attach(struct hook *hook);
/* Makes the hook's position idle, if it has one. */
void positions_detach(struct hook *hook);
/* Detaches all hooks of an app, including removed ones. */
void positions_detach_app(const struct app *app);
/* Returns true if a crash would make the node forget a new hook of the app. */
bool positions_await_save(const struct app *app);
/* Retires the idle positions of an app. Deletes the positions that only versions before
 * oldest_version have used, and the positions whose hook the running script has removed. Returns
 * false, and does nothing, if one of the app's hooks has yet to be attached. */
bool positions_retire(struct script_host *host, const char *name, uint64_t oldest_version);

/* Appends the contents of the file. Unless is_exact is set, the indexes may remain as in the last
 * export if the hooks have only passed entries that they do not receive. */
void positions_export(struct script_host *host, bool is_exact, struct buffer *out);
/* Reports the end of an attempt to save the last export. */
void positions_on_saved(struct script_host *host);
/* Loads the contents of the file, which are empty if there is none. Errors: INVALID, TRUNCATED,
 * TOO_LARGE, VERSION. */
enum err positions_import(struct script_host *host, struct bytes saved);

#endif
