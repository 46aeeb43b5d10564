/* Reads a stopped node's log from its data directory for comparison with other nodes. */
#ifndef MK_SCENARIO_DISK_LOG_H
#define MK_SCENARIO_DISK_LOG_H

#include <stdbool.h>

#include "base/err.h"
#include "wire/membership.h"

struct disk_entry {
    uint64_t term;
    uint64_t hash; /* hash of the entry body */
};

/* A zeroed log is empty. */
struct disk_log {
    uint64_t base; /* index preceding the first entry */
    uint64_t last;
    struct disk_entry *entries; /* starting at base + 1 */
    size_t capacity;
};

/* Reads the log using normal recovery. Blocks; the directory must not be in use. Errors: see
 * store_open(). */
enum err disk_log_read(const char *directory, const char *node, struct disk_log *out,
                       struct errmsg *errmsg);
/* Accepts a zeroed object. */
void disk_log_close(struct disk_log *l);

/* Returns true if the entry exists and has not been compacted. */
static inline bool disk_log_has(const struct disk_log *l, uint64_t index)
{
    return index > l->base && index <= l->last;
}
static inline const struct disk_entry *disk_log_at(const struct disk_log *l, uint64_t index)
{
    return &l->entries[index - l->base - 1];
}
/* Returns true if both logs contain index and the entries differ. */
bool disk_log_differ(const struct disk_log *a, const struct disk_log *b, uint64_t index);
/* Checks Log Matching (§5.3): if two logs have the same term at an index, they must be identical up
 * to that index. Returns the first index that violates this rule, or 0. */
uint64_t disk_log_mismatch(const struct disk_log *a, const struct disk_log *b);

#endif
