#include "state/tree.h"

#include <string.h>

#include "base/assert.h"
#include "state/lifetime.h"
#include "state/tree_node.h"

/* ---- Lookup ---------------------------------------------------------------------------------- */

const struct record *tree_get(const struct tree *t, struct bytes key)
{
    const struct tree_node *node = t->root;
    if (node == NULL) {
        return NULL;
    }
    while (node->level > 0) {
        node = node->children[tree_node_child(node, key)];
    }
    bool equal;
    size_t at = tree_node_rank(node, key, &equal);
    return equal ? node->keys[at] : NULL;
}

bool tree_find(const struct tree *t, struct bytes key, struct tree_path *path_out)
{
    bool equal = false;
    struct tree_node *node = t->root;
    path_out->depth = 0;
    while (node != NULL) {
        ASSERT(path_out->depth < STATE_HEIGHT_MAX);
        size_t at =
            node->level > 0 ? tree_node_child(node, key) : tree_node_rank(node, key, &equal);
        path_out->step[path_out->depth].node = node;
        path_out->step[path_out->depth].at = at;
        path_out->depth++;
        node = node->level > 0 ? node->children[at] : NULL;
    }
    return equal;
}

struct record *tree_at(const struct tree_path *path)
{
    ASSERT(path->depth > 0);
    const struct tree_node *leaf = path->step[path->depth - 1].node;
    size_t at = path->step[path->depth - 1].at;
    ASSERT(leaf->level == 0);
    ASSERT(at < leaf->count);
    return leaf->keys[at];
}

bool tree_is_end(const struct tree_path *path)
{
    for (size_t i = 0; i < path->depth; i++) {
        const struct tree_node *node = path->step[i].node;
        size_t end = node->level > 0 ? node->count - 1u : node->count;
        if (path->step[i].at != end) {
            return false;
        }
    }
    return true;
}

/* ---- Copy-on-write --------------------------------------------------------------------------- */

static struct tree_node *new_node(struct lifetime *l, unsigned level)
{
    struct tree_node *node = lifetime_alloc(l, tree_node_size(level));
    tree_node_init(node, level);
    return node;
}

/* Returns the node, or a copy if it is shared. The caller must update the parent. */
static struct tree_node *make_writable(struct lifetime *l, struct tree_node *node)
{
    if (!lifetime_is_shared(l, &node->object)) {
        return node;
    }
    struct tree_node *copy = lifetime_alloc(l, tree_node_size(node->level));
    memcpy((char *)copy + sizeof copy->object, (const char *)node + sizeof node->object,
           tree_node_size(node->level) - sizeof copy->object);
    lifetime_retire(l, &node->object);
    return copy;
}

static void make_path_writable(struct tree *t, struct lifetime *l, struct tree_path *path)
{
    for (size_t i = 0; i < path->depth; i++) {
        struct tree_node *node = make_writable(l, path->step[i].node);
        path->step[i].node = node;
        if (i == 0) {
            t->root = node;
        } else {
            path->step[i - 1].node->children[path->step[i - 1].at] = node;
        }
    }
}

/* --- Defragmenting --- */

/* Moves the object if its slab is sparsely used. Returns the object's current address. */
static void *relocate(struct lifetime *l, struct object *o, size_t *copied_bytes)
{
    if (!pool_should_move(&l->pool, o)) {
        return o;
    }
    struct object *copy = lifetime_alloc(l, o->size_bytes);
    memcpy(copy + 1, o + 1, o->size_bytes - sizeof *o); /* The copy keeps its own header. */
    *copied_bytes += o->size_bytes;
    lifetime_retire(l, o);
    return copy;
}

size_t tree_defragment(struct tree *t, struct lifetime *l, struct tree_path *path)
{
    size_t copied_bytes = 0;
    /* The pointer, in the tree or the parent, through which the next node is reached. */
    struct tree_node **link = &t->root;
    make_path_writable(t, l, path);
    for (size_t i = 0; i < path->depth; i++) {
        struct tree_node *node = relocate(l, &(*link)->object, &copied_bytes);
        size_t at = path->step[i].at;
        *link = path->step[i].node = node;
        if (node->level == 0) {
            for (size_t k = 0; k < node->count; k++) {
                node->keys[k] = relocate(l, &node->keys[k]->object, &copied_bytes);
            }
            break;
        }
        /* Slot 0 has no separator. The others move when the pass visits their child. */
        if (at > 0) {
            node->keys[at] = relocate(l, &node->keys[at]->object, &copied_bytes);
        }
        link = &node->children[at];
    }
    return copied_bytes;
}

/* --- Inserting --- */

/* See state_charged_bytes(). A system entry, whose key begins with a zero byte, is free. */
static uint64_t charge_of(const struct record *r)
{
    if (r->key_size > 0 && r->bytes[0] == 0) {
        return 0;
    }
    return r->object.size_bytes - offsetof(struct record, bytes) + STATE_ENTRY_OVERHEAD_BYTES;
}

static void add_to_totals(struct tree *t, const struct record *r)
{
    t->count++;
    t->charged_bytes += charge_of(r);
    t->bytes += r->object.size_bytes - offsetof(struct record, bytes);
    t->hash = state_hash_add(t->hash, record_hash(r));
}

static void subtract_from_totals(struct tree *t, const struct record *r)
{
    t->count--;
    t->charged_bytes -= charge_of(r);
    t->bytes -= r->object.size_bytes - offsetof(struct record, bytes);
    t->hash = state_hash_subtract(t->hash, record_hash(r));
}

