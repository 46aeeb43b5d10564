/* Cache of element offsets for large inline tables, enabling binary search. Entries are keyed by
 * address and must be cleared before that memory is changed or freed. */
#ifndef MK_MACHINE_ST_INDEX_H
#define MK_MACHINE_ST_INDEX_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"
#include "lua/value.h"

enum { ST_INDEX_CACHE_SIZE = 4 };

/* A zeroed cache is empty. */
struct st_indexes {
    struct st_index {
        struct bytes table; /* borrowed */
        bool array;
        uint32_t count;
        uint32_t *offsets; /* start offset of each element or map key, followed by the end offset */
    } entries[ST_INDEX_CACHE_SIZE];
    uint32_t next; /* next slot to evict */
};

/* Returns the cached index of table, or NULL. */
const struct st_index *st_index_find(const struct st_indexes *all, struct bytes table);
/* Indexes table in place of the oldest entry, whose index becomes invalid. */
const struct st_index *st_index_build(struct st_indexes *all, struct bytes table);
void st_index_clear(struct st_indexes *all);

/* Returns the position of the first element with a key >= key, or count if there is none. */
uint32_t st_index_seek(const struct st_index *index, const struct value_key *key);
/* Gets element i, which must be less than count. key and value point into the table. */
void st_index_get(const struct st_index *index, uint32_t i, struct value_key *key,
                  struct bytes *value);

#endif
