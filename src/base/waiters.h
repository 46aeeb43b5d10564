/* An index of readers that wait for a write to a key, or to any key with a prefix.
 *
 * The readers of one key or prefix form a group, and a write moves the whole group to a queue. The
 * cost of a write is therefore independent of the number of readers, and the owner can take woken
 * readers from the queue at its own pace. Readers are woken in an order that does not depend on
 * hash values. A reader must tolerate spurious wake-ups. */
#ifndef MK_BASE_WAITERS_H
#define MK_BASE_WAITERS_H

#include <stdbool.h>
#include <stdint.h>
#include <sys/queue.h>

#include "base/bytes.h"

/* Longer prefixes are shortened to this size, which bounds the number of lookups per write. */
enum { WAITERS_PREFIX_BYTES_MAX = 64 };

struct waiter_group;

/* Embedded in a reader. A zeroed waiter is not in any index. */
struct key_waiter {
    void *reader; /* for the caller's use */
    struct waiter_group *group;
    TAILQ_ENTRY(key_waiter) link;
};

/* Holds no memory while it has no waiters. */
struct waiters {
    struct waiter_group *groups; /* hash table of the groups that have not been woken */
    TAILQ_HEAD(, waiter_group) woken;
    uint32_t prefixes_by_size[WAITERS_PREFIX_BYTES_MAX + 1]; /* number of groups in the table */
    uint32_t prefix_size_end; /* No prefix in the table has this size or a larger one. */
};

void waiters_init(struct waiters *w);

/* These functions add a waiter that is not in an index. key_hash is the result of hash_bytes(). */
void waiters_add_key(struct waiters *w, struct key_waiter *waiter, uint64_t key_hash);
void waiters_add_prefix(struct waiters *w, struct key_waiter *waiter, struct bytes prefix);
/* Removes a waiter, whether or not it has been woken. Does nothing if it is not in the index. */
void waiters_remove(struct waiters *w, struct key_waiter *waiter);

/* Returns true if a write could wake a waiter. */
static inline bool waiters_are_waiting(const struct waiters *w)
{
    return w->groups != NULL;
}
/* Wakes the waiters for a key and for its prefixes. tag identifies the write. */
void waiters_wake(struct waiters *w, struct bytes key, uint64_t tag);
void waiters_wake_all(struct waiters *w, uint64_t tag);

/* Returns the waiter that was woken first, or NULL. It stays in the index until it is removed. */
struct key_waiter *waiters_first_woken(const struct waiters *w);
/* Returns true if the waiter has been woken, and then stores the tag of the write that woke it. */
bool waiter_is_woken(const struct key_waiter *waiter, uint64_t *tag);

#endif
