/* The file that holds the node's recent changes: a list of pieces that are opaque to the store. See
 * README.md for the layout. The writer runs on the disk thread. */
#ifndef MK_STORE_SNAPSHOT_CHANGES_FILE_H
#define MK_STORE_SNAPSHOT_CHANGES_FILE_H

#include "port/fs.h"
#include "store/snapshot/snapshot.h"

struct changes_writer {
    const struct fs_port *fs;
    const struct store_changes *changes; /* Borrowed. */
    uint64_t reserved_bytes;             /* Free space that the file must not use. */
    struct fs_file *file;                /* NULL unless open. */
    size_t next;                         /* First piece that has not been encoded. */
    struct buffer unwritten; /* Encoded frames, which continue the file at written_bytes. */
    uint64_t written_bytes, unsynced_bytes;
};

/* Initializes the writer without any I/O. `last` is the last entry that the pieces describe. */
void changes_writer_init(struct changes_writer *w, const struct store *s, struct store_pos last,
                         const struct store_changes *changes);
/* Accepts a zeroed object. */
void changes_writer_close(struct changes_writer *w);
/* Performs one short write or sync, and sets *complete once the file has been replaced durably.
 * After an error, call changes_writer_discard(). Errors: ERR_IO, or any other error of the file
 * system if the disk has not failed. */
enum err changes_writer_step(struct changes_writer *w, bool *complete, struct errmsg *errmsg);
/* Removes the temporary file. */
void changes_writer_discard(struct changes_writer *w);

#endif
