/* B+tree nodes. A leaf holds records; an inner node holds children and separator keys.
 *
 * All keys in a node have a common prefix of `shared` bytes. The next eight bytes of each key are
 * cached in `heads` as a big-endian integer, so a search rarely dereferences a key. This module
 * maintains shared and heads; tree.c handles balancing. */
#ifndef MK_STATE_TREE_NODE_H
#define MK_STATE_TREE_NODE_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "base/bytes.h"
#include "state/record.h"

enum {
    TREE_NODE_CAPACITY = 60, /* Keeps leaves under 1 KiB and inner nodes under 1.5 KiB. */
    TREE_NODE_MIN = 15,      /* Minimum occupancy, except for the root. */
    /* Larger pairs are rebalanced, to avoid a split right after a merge. */
    TREE_NODE_MERGED_MAX = 45
};

struct tree_node {
    struct object object;
    uint16_t count;  /* Number of records or children. */
    uint16_t shared; /* Common prefix length. */
    uint8_t level;   /* 0: a leaf */
    uint64_t heads[TREE_NODE_CAPACITY];
    /* Inner nodes: lower bound of children[i]; keys[0] is unused. */
    struct record *keys[TREE_NODE_CAPACITY];
    struct tree_node *children[]; /* TREE_NODE_CAPACITY slots; absent in leaves. */
};

size_t tree_node_size(unsigned level);
/* Initializes an empty node without touching its object header. */
void tree_node_init(struct tree_node *n, unsigned level);
/* Returns the first slot that has a key. */
static inline size_t tree_node_first(const struct tree_node *n)
{
    return n->level > 0 ? 1 : 0;
}

/* Returns the slot of the first key >= key, or count. */
size_t tree_node_rank(const struct tree_node *n, struct bytes key, bool *equal_out);
/* Returns the slot of the child whose range contains key. */
size_t tree_node_child(const struct tree_node *n, struct bytes key);

/* Inserts at slot `at`. The node must not be full. child is NULL for a leaf. */
void tree_node_insert(struct tree_node *n, size_t at, struct record *key, struct tree_node *child);
void tree_node_remove(struct tree_node *n, size_t at);
/* Replaces a key. The new key must preserve the order. */
void tree_node_set_key(struct tree_node *n, size_t at, struct record *key);
/* Moves the slots from `at` onward into the empty node right. Returns the separator for the parent,
 * or NULL for leaves. */
struct record *tree_node_split(struct tree_node *left, struct tree_node *right, size_t at);
/* Redistributes two siblings so that left has left_count slots. separator is the key between inner
 * nodes. Returns the new separator, or NULL for leaves or if right becomes empty. */
struct record *tree_node_redistribute(struct tree_node *left, struct tree_node *right,
                                      struct record *separator, size_t left_count);

/* Returns the length of the common prefix of a and b, up to limit. */
size_t common_prefix_size(struct bytes a, struct bytes b, size_t limit);
/* Exposed for state_check(). */
uint64_t tree_node_head(struct bytes key, size_t shared);

#endif
