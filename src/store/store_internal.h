/* Private definitions of the store.
 *
 *   store.c             write queues and group commit
 *   open.c              opening and closing
 *   probe.c             checks of the data directory
 *   damage.c            damaged files and their replacement
 *   scrub.c             verification of the files
 *   snapshot/files.c    snapshot pinning and removal
 *   snapshot/save.c     saving a snapshot
 *   snapshot/send.c     reading chunks
 *   snapshot/receive.c  receiving chunks
 *   snapshot/load.c     reading key-value pairs
 *   snapshot/open.c     snapshot selection at startup
 *
 * A job's run() executes on the disk thread and accesses only the WAL and the job. All other state
 * belongs to the event loop. Most job structs begin with their executor_job, so that a callback can
 * cast its argument. To "publish" a snapshot is to give its file the final name durably. */
#ifndef MK_STORE_STORE_INTERNAL_H
#define MK_STORE_STORE_INTERNAL_H

#include <sys/queue.h>

#include "store/damage.h"
#include "store/snapshot/changes_file.h"
#include "store/snapshot/reader.h"
#include "store/snapshot/snapshot.h"
#include "store/snapshot/writer.h"
#include "store/store.h"
#include "store/vital_files.h"
#include "store/wal.h"

/* Ordered list of writes that holds references to their entry bodies. */
struct write_list {
    struct wal_write *writes;
    size_t count;
    size_t capacity;
    struct store_entry *entries; /* Entries of all writes, in order. */
    size_t entries_count;
    size_t entries_capacity;
};

/* WAL statistics copied for the event loop, which must not access the WAL directly. */
struct wal_summary {
    uint64_t segments;
    uint64_t spares;
    uint64_t log_bytes;
    uint64_t first_sequence;
    uint64_t condemned_index; /* See wal_index_condemned(). */
    enum wal_maintenance maintenance_needed;
};

/* Job result. */
struct store_job_outcome {
    enum err err;
    struct errmsg errmsg;
    bool is_directory_lost; /* err is the result of store_detect_lost_directory(). */
    struct wal_summary wal;
};

/* Writes a list to the log. One run writes one batch, so a list may take several runs. */
struct batch_job {
    struct executor_job job;
    struct store *store;
    bool running;
    struct write_list list;
    size_t next;    /* First write that is not yet durable. */
    size_t done;    /* Result: number of writes completed. */
    uint64_t bytes; /* Result: their on-disk size. */
    bool published; /* The snapshot for the pending log restart has been renamed. */
    struct store_job_outcome outcome;
};

/* Performs one step of wal_maintenance(). */
struct maintenance_job {
    struct executor_job job;
    struct store *store;
    bool running;
    struct store_pos compaction; /* Inputs; see struct wal. */
    uint64_t reserve_bytes;
    uint64_t condemned_sequence;
    uint64_t free_bytes; /* Result. */
    struct store_job_outcome outcome;
};

/* See store_probe(). */
struct probe_job {
    struct executor_job job;
    struct store *store;
    struct store_commit commit;
    uint64_t batches;                    /* status.batches when the probe started. */
    bool syncs;                          /* The log has been idle since the previous probe. */
    uint64_t free_bytes, capacity_bytes; /* Results. */
    uint64_t free_inodes;
    struct store_job_outcome outcome;
    uint64_t sequence; /* Result: the active segment, and whether it is still complete. */
    enum err segment_err;
    struct errmsg segment_errmsg;
    struct { /* The snapshot that was current when the probe started. */
        struct store_pos last;
        uint64_t bytes, generation;
        enum err err; /* Result: whether it is still complete. */
        struct errmsg errmsg;
    } snapshot;
    struct errmsg error; /* Event loop only: see store_probe_error(). */
};

/* See store_scrub(). The job keeps its position between the steps. */
struct scrub_job {
    struct executor_job job;
    struct store *store;
    bool running;
    void (*done)(void *ctx, struct store_scrubbed step);
    void *ctx;

    enum { SCRUB_VITAL_FILES, SCRUB_SNAPSHOT, SCRUB_LOG } phase;
    const struct vital_files *vital; /* store.vital when the step was submitted. */
    struct store_pos snapshot;
    uint64_t generation; /* snapshots.generation of that snapshot. */
    struct snapshot_reader reader;
    struct wal_cursor cursor;
    uint64_t last_sequence; /* Last segment of this scrub. */

    /* Result of a step. */
    enum err err;
    struct errmsg errmsg;
    uint64_t bytes;
    bool is_file_done;
};

/* Rewrites damaged vital files. */
struct rewrite_job {
    struct executor_job job;
    struct store *store;
    bool running;
    enum err err;
};