/* Creates the shortest key that separates two adjacent leaves. */
static struct record *new_separator(struct lifetime *l, const struct tree_node *left,
                                    const struct tree_node *right)
{
    struct bytes lower = record_key(left->keys[left->count - 1]);
    struct bytes upper = record_key(right->keys[0]);
    size_t common = common_prefix_size(lower, upper, STATE_KEY_BYTES_MAX);
    ASSERT(common < upper.size);
    return record_new(l, bytes_of(upper.data, common + 1), bytes_of(NULL, 0));
}

/* Splits a full node and inserts the key. Returns the new right sibling and sets *separator_out. */
static struct tree_node *split_and_insert(struct lifetime *l, struct tree_node *left, size_t at,
                                          struct record *key, struct tree_node *child,
                                          struct record **separator_out)
{
    /* Split unevenly on append, because sequential inserts never refill the left node. */
    size_t split_at =
        at == left->count ? TREE_NODE_CAPACITY - TREE_NODE_MIN : TREE_NODE_CAPACITY / 2;
    struct tree_node *right = new_node(l, left->level);
    *separator_out = tree_node_split(left, right, split_at);
    if (at <= split_at) {
        tree_node_insert(left, at, key, child);
    } else {
        tree_node_insert(right, at - split_at, key, child);
    }
    /* An inner node gives up one of its keys as the separator. Leaves need a new one. */
    if (left->level == 0) {
        *separator_out = new_separator(l, left, right);
    }
    return right;
}

static void grow_root(struct tree *t, struct lifetime *l, struct record *separator,
                      struct tree_node *right)
{
    struct tree_node *root = new_node(l, t->root->level + 1u);
    root->keys[0] = NULL;
    root->children[0] = t->root;
    root->count = 1;
    tree_node_insert(root, 1, separator, right);
    t->root = root;
}

void tree_insert(struct tree *t, struct lifetime *l, struct tree_path *path, struct record *r)
{
    add_to_totals(t, r);
    if (t->root == NULL) {
        t->root = new_node(l, 0);
        tree_node_insert(t->root, 0, r, NULL);
        return;
    }
    make_path_writable(t, l, path);
    /* Insert into the leaf. Each split leaves a separator and a new right sibling, which the parent
     * inserts after the child on the path. */
    struct record *key = r;
    struct tree_node *child = NULL;
    for (size_t i = path->depth; i-- > 0;) {
        struct tree_node *node = path->step[i].node;
        size_t at = path->step[i].at + (node->level > 0 ? 1 : 0);
        if (node->count < TREE_NODE_CAPACITY) {
            tree_node_insert(node, at, key, child);
            return;
        }
        child = split_and_insert(l, node, at, key, child, &key);
    }
    grow_root(t, l, key, child);
}

struct record *tree_replace(struct tree *t, struct lifetime *l, struct tree_path *path,
                            struct record *r)
{
    make_path_writable(t, l, path);
    struct record *old = tree_at(path);
    struct tree_node *leaf = path->step[path->depth - 1].node;
    /* The key is unchanged, so shared and heads remain valid. */
    leaf->keys[path->step[path->depth - 1].at] = r;
    subtract_from_totals(t, old);
    add_to_totals(t, r);
    return old;
}

/* --- Removing --- */

/* Fixes an underfull child by merging it with a sibling or borrowing from one. */
static void rebalance(struct lifetime *l, struct tree_node *parent, size_t slot)
{
    size_t left_slot = slot > 0 ? slot - 1 : 0;
    struct tree_node *left = make_writable(l, parent->children[left_slot]);
    struct tree_node *right = make_writable(l, parent->children[left_slot + 1]);
    parent->children[left_slot] = left;
    parent->children[left_slot + 1] = right;

    size_t count = (size_t)left->count + right->count;
    size_t left_count = count <= TREE_NODE_MERGED_MAX ? count : count / 2;
    struct record *old_separator = parent->keys[left_slot + 1];
    struct record *separator = tree_node_redistribute(left, right, old_separator, left_count);
    if (right->count == 0) {
        tree_node_remove(parent, left_slot + 1);
        lifetime_retire(l, &right->object);
    } else {
        if (left->level == 0) {
            separator = new_separator(l, left, right);
        }
        tree_node_set_key(parent, left_slot + 1, separator);
    }
    /* Between inner nodes, the old separator stays in use. Between leaves, nothing refers to it. */
    if (left->level == 0) {
        lifetime_retire(l, &old_separator->object);
    }
}

static void shrink_root(struct tree *t, struct lifetime *l)
{
    struct tree_node *root = t->root;
    if (root->level == 0 && root->count == 0) {
        t->root = NULL;
        lifetime_retire(l, &root->object);
    } else if (root->level > 0 && root->count == 1) {
        t->root = root->children[0];
        lifetime_retire(l, &root->object);
    }
}

struct record *tree_remove(struct tree *t, struct lifetime *l, struct tree_path *path)
{
    make_path_writable(t, l, path);
    struct record *r = tree_at(path);
    subtract_from_totals(t, r);
    size_t i = path->depth - 1;
    tree_node_remove(path->step[i].node, path->step[i].at);
    for (; i > 0 && path->step[i].node->count < TREE_NODE_MIN; i--) {
        rebalance(l, path->step[i - 1].node, path->step[i - 1].at);
    }
    shrink_root(t, l);
    return r;
}
