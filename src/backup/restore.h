/* Creates a new single-member cluster from a backup, or from one node's data after permanent quorum
 * loss. The functions block, and no node may be running in the directory.
 *
 * The cluster gets a new ID so that old members are rejected. Its log starts 2^40 entries ahead,
 * plus an amount that grows with the age of the state. Fencing tokens and versions are log indexes,
 * so they must not repeat any issued by the lost members or after an earlier restore.
 *
 *   1. Raise the term.
 *   2. Write a snapshot for the new cluster.
 *   3. Replace the directory's identity.
 *
 * When restoring a backup, a marker file named "restoring" prevents startup until after step 3.
 * A damaged log is salvaged before step 1 (store/salvage.h), under a marker named "salvaging".
 *
 * After a crash before step 3, repeat the call; the snapshot's cluster ID prevents startup until
 * then. After step 3, the next start resets the log to follow the snapshot. */
#ifndef MK_BACKUP_RESTORE_H
#define MK_BACKUP_RESTORE_H

#include "backup/review.h"
#include "port/clock.h"
#include "port/entropy.h"
#include "port/fs.h"
#include "store/snapshot/reader.h"
#include "wire/membership.h"

/* Allows thousands of restores before indexes exceed 2^53, the JSON limit. */
#define RESTORE_INDEX_GAP      (UINT64_C(1) << 40)
#define RESTORE_ENTRIES_PER_MS (UINT64_C(1) << 10) /* Exceeds any real write rate. */
/* Assumes that the lost members were at most about a million terms ahead. */
#define RESTORE_TERM_GAP (UINT64_C(1) << 20)

struct restore_env {
    const struct fs_port *fs; /* Data directory. */
    const struct entropy_port *entropy;
    const struct clock_port *clock;
    uint64_t segment_bytes; /* 0 uses the store's default. */
};

/* The only member of the new cluster. */
struct restore_member {
    const char *cluster;
    const char *name;
    const char *address; /* Peer address. */
    const uint8_t *key;  /* as in struct node_options */
};

/* Restores a newly opened backup into a new directory and fills in review, which the caller must
 * close. Errors: EXISTS (directory in use), LOCKED, CORRUPT, VERSION, IO, NO_SPACE. */
enum err restore_from_backup(const struct restore_env *env, const struct restore_member *self,
                             struct snapshot_reader *backup, struct restore_review *review,
                             struct errmsg *errmsg);

/* Summary of a stopped node's data directory. */
struct survivor {
    char cluster[MEMBER_NAME_MAX + 1];
    char name[MEMBER_NAME_MAX + 1];
    uint64_t cluster_id;
    uint64_t node_id;
    uint8_t uuid[STORE_UUID_BYTES];
    struct store_pos last;     /* Last log entry that a recovery would keep. */
    struct store_pos snapshot; /* Latest valid snapshot, or {0, 0}. */
    int64_t wall_ms;           /* Timestamp of the last entry. */
    struct membership members;
    struct errmsg damage;   /* Description of a damaged file, or empty. */
    uint64_t reached_index; /* With damage: an index that the log is known to have reached. */
    uint64_t reached_term;  /* With damage: the highest term found. */
};

static inline bool survivor_is_damaged(const struct survivor *s)
{
    return s->damage.text[0] != 0;
}

/* Inspects a data directory without modifying it. Errors: NOT_FOUND, CORRUPT, VERSION, IO. */
enum err restore_inspect(const struct restore_env *env, struct survivor *out,
                         struct errmsg *errmsg);
/* Creates the cluster in place from the surviving node's entire log, and fills in review, which the
 * caller must close. Errors: LOCKED (node is running), STUCK (an entry cannot be applied); see also
 * restore_inspect(). */
enum err restore_from_survivor(const struct restore_env *env, const struct survivor *source,
                               struct restore_review *review, struct errmsg *errmsg);

#endif
