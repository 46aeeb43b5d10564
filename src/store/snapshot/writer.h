/* Incremental snapshot file writer. Runs on the disk thread. */
#ifndef MK_STORE_SNAPSHOT_WRITER_H
#define MK_STORE_SNAPSHOT_WRITER_H

#include <xxhash.h>

#include "port/fs.h"
#include "store/snapshot/format.h"

struct snapshot_writer {
    const struct fs_port *fs;
    struct snapshot_header header;
    struct slice meta;
    const struct state_snapshot *root; /* borrowed */
    struct fs_file *file;              /* NULL unless open. */
    struct state_cursor cursor;
    bool more;            /* the cursor points to a key-value pair */
    bool sealed;          /* the footer is staged or written */
    struct buffer staged; /* Encoded data awaiting a write. */
    size_t staged_written;
    uint64_t at;       /* File size including staged data. */
    uint64_t unsynced; /* bytes written since the last sync */
    XXH3_state_t *check;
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
/* Durably renames the finished file. Errors: ERR_NO_SPACE, ERR_IO. */
enum err snapshot_writer_publish(struct snapshot_writer *w, struct errmsg *errmsg);
/* Removes the temporary file. */
void snapshot_writer_discard(struct snapshot_writer *w);

#endif
