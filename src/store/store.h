/* Persistent storage for a node's write-ahead log, term, vote and identity.
 *
 * The event loop queues writes, the disk thread executes them, and options.durable reports their
 * completion. Only store_open() and store_join() block.
 *
 * Group commit: writes accumulate while a batch is being synced and then form the next batch. Batch
 * n+1 is written only after batch n is synced, so its presence on disk proves that batch n was
 * durable.
 *
 * After a write or sync fails, options.failed is called once and no more writes complete. A failed
 * sync is never retried, because the retry could succeed despite data loss. A full disk or a
 * missing data directory is not fatal; see store_accepts_entries(). Neither is a lack of file
 * descriptors or memory, which defers the write until store_poll().
 *
 * Call all functions from the event loop. Only store_open() invokes callbacks synchronously.
 * Callbacks may call any store function except store_close(). */
#ifndef MK_STORE_STORE_H
#define MK_STORE_STORE_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"
#include "base/log.h"
#include "port/entropy.h"
#include "port/executor.h"
#include "port/fs.h"

struct store;
struct store_snapshot; /* snapshot.h */

enum {
    STORE_UUID_BYTES = 16,
    STORE_NAME_BYTES = 64,
    STORE_ENTRY_BYTES_MAX = 64 << 20, /* Larger bodies on disk indicate corruption. */
};

/* Log position. {0, 0} precedes the first entry. */
struct store_pos {
    uint64_t index;
    uint64_t term;
};

/* Identity of a data directory. */
struct store_identity {
    uint64_t node_id; /* Generated with the directory. */
    char node_name[STORE_NAME_BYTES];
    uint8_t uuid[STORE_UUID_BYTES]; /* Also stored in each segment header. */
    uint64_t cluster_id;            /* 0 before the node joins a cluster. */
    char cluster_name[STORE_NAME_BYTES];
    struct buffer bootstrap; /* Opaque bootstrap data. */
    struct buffer roster;    /* Members at the time of joining; opaque here. May be empty. */
};

struct store_options {
    const struct fs_port *fs; /* opened on the data directory */
    const struct executor_port *disk;
    const struct entropy_port *entropy;
    const struct log *log;  /* may be NULL */
    uint64_t segment_bytes; /* 0: 8 MiB. Rounded up to whole pages. */
    /* Expected names. NULL accepts any name. */
    const char *cluster_name;
    const char *node_name;
    /* For a new directory. See struct store_identity. */
    uint64_t node_id;
    uint64_t cluster_id;
    struct bytes bootstrap;

    void *ctx; /* Passed to the callbacks. */
    /* Called first during store_open(), with the borrowed identity. Optional. */
    void (*identity)(void *ctx, const struct store_identity *identity);
    /* If a snapshot exists, these callbacks run next: one for the header, one for each pair in key
     * order, and one at the end. The snapshot argument has the same lifetime as the result of
     * store_snapshot(). An error aborts store_open(). Set all three callbacks, or set none to
     * disable snapshots. */
    enum err (*snapshot)(void *ctx, const struct store_snapshot *snapshot, struct errmsg *errmsg);
    enum err (*pair)(void *ctx, struct bytes key, struct bytes value);
    enum err (*snapshot_end)(void *ctx, struct errmsg *errmsg);
    /* Called last, for each entry from base.index + 1 on, after *recovered has been filled in. The
     * entries may overlap the snapshot. body is borrowed. Optional. */
    void (*entry)(void *ctx, uint64_t index, uint64_t term, struct slice body);
    /* Reports that all writes through write_seq are durable. last is that write's final entry, or
     * {0, 0}. */
    void (*durable)(void *ctx, uint64_t write_seq, struct store_pos last);
    /* Called once on a fatal disk error. */
    void (*failed)(void *ctx, enum err err, const struct errmsg *errmsg);
};

struct store_recovered {
    bool fresh; /* The directory was empty, so no promises can exist. */
    uint64_t term;
    uint64_t vote;         /* 0 if none. */
    struct store_pos base; /* Last compacted entry, or {0, 0}. */
    struct store_pos last; /* the last entry; base if there is none */
    /* An entry that was committed shortly before the last process ended, or {0, 0}. The log may no
     * longer contain it. */
    struct store_pos committed;
    /* The watermark has been damaged or missing since the node last caught up, so `committed` can
     * be of any age. */
    bool is_commit_lost;
    /* Snapshot position, or {0, 0}. It lies between base and last and matches the log's term at
     * that index. */
    struct store_pos snapshot;
    /* Partially received snapshot, or {0, 0}. store_receive() can resume at incoming_bytes. */
    struct store_pos incoming;
    uint64_t incoming_bytes;
};

/* Opens or creates a store: locks the directory, checks its identity, recovers the log and syncs
 * it. Blocks. options is copied, but the objects it points to must outlive the store.
 *
 * Errors:
 *   ERR_LOCKED         in use by another process
 *   ERR_WRONG_CLUSTER  cluster name mismatch
 *   ERR_WRONG_NODE     node name mismatch
 *   ERR_CORRUPT        corruption other than a torn final write; no files are changed
 *   ERR_INVALID        the log directory contains an unknown file
 *   ERR_VERSION        unsupported format
 *   ERR_IO, ERR_NO_SPACE */
enum err store_open(const struct store_options *options, struct store **out,
                    struct store_recovered *recovered, struct errmsg *errmsg);

/* Frees the store and releases its lock. The executor must have stopped, unless the store is idle,
 * as it is after store_open(). Pending writes are silently dropped. Accepts NULL. */
void store_close(struct store *s);

/* ---- writing -------------------------------------------------------------------------------- */

struct store_entry {
    uint64_t term;
    struct slice body;
};

