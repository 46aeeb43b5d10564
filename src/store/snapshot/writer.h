/* Incremental snapshot file writer. Runs on the disk thread. */
#ifndef MK_STORE_SNAPSHOT_WRITER_H
#define MK_STORE_SNAPSHOT_WRITER_H

#include "port/fs.h"
#include "store/snapshot/encoder.h"

struct snapshot_writer {
    const struct fs_port *fs;
    struct snapshot_encoder encoder;
    struct fs_file *file; /* NULL unless open. */
    uint64_t written_bytes;
    uint64_t unsynced_bytes;
};

/* Initializes the writer without any I/O. meta is copied. */
void snapshot_writer_init(struct snapshot_writer *w, const struct fs_port *fs, uint64_t cluster_id,
                          struct store_pos last, struct bytes meta,
                          const struct state_snapshot *root);
/* Frees the writer but keeps the file. Accepts a zeroed object. */
void snapshot_writer_close(struct snapshot_writer *w);

/* Performs one short write or sync. Sets *complete once the temporary file is finished and synced.
 * After an error, call snapshot_writer_discard(). Errors: ERR_NO_SPACE, ERR_NOT_FOUND, ERR_IO. */
enum err snapshot_writer_step(struct snapshot_writer *w, bool *complete, struct errmsg *errmsg);
/* Continues after an incomplete step until the file has goal_bytes, or all of its data. Leaves the
 * sync to the next step. Errors: same as snapshot_writer_step(). */
enum err snapshot_writer_extend(struct snapshot_writer *w, uint64_t goal_bytes,
                                struct errmsg *errmsg);
/* Durably renames the finished file. Errors: ERR_NO_SPACE, ERR_IO. */
enum err snapshot_writer_publish(struct snapshot_writer *w, struct errmsg *errmsg);
/* Removes the temporary file. */
void snapshot_writer_discard(struct snapshot_writer *w);

#endif
