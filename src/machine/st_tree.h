/* Storage layer for st.h: maps nested tables onto struct state, independently of Lua.
 *
 * Each value is stored as canonical MessagePack (value.h) under its path (st_path.h), so equal
 * contents have equal bytes. Tables have two representations, which readers cannot distinguish.
 *
 * An inline table is a single entry containing the whole map or array. Tables assigned in one
 * operation are stored inline, regardless of size, unless splits_bulky is set.
 *
 * An expanded table is a marker entry plus one entry per element, so the cost of an update is
 * independent of table size.
 *
 * Empty tables start expanded. An inline table larger than ST_INLINE_BYTES_MAX is expanded when
 * modified and never converted back. The representation depends only on the commands, so it is
 * identical on all nodes. */
#ifndef MK_MACHINE_ST_TREE_H
#define MK_MACHINE_ST_TREE_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"
#include "lua/meter.h"
#include "lua/value.h"
#include "machine/st_index.h"
#include "state/state.h"

enum { ST_INLINE_BYTES_MAX = 4096, ST_SCANNED_VALUES_PER_UNIT = 4 };

struct st_tree {
    struct state *state; /* borrowed */
    /* Borrowed. Charged for entry accesses and inline table scans. If the budget runs out in a
     * function that cannot return an error, the meter is left exhausted for the caller to
     * detect. */
    struct meter *meter;
    /* Incremented whenever an expanded table may have been removed, invalidating cached table
     * kinds. */
    uint64_t epoch;
    /* If set, st_tree_set() expands tables that a later command could not afford to expand. */
    bool splits_bulky;
    size_t root_bytes;         /* length of the root path prefix */
    struct st_indexes indexes; /* per-command cache for large inline tables */
    /* Scratch space, which any call may overwrite. */
    struct buffer path;      /* state key that is being read or written */
    struct buffer rewritten; /* copy of an inline table that is being stored */
    struct buffer scratch;   /* unescaped string key; see st_path_parse() */
};

/* Clears caches after a command, since the state may then be modified externally. */
void st_tree_end_command(struct st_tree *t);

/* Frees the buffers. To initialize a tree, zero it and set state, meter and root_bytes. */
void st_tree_close(struct st_tree *t);

/* Reference to a table by path. */
struct st_table_ref {
    struct bytes path;
    /* One more than the tree's epoch when the table was last seen to be expanded, so that 0 can
     * mean "not known to be expanded". */
    uint64_t expanded_epoch;
};

struct st_node {
    enum st_node_kind {
        ST_NO_TABLE, /* the parent table does not exist */
        ST_ABSENT,
        ST_SCALAR,
        ST_INLINE,
        ST_EXPANDED,
    } kind;
    struct bytes value; /* MessagePack of a scalar or inline table; borrowed until the next write */
};

/* Records in the reference what a lookup has just found at its path. */
static inline void st_tree_remember_kind(const struct st_tree *t, struct st_table_ref *table,
                                         enum st_node_kind kind)
{
    table->expanded_epoch = kind == ST_EXPANDED ? t->epoch + 1 : 0;
}

/* Returns true if the table is certainly still expanded, so that it needs no lookup. */
static inline bool st_tree_is_known_expanded(const struct st_tree *t,
                                             const struct st_table_ref *table)
{
    return table->expanded_epoch == t->epoch + 1;
}

/* Returns the node at path. */
struct st_node st_tree_find(struct st_tree *t, struct bytes path);
/* Returns the node at table[key], or ST_NO_TABLE if the table does not exist. Refreshes the table's
 * cached epoch. */
struct st_node st_tree_get(struct st_tree *t, struct st_table_ref *table,
                           const struct value_key *key);

/* Sets table[key] to a canonical MessagePack value, or deletes it if value is empty.
 * Errors: NOT_FOUND (no such table), TOO_LARGE (path too long), TIMEOUT (budget exhausted; the
 * caller must roll back partial writes). */
enum err st_tree_set(struct st_tree *t, struct st_table_ref *table, const struct value_key *key,
                     struct bytes value);

/* st_tree_next() finds the first key after from.key (or equal to it, if inclusive). If the key is
 * NULL, the search starts at the beginning. Returns false at the end of the table. If the table
 * does not exist, returns false and reports ST_NO_TABLE. *key is valid until the next call. */
struct st_lower_bound {
    const struct value_key *key;
    bool inclusive;
};
bool st_tree_next(struct st_tree *t, struct st_table_ref *table, struct st_lower_bound from,
                  struct value_key *key, struct st_node *node);

/* Computes a border, like the operator # (Lua manual §3.4.7). For an expanded table, this takes
 * logarithmic time from cluster version 5 on. Errors: NOT_FOUND, TIMEOUT. */
enum err st_tree_length(struct st_tree *t, struct st_table_ref *table, uint64_t *length);

/* Appends the value at path as canonical MessagePack of at most bytes_max bytes. Errors: NOT_FOUND,
 * TOO_LARGE, TIMEOUT; out is unchanged on error. */
enum err st_tree_encode(struct st_tree *t, struct bytes path, size_t bytes_max, struct buffer *out);

/* Deletes up to count_max entries below root and returns their number. Not metered. */
size_t st_tree_delete_entries(struct st_tree *t, struct bytes root, size_t count_max);

/* Appends a page of the entries below root, in key order, as the map fields `entries` and `next`.
 * Each entry is [keys, value, is_expanded], where keys lead from the root to the value. The value
 * of an expanded table is empty, and its elements follow. `from` is empty, or the `next` of the
 * previous page, which is nil on the last page. Not metered. */
void st_tree_dump(struct st_tree *t, struct bytes root, struct bytes from, struct buffer *out);

#endif
