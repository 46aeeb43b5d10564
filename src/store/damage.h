/* Finds damage to the files of an open store, and replaces the damaged files.
 *
 * Every failed read marks its file as damaged, whether it was made for a caller, by the probe or by a
 * scrub. The mark remains until the file has been replaced:
 *
 *   identity, key  store_repair() rewrites the file from memory.
 *   snapshot       The caller saves a snapshot, which may have the same index.
 *   segment        store_repair() starts a new segment, and the caller compacts the log.
 *
 * Raft permits each of these steps at any time, so a crash leaves either the old damage or a valid
 * directory. Call all functions from the event loop. */
#ifndef MK_STORE_DAMAGE_H
#define MK_STORE_DAMAGE_H

#include "store/store.h"

struct store_damage {
    uint64_t findings;   /* Number of times since startup that a file was marked. */
    struct errmsg cause; /* Description of the last finding. */
    bool in_vital_files; /* The identity or the key; see vital_files.h. */
    bool in_snapshot;    /* The current snapshot. */
    bool in_log;
    /* Index up to which the log must be compacted. 0 until store_repair() has taken effect. */
    uint64_t compact_index;
};

/* Returns the current marks. The result is valid for the lifetime of the store. */
const struct store_damage *store_damage(const struct store *s);

static inline bool store_is_damaged(const struct store *s)
{
    const struct store_damage *damage = store_damage(s);
    return damage->in_vital_files || damage->in_snapshot || damage->in_log;
}

/* Starts the store's part of the repair. Call it periodically while the store is damaged. */
void store_repair(struct store *s);

/* Result of one step of a scrub. */
struct store_scrubbed {
    uint64_t bytes; /* Amount verified in this step. */
    bool is_last;   /* The scrub is complete, and the next step starts another. */
};

/* Verifies up to about 1 MiB of the files, bypassing the page cache. Calls done() asynchronously.
 * Only one step may run at a time. */
void store_scrub(struct store *s, void (*done)(void *ctx, struct store_scrubbed step), void *ctx);

#endif
