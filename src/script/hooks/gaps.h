/* Log entries that commit hooks have missed, and that no on_gap function has handled.
 *
 * Only an operator can confirm that the damage is repaired. A gap therefore belongs to the script
 * host, outlasts its hook and its app, and is saved with the positions (positions.h). */
#ifndef MK_SCRIPT_HOOKS_GAPS_H
#define MK_SCRIPT_HOOKS_GAPS_H

#include <stdint.h>

#include "script/script.h"

/* Inclusive log indexes. The range is empty if `last` is 0. */
struct commit_range {
    uint64_t first, last;
};

struct gap {
    char app[SCRIPT_NAME_MAX];
    char hook[SCRIPT_NAME_MAX];
    struct commit_range lost; /* spans everything that the hook has missed */
};

/* A zeroed list is empty. */
struct gaps {
    struct gap *at;
    uint32_t count;
};

/* Adds a gap, or widens the hook's existing gap. */
void gaps_add(struct gaps *all, const struct gap *gap);
/* Removes the gaps of an app that end at the index, and returns their number. Unless `hook` is empty,
 * it selects one hook. */
uint32_t gaps_remove(struct gaps *all, const char *app, uint64_t index, const char *hook);
/* Removes all gaps of an app that an operator has purged, and returns their number. */
uint32_t gaps_remove_app(struct gaps *all, const char *app);
void gaps_close(struct gaps *all);

#endif
