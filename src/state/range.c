/* Range and prefix deletion. */
#include "base/bytes.h"
#include "state/internal.h"
#include "state/state.h"
#include "state/tree_node.h"

/* Passes on the cursor's path, so that the deletion needs no search of its own. */
static void delete_at(struct state *s, const struct state_cursor *c)
{
    s->found_writes = s->writes;
    s->found.depth = c->depth;
    for (size_t i = 0; i < c->depth; i++) {
        s->found.step[i].node = (struct tree_node *)c->path[i].node;
        s->found.step[i].at = c->path[i].at;
    }
    state_delete(s, c->key);
}

size_t state_delete_range(struct state *s, struct state_range range, size_t count_max)
{
    size_t count = 0;
    struct state_cursor c;
    for (bool on = state_seek(&c, s, range.lo); on && count < count_max; on = state_next(&c)) {
        if (range.hi.size > 0 && bytes_compare(c.key, range.hi) >= 0) {
            break;
        }
        delete_at(s, &c);
        count++;
    }
    return count;
}

size_t state_delete_prefix(struct state *s, struct bytes prefix, size_t count_max)
{
    size_t count = 0;
    struct state_cursor c;
    for (bool on = state_seek(&c, s, prefix); on && count < count_max; on = state_next(&c)) {
        if (common_prefix_size(c.key, prefix, prefix.size) < prefix.size) {
            break;
        }
        delete_at(s, &c);
        count++;
    }
    return count;
}
