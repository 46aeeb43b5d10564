/* Snapshot files: saving, sending, receiving, loading and installing.
 *
 *   store_save()        writes a state root as the current snapshot
 *   store_read_chunk()  reads part of a pinned snapshot for sending
 *   store_receive()     stores a chunk from another node
 *   store_load()        reads key-value pairs block by block
 *   store_install()     publishes a received snapshot and resets the log
 *
 * Snapshots at the same index are byte-identical on all nodes, so a transfer can resume from a
 * different node.
 *
 * Work runs on the disk thread as a sequence of short jobs, so a log write waits for at most one
 * job.
 *
 * Call all functions from the event loop. The caller owns the request structs, which must be
 * zero-initialized and kept alive until done() is called. done() is always asynchronous and reports
 * ERR_IO after a disk failure.
 *
 * If the store was opened without options.snapshot, only store_snapshot() may be called. */
#ifndef MK_STORE_SNAPSHOT_SNAPSHOT_H
#define MK_STORE_SNAPSHOT_SNAPSHOT_H

#include "state/state.h"
#include "store/store.h"

enum { STORE_META_BYTES_MAX = 5 << 20 };

/* Snapshot header information. */
struct store_snapshot {
    struct store_pos last;  /* Last entry included. */
    uint64_t bytes;         /* File size. */
    uint64_t pairs;         /* Number of key-value pairs. */
    struct state_hash hash; /* See state_hash(). */
    struct bytes meta;      /* Opaque node metadata. */
};

/* Returns the current snapshot. If there is none, the `last` field is {0, 0}. The result is valid
 * until the next save or install completes. */
const struct store_snapshot *store_snapshot(const struct store *s);

/* ---- saving --------------------------------------------------------------------------------- */

/* The node's recent changes. They differ between nodes, so they are kept in a separate file. */
struct store_changes {
    struct slice *pieces; /* Opaque; each is at most STORE_ENTRY_BYTES_MAX. */
    size_t count;
};

struct store_save {
    struct store_pos last; /* Must be committed and already passed to store_write(). */
    struct bytes meta;     /* Copied; at most STORE_META_BYTES_MAX. */
    /* The state, which must remain valid until done(). NULL saves only the changes. */
    const struct state_snapshot *root;
    /* Optional changes up to `last`, which must remain valid until done(). They are saved before
     * the snapshot. If there is no space for them, a warning is logged and the save continues. */
    struct store_changes changes;
    void (*done)(struct store_save *save);
    void *ctx;

    /* Result. On success, the snapshot is durable and the old one is removed once unpinned. Errors:
     * ERR_EXISTS (the current snapshot is newer, or as new and undamaged), ERR_NO_SPACE (retry
     * later), ERR_NOT_FOUND (the directory is missing), ERR_CANCELED, ERR_IO. */
    enum err err;
    struct errmsg errmsg;
};

/* Starts a save. Only one may be in progress; see store_saving(). */
void store_save(struct store *s, struct store_save *save);
bool store_saving(const struct store *s);

/* Cancels any save or verification at its next step. The current snapshot is unaffected. */
void store_cancel(struct store *s);

/* Passes each piece of the saved changes to a callback, and stops at the first error. The changes
 * can extend beyond the current snapshot. Blocks, so call it before the event loop starts. Errors:
 * ERR_NOT_FOUND (no changes reach the current snapshot), ERR_CORRUPT, ERR_VERSION, ERR_IO. */
enum err store_read_changes(struct store *s, enum err (*piece)(void *ctx, struct bytes piece),
                            void *ctx, struct errmsg *errmsg);

/* ---- sending -------------------------------------------------------------------------------- */

/* Pins the current snapshot so that its file survives until the matching store_unpin(). Returns
 * NULL if there is no snapshot. */
const struct store_snapshot *store_pin(struct store *s);
void store_unpin(struct store *s, const struct store_snapshot *held);

struct store_read_chunk {
    const struct store_snapshot *held; /* Result of store_pin(). */
    uint64_t offset_bytes;             /* <= held->bytes */
    size_t bytes_max;                  /* > 0 */
    void (*done)(struct store_read_chunk *chunk);
    void *ctx;

    /* Result. The caller must close bytes. Errors: ERR_CORRUPT, ERR_IO. */
    enum err err;
    struct errmsg errmsg;
    struct slice bytes;
    bool end; /* This is the final chunk. */

    struct executor_job job; /* Private. */
    struct store *store;
};

/* Starts reading a chunk. The snapshot must remain pinned until done() is called. */
void store_read_chunk(struct store *s, struct store_read_chunk *chunk);

/* ---- receiving ------------------------------------------------------------------------------ */

struct store_receive {
    struct store_pos last; /* Identifies the snapshot. */
    uint64_t offset_bytes; /* 0 discards any partial transfer. */
    struct slice bytes;    /* Must remain valid until done(). */
    bool end;              /* Final chunk; triggers verification. */
    void (*done)(struct store_receive *chunk);
    void *ctx;

    /* Result. Success for the final chunk means that the snapshot is verified and durable; see
     * store_incoming(). A partial transfer may survive a restart; see store_recovered.incoming.
     *
     * Errors: ERR_INVALID (out-of-order chunk), ERR_BUSY (verification or installation in
     * progress), ERR_CANCELED, ERR_IO. ERR_CORRUPT, ERR_VERSION, ERR_WRONG_CLUSTER, ERR_NO_SPACE
     * and ERR_NOT_FOUND (the directory is missing) also discard the transfer. */
    enum err err;
    struct errmsg errmsg;

    struct executor_job job; /* Private. */
    struct store *store;
};

/* Stores a chunk. Multiple chunks may be in flight. */
void store_receive(struct store *s, struct store_receive *chunk);
/* Returns the verified incoming snapshot, or NULL. Valid until it is installed or dropped. */
const struct store_snapshot *store_incoming(const struct store *s);
/* Discards the incoming snapshot, which must exist. */
void store_drop_incoming(struct store *s);

/* ---- loading -------------------------------------------------------------------------------- */

/* Sequential snapshot read. Call store_load() to request a block. After done(), consume the block
 * with store_load_pair() and request the next one. Call store_load_close() when end or err is
 * set. */
struct store_load {
    bool incoming; /* Read the incoming snapshot instead of pinning the current one. */
    void (*done)(struct store_load *load);
    void *ctx;

    /* Result. On success, a block is available unless end is set. Errors: ERR_CORRUPT, ERR_IO. */
    enum err err;
    struct errmsg errmsg;
    bool end;

    struct store_load_state *state; /* Private. */
    struct executor_job job;
    struct store *store;
};

/* Requests the next block. */
void store_load(struct store *s, struct store_load *load);
/* Gets the next pair, which is valid until the next store_load(). Returns false at the end of the
 * block. */
bool store_load_pair(struct store_load *load, struct bytes *key, struct bytes *value);
/* Must not be called while a read is in progress. Accepts a zeroed object. */
void store_load_close(struct store_load *load);

/* ---- installing ----------------------------------------------------------------------------- */

struct store_install {
    void (*done)(struct store_install *install);
    void *ctx;

    /* Result. On success, the snapshot is durable and the log is empty. The term and vote are
     * unchanged. Errors: ERR_IO. */
    enum err err;
    struct errmsg errmsg;
};

/* Makes the incoming snapshot current and restarts the log after it. The operation is ordered with
 * store_write() calls and, like them, waits while the disk is full. */
void store_install(struct store *s, struct store_install *install);

#endif
