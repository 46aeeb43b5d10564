/* Read sets for blocking queries. Each key of a watched read set is a waiter (base/waiters.h). A
 * read set that is too large, or that includes a range, waits for the empty prefix instead. */
#include "base/assert.h"
#include "base/hash.h"
#include "state/internal.h"

static bool watches_all_keys(const struct state_read_set *read_set)
{
    return read_set->count > STATE_READ_SET_MAX;
}

void read_set_add(struct state_read_set *read_set, struct bytes key)
{
    if (read_set->count < STATE_READ_SET_MAX) {
        read_set->keys[read_set->count].hash = hash_bytes(key);
    }
    /* The key that does not fit raises the count above the limit, where it then stays. */
    if (!watches_all_keys(read_set)) {
        read_set->count++;
    }
}

void read_set_add_all(struct state_read_set *read_set)
{
    read_set->count = STATE_READ_SET_MAX + 1;
}

void state_track_reads(struct state *s, struct state_read_set *read_set)
{
    s->read_set = read_set;
    if (read_set != NULL) {
        ASSERT(read_set->keys[0].waiter.group == NULL); /* The set is not being watched. */
        read_set->count = 0;
    }
}

void state_watch(struct state *s, struct state_read_set *read_set)
{
    if (watches_all_keys(read_set)) {
        read_set->keys[0].waiter.reader = read_set;
        waiters_add_prefix(&s->waiters, &read_set->keys[0].waiter, (struct bytes){0});
        return;
    }
    for (uint32_t i = 0; i < read_set->count; i++) {
        read_set->keys[i].waiter.reader = read_set;
        waiters_add_key(&s->waiters, &read_set->keys[i].waiter, read_set->keys[i].hash);
    }
}

void state_unwatch(struct state *s, struct state_read_set *read_set)
{
    for (uint32_t i = 0; i < STATE_READ_SET_MAX; i++) {
        waiters_remove(&s->waiters, &read_set->keys[i].waiter);
    }
}

struct state_read_set *state_next_woken(struct state *s)
{
    const struct key_waiter *waiter = waiters_first_woken(&s->waiters);
    if (waiter == NULL) {
        return NULL;
    }
    state_unwatch(s, waiter->reader);
    return waiter->reader;
}
