/* Inspects backups, which are standalone snapshot files. The functions block and need no running
 * node. */
#ifndef MK_BACKUP_BACKUP_H
#define MK_BACKUP_BACKUP_H

#include <stdint.h>

#include "base/err.h"
#include "port/fs.h"
#include "store/store.h"
#include "wire/membership.h"

struct backup_info {
    uint64_t cluster_id;
    struct store_pos last; /* Last entry included. */
    int64_t wall_ms;       /* Timestamp of that entry. */
    uint64_t keys;         /* Keys in the key-value store. Set only by backup_check(). */
    uint64_t bytes;        /* File size. */
    struct membership members;
};

/* Reads and verifies only the header. Errors: see backup_check(). */
enum err backup_read_header(const struct fs_port *fs, const char *name, struct backup_info *out,
                            struct errmsg *errmsg);
/* Verifies all checksums, the key order and the state hash. Errors: NOT_FOUND, CORRUPT, VERSION,
 * IO. */
enum err backup_check(const struct fs_port *fs, const char *name, struct backup_info *out,
                      struct errmsg *errmsg);

/* Receives a key of the key-value store and its value as MessagePack. Both are borrowed. */
typedef void backup_key_fn(void *ctx, struct bytes key, struct bytes value);
/* Calls visit for each key that has no lease, in order. The file is verified while it is read, so
 * the caller must not trust the keys unless the function succeeds. Errors: see backup_check(). */
enum err backup_each_key(const struct fs_port *fs, const char *name, backup_key_fn *visit,
                         void *ctx, struct errmsg *errmsg);

#endif
