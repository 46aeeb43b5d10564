/* A single record keeps its whole slab allocated, and a slab serves only one size class. Without
 * defragmentation, a client could fill the quota, delete most records and repeat that with another
 * value size, until the process used many times the quota. */
#include <string.h>

#include "base/assert.h"
#include "state/internal.h"
#include "state/tree_node.h"

enum {
    SLACK_BYTES = 16 << 20,   /* minimum growth in unused memory before a pass starts */
    STEP_BYTES = 1 << 20,     /* copied per step */
    LEAF_COST_BYTES = 8 << 10 /* cost of visiting a leaf, expressed in bytes copied */
};

/* Sets d->next to the lower bound of the leaf after the path. At the last leaf, rewinds d->next for
 * the next pass and returns false. */
static bool advance(struct defragment *d, const struct tree_path *path)
{
    for (size_t i = path->depth; i-- > 0;) {
        const struct tree_node *node = path->step[i].node;
        size_t next = path->step[i].at + 1;
        if (node->level > 0 && next < node->count) {
            struct bytes separator = record_key(node->keys[next]);
            memcpy(d->next, separator.data, separator.size);
            d->next_size = separator.size;
            return true;
        }
    }
    d->next_size = 0;
    return false;
}

bool state_defragment(struct state *s)
{
    ASSERT(!s->in_transaction);
    struct defragment *d = &s->defragment;
    struct lifetime *l = &s->lifetime;
    if (s->restoring) {
        return false;
    }
    /* A pass cannot free all unused memory. The next one therefore starts only when the amount has
     * grown from its low point, by a margin that is larger for a larger state. */
    if (l->pool.unused_bytes < d->baseline_bytes) {
        d->baseline_bytes = l->pool.unused_bytes;
    }
    if (!d->is_running &&
        l->pool.unused_bytes > d->baseline_bytes + SLACK_BYTES + s->current.bytes / 4) {
        d->is_running = true;
        d->baseline_bytes = l->pool.unused_bytes;
    }
    for (size_t cost_bytes = 0; d->is_running && cost_bytes < STEP_BYTES;) {
        struct tree_path path;
        tree_find(&s->current, bytes_of(d->next, d->next_size), &path);
        cost_bytes += LEAF_COST_BYTES + tree_defragment(&s->current, l, &path);
        s->writes++; /* Objects may have moved, which invalidates cursors and saved paths. */
        d->is_running = advance(d, &path);
    }
    return d->is_running;
}
