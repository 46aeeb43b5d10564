/* Read sets for blocking queries. Watched keys are indexed by hash, so a write costs at most one
 * lookup. Hash collisions cause harmless spurious wake-ups. */
#include <xxhash.h>

#include "base/assert.h"
#include "state/internal.h"

static uint64_t hash_key(struct bytes key)
{
    return XXH3_64bits(key.data, key.size);
}

static struct watch_bucket *bucket_for(struct state *s, uint64_t hash)
{
    return &s->watched[hash % STATE_WATCH_BUCKETS];
}

static bool watches_all_keys(const struct state_read_set *read_set)
{
    return read_set->count > STATE_READ_SET_MAX;
}

void read_sets_init(struct state *s)
{
    TAILQ_INIT(&s->waiting);
    TAILQ_INIT(&s->waiting_for_any);
    TAILQ_INIT(&s->woken);
}

void read_set_add(struct state_read_set *read_set, struct bytes key)
{
    if (read_set->count < STATE_READ_SET_MAX) {
        read_set->keys[read_set->count].hash = hash_key(key);
    }
    read_set->count += !watches_all_keys(read_set);
}

void read_set_add_all(struct state_read_set *read_set)
{
    read_set->count = STATE_READ_SET_MAX + 1;
}

void state_track_reads(struct state *s, struct state_read_set *read_set)
{
    s->read_set = read_set;
    if (read_set != NULL) {
        ASSERT(read_set->list == NULL);
        read_set->count = 0;
    }
}

void state_watch(struct state *s, struct state_read_set *read_set)
{
    ASSERT(read_set->list == NULL);
    read_set->list = watches_all_keys(read_set) ? &s->waiting_for_any : &s->waiting;
    TAILQ_INSERT_TAIL(read_set->list, read_set, link);
    for (uint32_t i = 0; i < read_set->count && !watches_all_keys(read_set); i++) {
        read_set->keys[i].read_set = read_set;
        LIST_INSERT_HEAD(bucket_for(s, read_set->keys[i].hash), &read_set->keys[i], link);
    }
}

void state_unwatch(struct state *s, struct state_read_set *read_set)
{
    if (read_set->list == &s->waiting) {
        for (uint32_t i = 0; i < read_set->count; i++) {
            LIST_REMOVE(&read_set->keys[i], link);
        }
    }
    if (read_set->list != NULL) {
        TAILQ_REMOVE(read_set->list, read_set, link);
        read_set->list = NULL;
    }
}

struct state_read_set *state_next_woken(struct state *s)
{
    struct state_read_set *read_set = TAILQ_FIRST(&s->woken);
    if (read_set != NULL) {
        state_unwatch(s, read_set);
    }
    return read_set;
}

static void wake(struct state *s, struct state_read_set *read_set)
{
    state_unwatch(s, read_set);
    read_set->list = &s->woken;
    TAILQ_INSERT_TAIL(&s->woken, read_set, link);
}

static void wake_all(struct state *s, struct read_set_list *list)
{
    while (!TAILQ_EMPTY(list)) {
        wake(s, TAILQ_FIRST(list));
    }
}

void read_sets_wake(struct state *s, struct bytes key)
{
    wake_all(s, &s->waiting_for_any);
    if (TAILQ_EMPTY(&s->waiting)) {
        return;
    }
    uint64_t hash = hash_key(key);
    struct watch_bucket *bucket = bucket_for(s, hash);
    struct state_read_key *at = LIST_FIRST(bucket);
    while (at != NULL) {
        if (at->hash == hash) {
            wake(s, at->read_set);
            at = LIST_FIRST(bucket); /* Restart, because wake() may unlink several entries. */
        } else {
            at = LIST_NEXT(at, link);
        }
    }
}

void read_sets_wake_all(struct state *s)
{
    wake_all(s, &s->waiting_for_any);
    wake_all(s, &s->waiting);
}