/* A write stores the term and vote, then the truncation, then the entries. A crash may leave any
 * prefix of this sequence. */
struct store_write {
    uint64_t write_seq; /* Assigned by the caller; must increase. */
    bool hard_state;    /* the term and vote fields are valid */
    uint64_t term;
    uint64_t vote;
    uint64_t truncate_from; /* First index to remove, above the base; 0 for none. */
    uint64_t lo;            /* Index of entries[0], which must continue the log. */
    uint32_t count;
    const struct store_entry *entries; /* the store takes its own references */
};

/* Queues a write without blocking. The result is reported through `durable` or `failed`. If the
 * disk is full, the write waits for space. */
void store_write(struct store *s, const struct store_write *write);

/* While corked, the store queues writes without starting a batch. */
void store_cork(struct store *s, bool on);

/* Returns false while the disk is full or store_probe_error() reports an error, in which case the
 * caller must reject new entries. One segment is reserved for queued writes and for the term and
 * vote. */
bool store_accepts_entries(const struct store *s);

/* Sets the expected size of the next snapshot. The disk counts as full before the log takes that
 * space, because the log cannot be compacted without a snapshot. */
void store_reserve(struct store *s, uint64_t snapshot_bytes);
/* Returns true if the disk is full or nearly so, in which case the caller should compact as much of
 * the log as it can. */
bool store_is_space_low(const struct store *s);
/* Returns the size of a segment, which is the unit in which compaction frees space. */
uint64_t store_segment_bytes(const struct store *s);

/* Retries deferred work and checks for free space. Call it about once per second. */
void store_poll(struct store *s);

/* A committed entry, which the watermark (watermark.h) preserves for store_recovered.committed. */
struct store_commit {
    struct store_pos entry; /* Must be durable. {0, 0} if none is known. */
    uint64_t current_term;  /* Term in which the node knows that the entry is committed. */
    bool has_caught_up;     /* No earlier process knew of a later committed entry. */
};

/* Starts checking that the data directory exists and is writable, unless a probe is running. The
 * probe also advances the watermark, and syncs it if the log has been idle since the previous probe.
 * Recovery detects the loss of any write that precedes the watermark. */
void store_probe(struct store *s, struct store_commit commit);
/* Returns true if the latest probe syncs a watermark that covers this committed entry. */
bool store_has_synced_commit(const struct store *s, uint64_t index);
/* Queues the last update of the watermark before a clean stop. Call it at most once. */
void store_record_stop(struct store *s, struct store_commit commit);
/* Returns the error that the last completed probe found, or NULL. A write that finds the data
 * directory missing also sets this error. */
const char *store_probe_error(const struct store *s);

/* Returns true if no operations are queued or running. */
bool store_idle(const struct store *s);

/* ---- reading -------------------------------------------------------------------------------- */

/* Request to read the entries [lo, hi). The caller must zero-initialize it and keep it alive until
 * done() is called. */
struct store_read {
    uint64_t lo, hi;
    size_t bytes_max;                   /* Soft limit; at least one entry is returned. */
    void (*done)(struct store_read *r); /* Runs on the event loop. */
    void *ctx;

    /* Result, valid until store_read_close(). The read returns count entries starting at lo. It
     * stops early at bytes_max, a segment boundary or the end of the written log, so count may be
     * 0. Errors: ERR_NOT_FOUND (compacted), ERR_CORRUPT, ERR_IO; see also damage.h.
     *
     * A concurrent truncation may have replaced the entries. Use an entry only if its term still
     * matches the caller's log. */
    enum err err;
    struct errmsg errmsg;
    uint32_t count;
    struct store_entry *entries; /* slices of one block */

    struct executor_job job; /* Private. */
    struct store *store;
    uint64_t failed_sequence; /* Segment that could not be read, or 0. */
};

/* Starts a read. done() is always called asynchronously. */
void store_read(struct store *s, struct store_read *read);
/* Frees the result; the struct may be used again. */
void store_read_close(struct store_read *read);

/* ---- compaction ----------------------------------------------------------------------------- */

/* Discards the entries up to and including upto, which must be durable and covered by a durable
 * snapshot. Does nothing if upto is already compacted. Obsolete segments are recycled in the
 * background. Works on a full disk, even if writes are waiting for space. */
void store_compact(struct store *s, struct store_pos upto);

/* ---- identity ------------------------------------------------------------------------------- */

const struct store_identity *store_identity(const struct store *s);
/* Records that the node has joined a cluster. The directory must not already belong to a cluster.
 * Copies the cluster ID, initial members, roster and any nonempty names from joined, and blocks
 * until they are durable. Errors: ERR_IO, ERR_NO_SPACE. */
enum err store_join(struct store *s, const struct store_identity *joined, struct errmsg *errmsg);

/* ---- Status ---------------------------------------------------------------------------------- */

struct store_status {
    uint64_t batches;        /* Batches synced since startup. */
    uint64_t writes;         /* Writes in those batches. */
    uint64_t bytes;          /* On-disk size of those batches. */
    uint64_t queued_writes;  /* not yet durable */
    uint64_t segments;       /* Excludes spares. */
    uint64_t spares;         /* ready for use */
    uint64_t log_bytes;      /* Size of the uncompacted log. */
    uint64_t probes;         /* Probes completed since startup. */
    uint64_t free_bytes;     /* At the last probe or maintenance step; UINT64_MAX if unknown. */
    uint64_t capacity_bytes; /* Size of the file system at the last probe; 0 if unknown. */
    uint64_t free_inodes;    /* At the last probe, if any; UINT64_MAX if unknown. */
    bool probing;            /* A probe is running. */
    bool full;               /* See store_accepts_entries(). */
    bool failed;             /* options.failed has been called. */
};

void store_status(const struct store *s, struct store_status *out);

#endif
