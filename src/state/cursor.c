#include <string.h>

#include "base/assert.h"
#include "state/internal.h"
#include "state/tree_node.h"

/* Loads the record at the cursor's path, moving to the next leaf if the current one is
 * exhausted. */
static bool load_record(struct state_cursor *c)
{
    /* Climb out of exhausted nodes. The loop further down descends to the leftmost leaf below. */
    while (c->depth > 0 && c->path[c->depth - 1].at == c->path[c->depth - 1].node->count) {
        c->depth--;
        if (c->depth > 0) {
            c->path[c->depth - 1].at++;
        }
    }
    if (c->depth == 0) {
        c->key = (struct bytes){0};
        c->value = (struct bytes){0};
        return false;
    }
    for (;;) {
        const struct tree_node *node = c->path[c->depth - 1].node;
        size_t at = c->path[c->depth - 1].at;
        if (node->level == 0) {
            c->key = record_key(node->keys[at]);
            c->value = record_value(node->keys[at]);
            break;
        }
        c->path[c->depth].node = node->children[at];
        c->path[c->depth].at = 0;
        c->depth++;
    }
    /* A write may free the record, so state_next() needs a copy of the key. Snapshots never
     * change. */
    if (c->state != NULL && c->key.size > 0) {
        memcpy(c->last, c->key.data, c->key.size);
    }
    c->last_size = c->key.size;
    return true;
}

/* Seeks to the first key >= key, or > key if exclusive is set. */
static bool seek(struct state_cursor *c, struct bytes key, bool exclusive)
{
    bool equal = false; /* Only the leaf sets it. */
    c->depth = 0;
    for (const struct tree_node *node = c->root; node != NULL;) {
        ASSERT(c->depth < STATE_HEIGHT_MAX);
        size_t at =
            node->level > 0 ? tree_node_child(node, key) : tree_node_rank(node, key, &equal);
        c->path[c->depth].node = node;
        c->path[c->depth].at = at + (equal && exclusive ? 1 : 0);
        c->depth++;
        node = node->level > 0 ? node->children[at] : NULL;
    }
    return load_record(c);
}

bool state_seek(struct state_cursor *c, const struct state *s, struct bytes key)
{
    c->state = s;
    c->root = s->current.root;
    c->writes = s->writes;
    if (s->read_set != NULL) {
        read_set_add_all(s->read_set);
    }
    return seek(c, key, false);
}

bool state_seek_snapshot(struct state_cursor *c, const struct state_snapshot *snapshot,
                         struct bytes key)
{
    c->state = NULL;
    c->root = snapshot->tree.root;
    return seek(c, key, false);
}

bool state_next(struct state_cursor *c)
{
    ASSERT(c->depth > 0);
    if (c->state != NULL && c->writes != c->state->writes) {
        /* A write may have freed the nodes on the path. */
        c->root = c->state->current.root;
        c->writes = c->state->writes;
        return seek(c, bytes_of(c->last, c->last_size), true);
    }
    c->path[c->depth - 1].at++;
    return load_record(c);
}
