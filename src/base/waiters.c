#include "base/waiters.h"

#include <stdlib.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/hash_table.h"

/* The prefix_size of a group that waits for one key. No prefix has this size. */
enum { WHOLE_KEY = WAITERS_PREFIX_BYTES_MAX + 1 };

/* A group is identified by a 64-bit hash alone, because a collision only wakes readers early. */
struct group_id {
    uint64_t hash;
    uint64_t prefix_size; /* or WHOLE_KEY */
};

/* A group is either in the hash table or on the woken queue, and is never empty. */
struct waiter_group {
    struct group_id id;
    UT_hash_handle hh;
    TAILQ_HEAD(, key_waiter) members;
    bool is_woken;
    uint64_t tag; /* of the write that woke the group */
    TAILQ_ENTRY(waiter_group) woken_link;
};

void waiters_init(struct waiters *w)
{
    *w = (struct waiters){0};
    TAILQ_INIT(&w->woken);
}

static struct waiter_group *find_group(const struct waiters *w, struct group_id id)
{
    struct waiter_group *g;
    HASH_FIND_BYHASHVALUE(hh, w->groups, &id, sizeof id, (unsigned)id.hash, g);
    return g;
}

static struct waiter_group *add_group(struct waiters *w, struct group_id id)
{
    struct waiter_group *g = NEW(struct waiter_group);
    g->id = id;
    TAILQ_INIT(&g->members);
    HASH_ADD_BYHASHVALUE(hh, w->groups, id, sizeof id, (unsigned)id.hash, g);
    if (id.prefix_size != WHOLE_KEY) {
        w->prefixes_by_size[id.prefix_size]++;
        if (id.prefix_size >= w->prefix_size_end) {
            w->prefix_size_end = (uint32_t)id.prefix_size + 1;
        }
    }
    return g;
}

static void remove_from_table(struct waiters *w, struct waiter_group *g)
{
    HASH_DEL(w->groups, g);
    if (g->id.prefix_size != WHOLE_KEY) {
        w->prefixes_by_size[g->id.prefix_size]--;
    }
    while (w->prefix_size_end > 0 && w->prefixes_by_size[w->prefix_size_end - 1] == 0) {
        w->prefix_size_end--;
    }
}

static void add_waiter(struct waiters *w, struct key_waiter *waiter, struct group_id id)
{
    ASSERT(waiter->group == NULL);
    struct waiter_group *g = find_group(w, id);
    waiter->group = g != NULL ? g : add_group(w, id);
    TAILQ_INSERT_TAIL(&waiter->group->members, waiter, link);
}

static struct group_id identify_prefix(struct bytes key, size_t size)
{
    return (struct group_id){.hash = hash_bytes(bytes_of(key.data, size)), .prefix_size = size};
}

void waiters_add_key(struct waiters *w, struct key_waiter *waiter, uint64_t key_hash)
{
    add_waiter(w, waiter, (struct group_id){.hash = key_hash, .prefix_size = WHOLE_KEY});
}

void waiters_add_prefix(struct waiters *w, struct key_waiter *waiter, struct bytes prefix)
{
    size_t size = prefix.size < WAITERS_PREFIX_BYTES_MAX ? prefix.size : WAITERS_PREFIX_BYTES_MAX;
    add_waiter(w, waiter, identify_prefix(prefix, size));
}

void waiters_remove(struct waiters *w, struct key_waiter *waiter)
{
    struct waiter_group *g = waiter->group;
    if (g == NULL) {
        return;
    }
    TAILQ_REMOVE(&g->members, waiter, link);
    waiter->group = NULL;
    if (!TAILQ_EMPTY(&g->members)) {
        return;
    }
    if (g->is_woken) {
        TAILQ_REMOVE(&w->woken, g, woken_link);
    } else {
        remove_from_table(w, g);
    }
    free(g);
}

/* Accepts NULL. A reader that waits for the same key afterward starts a new group. */
static void wake_group(struct waiters *w, struct waiter_group *g, uint64_t tag)
{
    if (g != NULL) {
        remove_from_table(w, g);
        g->is_woken = true;
        g->tag = tag;
        TAILQ_INSERT_TAIL(&w->woken, g, woken_link);
    }
}

void waiters_wake(struct waiters *w, struct bytes key, uint64_t tag)
{
    for (size_t size = 0; size < w->prefix_size_end && size <= key.size; size++) {
        if (w->prefixes_by_size[size] > 0) {
            wake_group(w, find_group(w, identify_prefix(key, size)), tag);
        }
    }
    /* The test avoids hashing the key if no group is left. */
    if (waiters_are_waiting(w)) {
        const struct group_id id = {.hash = hash_bytes(key), .prefix_size = WHOLE_KEY};
        wake_group(w, find_group(w, id), tag);
    }
}

void waiters_wake_all(struct waiters *w, uint64_t tag)
{
    while (waiters_are_waiting(w)) {
        wake_group(w, w->groups, tag);
    }
}

struct key_waiter *waiters_first_woken(const struct waiters *w)
{
    const struct waiter_group *g = TAILQ_FIRST(&w->woken);
    return g != NULL ? TAILQ_FIRST(&g->members) : NULL;
}

bool waiter_is_woken(const struct key_waiter *waiter, uint64_t *tag)
{
    bool is_woken = waiter->group != NULL && waiter->group->is_woken;
    if (is_woken) {
        *tag = waiter->group->tag;
    }
    return is_woken;
}
