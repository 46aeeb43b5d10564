/* Reads and updates tables stored as one canonical MessagePack value, as written by value_encode().
 * Malformed input is treated as the end of the table. */
#ifndef MK_MACHINE_ST_INLINE_H
#define MK_MACHINE_ST_INLINE_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"
#include "lua/value.h"
#include "wire/reader.h"

/* Returns true if the value is a map or an array. */
bool st_inline_is_table(struct bytes value);
bool st_inline_is_array(struct bytes value);

/* Iterator over a table's elements in key order. */
struct st_elements {
    struct reader reader;
    bool array;
    uint32_t left;
    int64_t index; /* last array index returned */
};
struct st_elements st_elements_of(struct bytes table);
/* Returns false at the end. key and value point into the table. */
bool st_elements_next(struct st_elements *e, struct value_key *key, struct bytes *value);

/* Returns false if the key does not exist. value points into the table. */
bool st_inline_get(struct bytes table, const struct value_key *key, struct bytes *value);
/* Appends a copy of table with key set to value, or removed if value is empty. An emptied array
 * remains an array. */
void st_inline_put(struct bytes table, const struct value_key *key, struct bytes value,
                   struct buffer *out);

#endif
