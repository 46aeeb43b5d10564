/* A queue of encoded response data outside the Lua heap. gRPC sends the length of a message first,
 * so a large response must be complete before any of it is sent. All spools of a node share one
 * budget. */
#ifndef MK_SCRIPT_PROTOBUF_SPOOL_H
#define MK_SCRIPT_PROTOBUF_SPOOL_H

#include <sys/queue.h>

#include "auth/share.h"
#include "base/bytes.h"
#include "base/err.h"

/* Metatable name of a userdata that contains a struct spool. */
#define SPOOL_METATABLE "spool"

enum {
    SPOOL_BYTES_MAX = 128 << 20,
    SPOOL_BUDGET_BYTES = 256 << 20,
    /* Part of the budget is reserved for spools up to this size, so that large responses cannot
     * block small ones. */
    SPOOL_SMALL_BYTES = 64 << 10,
};

/* Initialize a budget to zero. It must outlive its spools. */
struct spool_budget {
    struct share_pool users;
    size_t used_bytes;
};

struct spool {
    struct spool_budget *budget;
    share_id user;
    STAILQ_HEAD(, spool_block) blocks;
    size_t size;           /* unread bytes */
    size_t reserved_bytes; /* bytes charged to the budget but not yet added to the spool */
    struct share_claim reservation;
};

void spool_init(struct spool *s, struct spool_budget *budget, share_id user);
/* Discards the contents and the reservation. The spool remains usable. */
void spool_clear(struct spool *s);
/* Replaces the reservation, so that adding up to size bytes cannot fail. Errors: same as
 * spool_add(); nothing is reserved afterward. */
enum err spool_reserve(struct spool *s, size_t size);
/* Appends a copy of data. Errors: TOO_LARGE above SPOOL_BYTES_MAX; BUSY if the budget or the user's
 * share of it is exhausted. */
enum err spool_add(struct spool *s, struct bytes data);
/* Moves the contents of from to the end of s without copying them. */
void spool_move(struct spool *s, struct spool *from);
/* Removes the first size bytes, which must exist, and copies them to out. */
void spool_read(struct spool *s, size_t size, char *out);

#endif