/* ---- snapshots ------------------------------------------------------------------------------ */

/* Complete snapshot file. */
struct snapshot_file {
    struct store_snapshot info; /* Owns its copy of meta. */
    uint32_t pins;
    bool named; /* False while the file is still SNAPSHOT_INCOMING, or once it is overwritten. */
    bool is_current;
    LIST_ENTRY(snapshot_file) link;
};

struct save_job {
    struct executor_job job;
    struct store *store;
    struct store_save *request; /* NULL when idle. */
    enum save_step {
        SAVE_CHANGES, /* Write a part of the changes file. */
        SAVE_WRITE,   /* Write a part of the temporary snapshot file. */
        SAVE_PUBLISH, /* Rename that file, once the log has caught up. */
        SAVE_DISCARD, /* Remove the temporary file of an aborted save. */
        SAVE_NOTHING, /* Do no I/O, so that the verdict is reported asynchronously. */
    } step;
    struct changes_writer changes;
    struct snapshot_writer writer;
    bool has_started;         /* The disk thread has run the first step. */
    uint64_t log_start_bytes; /* wal.appended_bytes at that step. */
    bool canceled;
    bool overwrites;  /* The snapshot replaces a damaged one with the same index. */
    enum err verdict; /* Result to report after SAVE_DISCARD or SAVE_NOTHING. */
    bool complete;    /* Result of SAVE_CHANGES and SAVE_WRITE. */
    bool published;   /* Result of SAVE_PUBLISH; false while waiting for the log. */
    struct store_job_outcome outcome;
};

/* State of the incoming snapshot. */
struct receiver {
    /* Event loop only. */
    enum {
        RECEIVE_CHUNKS,   /* Chunks are accepted. */
        RECEIVE_VERIFY,   /* The final chunk is being written, or the file is being verified. */
        RECEIVE_COMPLETE, /* The verified file waits to be installed or dropped. */
    } phase;
    uint32_t chunks_running;
    bool canceled;

    /* Disk thread only. */
    struct fs_file *file;  /* Open only during a transfer. */
    struct store_pos last; /* Snapshot in the file, or {0, 0}. */
    uint64_t bytes;        /* Offset of the next chunk. */
    uint64_t unsynced_bytes;

    /* Incremental verification job. */
    struct executor_job job;
    struct store *store;
    struct store_receive *request; /* Request for the final chunk. */
    struct snapshot_reader reader;
    bool verified; /* The reader has reached the end of the file. */
    struct store_job_outcome outcome;

    struct snapshot_file *complete; /* store_incoming() */
};

/* Does no I/O. It exists so that a rejected installation is reported asynchronously. */
struct rejection_job {
    struct executor_job job;
    struct store *store;
};

/* Removes obsolete snapshot files, one in each run. */
struct removal_job {
    struct executor_job job;
    struct store *store;
    bool running;
    char (*names)[SNAPSHOT_NAME_BYTES]; /* Files queued for removal. */
    size_t names_count;
    char name[SNAPSHOT_NAME_BYTES]; /* File that the running job removes. */
    enum err err;
};

struct snapshots {
    bool enabled;
    LIST_HEAD(, snapshot_file) files;
    struct snapshot_file *current; /* NULL: none */
    uint64_t generation;           /* Number of times that current has changed. */
    struct save_job save;
    struct receiver receiver;
    struct store_install *install;  /* Installation in progress, or NULL. */
    struct rejection_job rejection; /* Fails an installation after a disk failure. */
    struct removal_job removal;
    uint64_t reads_running; /* Chunk reads and loads. */
};

struct store {
    struct store_options options;
    struct store_identity identity;
    struct vital_files *vital; /* NULL until the node has joined a cluster, and then constant. */
    struct fs_file *lock;      /* Owned by the disk thread after store_open(). */
    struct wal wal;            /* Owned by the disk thread after store_open(). */
    struct write_list waiting; /* Writes that the batch job has not taken yet. */
    struct batch_job batch;
    struct maintenance_job maintenance;
    struct probe_job probe;
    struct probe_job stop; /* See store_record_stop(). */
    struct scrub_job scrub;
    struct rewrite_job rewrite;
    struct store_damage damage;
    uint64_t damaged_sequence;   /* Newest segment that was found damaged, or 0. */
    uint64_t condemned_sequence; /* damaged_sequence at the last store_repair(). */
    struct snapshots snapshots;
    uint64_t reads_running;
    uint64_t last_seq;           /* Last queued write. */
    uint64_t queued_base_index;  /* Base of the log after all queued compactions and restarts. */
    struct store_pos compaction; /* Last position passed to store_compact(). */
    uint64_t reserve_bytes;      /* See store_reserve(). */
    enum wal_maintenance maintenance_needed;
    bool busy;              /* The last batch had at least BUSY_BYTES (store.c). */
    bool corked;            /* See store_cork(). */
    bool has_corked_writes; /* A write was queued while corked. */
    struct store_status status;
};

