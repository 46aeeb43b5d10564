/* The key prefixes that the scripts of a host are watching. The node consults this set while it
 * scans its history, so changes to other keys never wake the script thread. The set may report
 * false matches; lua/moonkeeper/api/watch.lua decides which watches receive a change. */
#ifndef MK_SCRIPT_HOOKS_WATCHED_PREFIXES_H
#define MK_SCRIPT_HOOKS_WATCHED_PREFIXES_H

#include <pthread.h>
#include <stdint.h>

#include "base/bytes.h"

/* Longer prefixes are shortened to this size, which bounds the number of lookups per key. Each
 * size, including 0, has one of the 64 bits of `sizes`. */
enum { WATCHED_PREFIX_BYTES_MAX = 63 };

struct watched_prefix;

struct watched_prefixes {
    pthread_mutex_t lock;
    struct watched_prefix *table;
    uint32_t count_by_size[WATCHED_PREFIX_BYTES_MAX + 1];
    uint64_t sizes;         /* bit i is set if count_by_size[i] > 0 */
    uint64_t skipped_index; /* highest log index with a change that did not match, or 0 */
};

void watched_prefixes_init(struct watched_prefixes *set);
/* The set must be empty. */
void watched_prefixes_close(struct watched_prefixes *set);
/* Adds a reference to a prefix and returns it. Stores in *from_index the first log index from
 * which no change under the prefix has been or will be skipped. */
struct watched_prefix *watched_prefixes_add(struct watched_prefixes *set, struct bytes prefix,
                                            uint64_t *from_index);
/* Releases a reference. Accepts NULL. */
void watched_prefixes_remove(struct watched_prefixes *set, struct watched_prefix *prefix);

#endif
