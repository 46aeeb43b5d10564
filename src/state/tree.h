/* Copy-on-write B+tree. A modification copies the shared nodes (lifetime.h) on the path from the
 * root. */
#ifndef MK_STATE_TREE_H
#define MK_STATE_TREE_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "base/bytes.h"
#include "state/state.h"

struct lifetime;
struct record;

/* A zero-initialized tree is empty. */
struct tree {
    struct tree_node *root; /* NULL when empty */
    uint64_t count;         /* number of records */
    uint64_t bytes;         /* total size of their keys and values */
    uint64_t charged_bytes; /* see state_charged_bytes() */
    struct state_hash hash;
};

/* Path from the root to a record or insertion point. */
struct tree_path {
    size_t depth;
    struct {
        struct tree_node *node;
        size_t at;
    } step[STATE_HEIGHT_MAX];
};

/* Returns the record, or NULL. */
const struct record *tree_get(const struct tree *t, struct bytes key);
/* Returns true if the key exists. Sets *path_out in either case. */
bool tree_find(const struct tree *t, struct bytes key, struct tree_path *path_out);
/* Returns the record at path, which must exist. */
struct record *tree_at(const struct tree_path *path);
/* Returns true if path is past the last record. */
bool tree_is_end(const struct tree_path *path);

/* The functions below take a path from tree_find() and, unless noted, invalidate it. The tree takes
 * ownership of r, and the caller must retire the records that they return. */
void tree_insert(struct tree *t, struct lifetime *l, struct tree_path *path, struct record *r);
/* Replaces a record with another that has the same key. Returns the old record. */
struct record *tree_replace(struct tree *t, struct lifetime *l, struct tree_path *path,
                            struct record *r);
struct record *tree_remove(struct tree *t, struct lifetime *l, struct tree_path *path);
/* Moves the nodes and separators on the path, and the records of its leaf, out of sparse slabs. The
 * path remains valid. Returns the number of bytes copied. */
size_t tree_defragment(struct tree *t, struct lifetime *l, struct tree_path *path);

#endif
