/* A queue of encoded response data outside the Lua heap. gRPC sends the length of a message first,
 * so a large response must be complete before any of it is sent. A spool is charged to the
 * account of the client that it is for. */
#ifndef MK_SCRIPT_PROTOBUF_SPOOL_H
#define MK_SCRIPT_PROTOBUF_SPOOL_H

#include <sys/queue.h>

#include "auth/budget.h"
#include "base/bytes.h"
#include "base/err.h"

/* Metatable name of a userdata that contains a struct spool. */
#define SPOOL_METATABLE "spool"

enum {
    SPOOL_BYTES_MAX = 128 << 20,
    SPOOL_SMALL_BYTES = 64 << 10, /* Data up to this size is passed to Lua as one string. */
};

struct spool {
    struct budget_account *account;
    STAILQ_HEAD(, spool_block) blocks;
    size_t size;           /* unread bytes */
    size_t reserved_bytes; /* bytes charged to the budget but not yet added to the spool */
};

void spool_init(struct spool *s, struct budget_account *account);
/* Discards the contents and the reservation. The spool remains usable. */
void spool_clear(struct spool *s);
/* Replaces the reservation, so that adding up to size bytes cannot fail. Errors: same as
 * spool_add(); nothing is reserved afterward. */
enum err spool_reserve(struct spool *s, size_t size);
/* Appends a copy of data. Errors: TOO_LARGE above SPOOL_BYTES_MAX; BUSY if the account would
 * exceed its hard limit. */
enum err spool_add(struct spool *s, struct bytes data);
/* Moves the contents of from to the end of s without copying them. */
void spool_move(struct spool *s, struct spool *from);
/* Removes the first size bytes, which must exist, and copies them to out. */
void spool_read(struct spool *s, size_t size, char *out);

#endif
