#include "state/lifetime.h"

#include "base/assert.h"
#include "state/tree_node.h"

enum {
    CHUNK_CAPACITY = 252, /* Makes a chunk 2 KiB. */
    STEP_BYTES = 4096     /* Unmapping a page costs about as much as freeing an object. */
};

/* Part of a snapshot's stack of retired objects. */
struct retired_chunk {
    struct object object;
    struct retired_chunk *next;
    size_t count;
    struct object *objects[CHUNK_CAPACITY];
};
_Static_assert(sizeof(struct retired_chunk) <= POOL_OBJECT_BYTES_MAX,
               "struct retired_chunk must fit in a slab");

/* State of the post-order traversal that frees a replaced tree. */
struct retired_tree {
    struct object object;
    uint64_t epoch; /* Earlier snapshots may reference the tree. */
    size_t depth;
    struct {
        struct tree_node *node;
        size_t at;
    } path[STATE_HEIGHT_MAX];
    STAILQ_ENTRY(retired_tree) link;
};

void lifetime_init(struct lifetime *l)
{
    *l = (struct lifetime){.epoch = 1};
    TAILQ_INIT(&l->live);
    TAILQ_INIT(&l->released);
    STAILQ_INIT(&l->retired_trees);
    pool_init(&l->pool);
}

void lifetime_close(struct lifetime *l)
{
    ASSERT(TAILQ_EMPTY(&l->live));
    ASSERT(!lifetime_has_garbage(l));
    ASSERT(l->object_bytes == 0);
    ASSERT(l->metadata_bytes == 0);
    pool_close(&l->pool);
}

void *lifetime_alloc(struct lifetime *l, size_t size_bytes)
{
    ASSERT(size_bytes <= UINT32_MAX);
    struct object *o = pool_alloc(&l->pool, (uint32_t)size_bytes);
    o->epoch_low = (uint32_t)l->epoch;
    o->epoch_high = (uint16_t)(l->epoch >> 32);
    l->object_bytes += size_bytes;
    return o;
}

static void free_object(struct lifetime *l, struct object *o)
{
    ASSERT(l->object_bytes >= o->size_bytes);
    l->object_bytes -= o->size_bytes;
    pool_free(&l->pool, o);
}

/* Allocates bookkeeping memory from the pool to avoid malloc latency spikes. */
static void *alloc_metadata(struct lifetime *l, size_t size_bytes)
{
    l->metadata_bytes += size_bytes;
    return pool_alloc(&l->pool, (uint32_t)size_bytes);
}

static void free_metadata(struct lifetime *l, struct object *o)
{
    l->metadata_bytes -= o->size_bytes;
    pool_free(&l->pool, o);
}

static void add_retired(struct lifetime *l, struct state_snapshot *snapshot, struct object *o)
{
    struct retired_chunk *chunk = snapshot->retired;
    if (chunk == NULL || chunk->count == CHUNK_CAPACITY) {
        chunk = alloc_metadata(l, sizeof *chunk);
        chunk->next = snapshot->retired;
        chunk->count = 0;
        snapshot->retired = chunk;
    }
    chunk->objects[chunk->count++] = o;
}

/* Removes and returns a retired object, or NULL. */
static struct object *pop_retired(struct lifetime *l, struct state_snapshot *snapshot)
{
    struct retired_chunk *chunk = snapshot->retired;
    if (chunk == NULL) {
        return NULL;
    }
    ASSERT(chunk->count > 0);
    struct object *o = chunk->objects[--chunk->count];
    if (chunk->count == 0) {
        snapshot->retired = chunk->next;
        free_metadata(l, &chunk->object);
    }
    return o;
}

/* Frees an object retired in `epoch`, or passes it to the newest snapshot that references it.
 * Returns the cost in steps. */
static size_t free_or_defer(struct lifetime *l, struct object *o, uint64_t epoch)
{
    /* Only a snapshot taken between the object's creation and its retirement references it. */
    struct state_snapshot *s = TAILQ_FIRST(&l->live);
    while (s != NULL && s->epoch >= epoch) {
        s = TAILQ_NEXT(s, link);
    }
    if (s != NULL && object_epoch(o) <= s->epoch) {
        add_retired(l, s, o);
        return 1;
    }
    size_t steps = 1 + o->size_bytes / STEP_BYTES;
    free_object(l, o);
    return steps;
}

