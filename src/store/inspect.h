/* Read-only inspection of a data directory, using the same code as store_open(). It takes no lock,
 * so a node may be running. All functions block. */
#ifndef MK_STORE_INSPECT_H
#define MK_STORE_INSPECT_H

#include "store/identity.h"
#include "store/snapshot/snapshot.h"
#include "store/store.h"

enum { INSPECT_NAME_BYTES = 64 };

struct inspection; /* opaque */

/* Summary of the log, up to any corruption. */
struct inspected {
    struct store_identity identity;
    uint64_t term;
    uint64_t vote; /* 0 if none. */
    struct store_pos base;
    struct store_pos last;
    uint64_t first; /* First readable entry. */
    size_t segments_count;
    bool torn; /* The last write is incomplete; recovery will truncate it. */
    char torn_file[INSPECT_NAME_BYTES];
    uint64_t torn_offset;
    enum err corruption; /* Log corruption, or ERR_OK. */
    struct errmsg errmsg;
};

/* Opens a directory. Set running if a node is using it: concurrent writes can resemble corruption,
 * so the scan repeats until the result is stable. Log corruption is reported in
 * inspected.corruption. Errors: ERR_NOT_FOUND (not a data directory), ERR_CORRUPT or ERR_VERSION
 * (identity file), ERR_IO. */
enum err inspect_open(const struct fs_port *fs, bool running, struct inspection **out,
                      struct errmsg *errmsg);
/* Accepts NULL. */
void inspect_close(struct inspection *i);
const struct inspected *inspect_summary(const struct inspection *i);

struct inspected_segment {
    char file[INSPECT_NAME_BYTES];
    uint64_t first_index; /* First live entry, if count > 0. */
    uint64_t count;
    uint64_t file_bytes;
    uint64_t end_bytes; /* End of the valid data. */
};
/* number must be less than segments_count. */
void inspect_segment(const struct inspection *i, size_t number, struct inspected_segment *out);

struct inspected_entry {
    uint64_t index;
    uint64_t term;
    struct bytes body; /* borrowed */
    char file[INSPECT_NAME_BYTES];
    uint64_t offset; /* File offset of the record. */
};
/* Calls each() for the available entries in [lo, hi), in order. Errors: ERR_CORRUPT, ERR_NOT_FOUND
 * (removed by a running node), ERR_IO. */
enum err inspect_entries(const struct inspection *i, uint64_t lo, uint64_t hi,
                         void (*each)(void *ctx, const struct inspected_entry *entry), void *ctx,
                         struct errmsg *errmsg);

struct inspected_snapshot {
    char file[INSPECT_NAME_BYTES];
    /* Borrowed; if the snapshot cannot be read, only info.last is set. */
    struct store_snapshot info;
    enum err corruption; /* ERR_OK if the inspected part is valid. */
    struct errmsg errmsg;
};
/* Calls each() for every snapshot, in order. Reads only the headers unless verify is set. Errors:
 * ERR_IO. */
enum err inspect_snapshots(const struct inspection *i, bool verify,
                           void (*each)(void *ctx, const struct inspected_snapshot *snapshot),
                           void *ctx, struct errmsg *errmsg);

#endif