/* ---- store.c -------------------------------------------------------------------------------- */

void store_init_jobs(struct store *s);
void store_close_jobs(struct store *s);
/* Reports a fatal disk error, at most once. */
void store_fail(struct store *s, enum err err, const struct errmsg *errmsg);
/* Sets status.full, and logs a change. reason is used only if the disk is full. */
void store_set_full(struct store *s, bool full, const char *reason);
/* Copies the statistics of the WAL. Runs on the thread that owns it. */
void store_summarize(struct wal *w, struct wal_summary *out);
/* Updates the status and the damage of the log from such a copy. Runs on the event loop. */
void store_apply_summary(struct store *s, const struct wal_summary *wal);
/* Starts the maintenance job if it has work, unless it is running or the disk has failed. */
void store_start_maintenance(struct store *s);
/* Loads the vital files of a directory that belongs to a cluster, and checks them. Blocks. */
void store_load_vital_files(struct store *s);

/* ---- damage.c ------------------------------------------------------------------------------- */

/* These functions take the result of a read, and mark the file as damaged if it has failed for a
 * reason that is not transient. They run on the event loop. */
void damage_on_vital_read(struct store *s, enum err err, const struct errmsg *errmsg);
/* Ignores a snapshot other than the current one. */
void damage_on_snapshot_read(struct store *s, const struct store_snapshot *snapshot, enum err err,
                             const struct errmsg *errmsg);
/* Ignores the sequence number 0. */
void damage_on_segment_read(struct store *s, uint64_t sequence, enum err err,
                            const struct errmsg *errmsg);

/* ---- probe.c -------------------------------------------------------------------------------- */

/* Sets outcome->is_directory_lost if a job missed a file because the data directory is gone. Runs
 * on the disk thread. */
void store_detect_lost_directory(struct store *s, struct store_job_outcome *outcome);

/* ---- snapshot/files.c ----------------------------------------------------------------------- */

void snapshots_init(struct store *s);
void snapshots_close(struct store *s);
bool snapshots_idle(const struct store *s);
/* Registers a snapshot file, copying info. */
struct snapshot_file *snapshots_add(struct store *s, const struct store_snapshot *info);
/* Unregisters and frees the object, but leaves the file on disk. */
void snapshots_free_file(struct snapshot_file *file);
/* Makes a published file the current snapshot. The previous snapshot is removed once unpinned. */
void snapshots_set_current(struct store *s, struct snapshot_file *file);
/* Drops one pin. With its last pin, a snapshot that is not current is freed and removed. */
void snapshots_release(struct store *s, struct snapshot_file *file);
/* Queues a file for background removal. */
void snapshots_remove(struct store *s, const char *name);

/* ---- snapshot/save.c, snapshot/receive.c ---------------------------------------------------- */

void snapshot_save_init(struct store *s);
void snapshot_save_close(struct store *s);
void snapshot_receive_init(struct store *s);
void snapshot_receive_close(struct store *s);

/* Durably renames the incoming snapshot. Runs on the disk thread. */
enum err snapshot_publish_incoming(const struct fs_port *fs, struct store_pos last,
                                   struct errmsg *errmsg);
/* Discards a partial transfer that a locally saved snapshot has superseded. Runs on the disk
 * thread. */
void snapshot_drop_superseded(struct store *s, struct store_pos saved);
/* Completes an installation. Runs on the event loop. */
void snapshot_install_done(struct store *s, enum err err, const struct errmsg *errmsg);

/* ---- snapshot/open.c ------------------------------------------------------------------------ */

/* Checks whether the directory contains a snapshot. */
enum err snapshots_exist(struct store *s, bool *found, struct errmsg *errmsg);
/* Selects the snapshot after log recovery, removes stale files, and restarts the log if necessary.
 * Errors: same as store_open(). */
enum err snapshots_recover(struct store *s, struct errmsg *errmsg);
/* Passes the current snapshot to the recovery callbacks. */
enum err snapshots_deliver(struct store *s, struct errmsg *errmsg);

/* ---- snapshot/resume.c ---------------------------------------------------------------------- */

/* Recovers a partial transfer that is still needed and records it in receiver.last. Errors: same as
 * store_open(). */
enum err snapshots_resume(struct store *s, struct errmsg *errmsg);

#endif