void lifetime_retire(struct lifetime *l, struct object *o)
{
    if (lifetime_is_shared(l, o)) {
        l->retained_total_bytes += o->size_bytes;
    }
    free_or_defer(l, o, l->epoch);
}

void lifetime_retire_tree(struct lifetime *l, struct tree_node *root)
{
    if (root == NULL) {
        return;
    }
    struct retired_tree *tree = alloc_metadata(l, sizeof *tree);
    tree->epoch = l->epoch;
    tree->depth = 1;
    tree->path[0].node = root;
    tree->path[0].at = 0;
    STAILQ_INSERT_TAIL(&l->retired_trees, tree, link);
}

/* Advances the traversal by one slot, and returns the cost in steps. A node is released after its
 * children. */
static size_t step_retired_tree(struct lifetime *l, struct retired_tree *tree)
{
    struct tree_node *node = tree->path[tree->depth - 1].node;
    size_t at = tree->path[tree->depth - 1].at++;
    if (at == node->count) {
        tree->depth--;
        return free_or_defer(l, &node->object, tree->epoch);
    }
    if (node->level > 0) {
        ASSERT(tree->depth < STATE_HEIGHT_MAX);
        tree->path[tree->depth].node = node->children[at];
        tree->path[tree->depth].at = 0;
        tree->depth++;
    }
    if (at < tree_node_first(node)) {
        return 1; /* This slot has no key. */
    }
    return free_or_defer(l, &node->keys[at]->object, tree->epoch);
}

/* Disposes of one object that a released snapshot kept alive, or of the snapshot once none is left.
 * Newer snapshots do not reference these objects. Returns the cost in steps. */
static size_t reclaim_released(struct lifetime *l, struct state_snapshot *snapshot)
{
    struct object *o = pop_retired(l, snapshot);
    if (o != NULL) {
        return free_or_defer(l, o, snapshot->epoch);
    }
    TAILQ_REMOVE(&l->released, snapshot, link);
    free_metadata(l, &snapshot->object);
    return 1;
}

static size_t reclaim_retired_tree(struct lifetime *l, struct retired_tree *tree)
{
    size_t steps = step_retired_tree(l, tree);
    if (tree->depth == 0) {
        STAILQ_REMOVE_HEAD(&l->retired_trees, link);
        free_metadata(l, &tree->object);
    }
    return steps;
}

/* Does one unit of reclamation and returns its cost, which is at least 1. */
static size_t reclaim_one(struct lifetime *l)
{
    if (pool_has_empty(&l->pool)) {
        return 1 + pool_trim(&l->pool) / STEP_BYTES;
    }
    if (!TAILQ_EMPTY(&l->released)) {
        return reclaim_released(l, TAILQ_FIRST(&l->released));
    }
    return reclaim_retired_tree(l, STAILQ_FIRST(&l->retired_trees));
}

bool lifetime_reclaim(struct lifetime *l, size_t steps_max)
{
    while (steps_max > 0 && lifetime_has_garbage(l)) {
        size_t steps = reclaim_one(l);
        steps_max -= steps < steps_max ? steps : steps_max;
    }
    return lifetime_has_garbage(l);
}

struct state_snapshot *lifetime_snapshot(struct lifetime *l, const struct tree *current)
{
    /* Range reads take snapshots, so clients can advance the epoch. They cannot reach the limit,
     * which allows 80,000 snapshots per second for a century. */
    ASSERT(l->epoch < OBJECT_EPOCH_MAX);
    struct state_snapshot *snapshot = alloc_metadata(l, sizeof *snapshot);
    snapshot->tree = *current;
    snapshot->retired = NULL;
    snapshot->epoch = l->epoch++;
    l->newest = snapshot->epoch;
    TAILQ_INSERT_HEAD(&l->live, snapshot, link);
    return snapshot;
}

void lifetime_release(struct lifetime *l, struct state_snapshot *snapshot)
{
    TAILQ_REMOVE(&l->live, snapshot, link);
    TAILQ_INSERT_TAIL(&l->released, snapshot, link);
    struct state_snapshot *newest = TAILQ_FIRST(&l->live);
    l->newest = newest != NULL ? newest->epoch : 0;
}
