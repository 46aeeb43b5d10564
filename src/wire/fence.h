/* Text form of fencing tokens. "TOKEN" is a leadership token, valid for any state machine.
 * "LOCK:TOKEN" is a kv lock token. */
#ifndef MK_WIRE_FENCE_H
#define MK_WIRE_FENCE_H

#include <stdbool.h>

#include "base/bytes.h"
#include "base/err.h"

struct fence {
    struct bytes lock; /* Borrowed; empty for a leadership token. */
    uint64_t token;    /* 0 if absent. */
};

/* Parses a fence. A NULL text yields an empty fence. Errors: INVALID. */
enum err fence_parse(const char *text, struct fence *out, struct errmsg *errmsg);

/* A lock fence is sent as a command argument, and a leadership fence as an option. */
static inline bool fence_is_lock(const struct fence *f)
{
    return f->lock.size > 0;
}
static inline bool fence_is_option(const struct fence *f)
{
    return f->token != 0 && f->lock.size == 0;
}
/* Writes the "fence" key and value, unless the fence is empty. */
void fence_write(const struct fence *f, struct buffer *out);

/* A tenure of leader-only work has a number, and the fence key "run/sNUMBER". See
 * node/requests/tenures.h. */
enum { FENCE_TENURE_KEY_BYTES = 32 };
/* Replaces the token of an ended tenure in the log. No leadership has this token. */
#define FENCE_TENURE_ENDED ((uint64_t)INT64_MAX)

/* Writes the tenure's fence key to out, and returns out. */
const char *fence_tenure_format(uint64_t tenure, char out[FENCE_TENURE_KEY_BYTES]);
/* Returns false if the fence key does not name a tenure. */
bool fence_tenure_parse(struct bytes key, uint64_t *out);

#endif
