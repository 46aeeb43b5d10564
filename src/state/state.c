#include "state/state.h"

#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "state/internal.h"
#include "state/record.h"

enum {
    RECLAIM_PER_WRITE = 4, /* Matches the rate at which writes retire objects. */
    UNDO_KEPT_MAX = 1024   /* Journal capacity retained between transactions. */
};

struct state *state_new(void)
{
    struct state *s = NEW(struct state);
    lifetime_init(&s->lifetime);
    waiters_init(&s->waiters);
    return s;
}

void state_free(struct state *s)
{
    if (s == NULL) {
        return;
    }
    if (s->in_transaction) {
        state_rollback(s);
    }
    if (s->restoring) {
        state_restore_cancel(s);
    }
    lifetime_retire_tree(&s->lifetime, s->current.root);
    lifetime_reclaim(&s->lifetime, SIZE_MAX);
    lifetime_close(&s->lifetime);
    free(s->undo);
    free(s);
}

/* --- Reading --- */

static bool get_value(const struct record *r, struct bytes *value_out)
{
    if (r == NULL) {
        return false;
    }
    *value_out = record_value(r);
    return true;
}

bool state_get(const struct state *s, struct bytes key, struct bytes *value_out)
{
    if (s->read_set != NULL) {
        read_set_add(s->read_set, key);
    }
    return get_value(tree_get(&s->current, key), value_out);
}

struct state_hash state_hash(const struct state *s)
{
    return s->current.hash;
}

uint64_t state_count(const struct state *s)
{
    return s->current.count;
}

uint64_t state_bytes(const struct state *s)
{
    return s->current.bytes;
}

uint64_t state_charged_bytes(const struct state *s)
{
    return s->current.charged_bytes;
}

uint64_t state_memory_bytes(const struct state *s)
{
    return s->lifetime.object_bytes + s->lifetime.metadata_bytes + sizeof *s +
           s->undo_capacity * sizeof s->undo[0];
}

uint64_t state_retained_total_bytes(const struct state *s)
{
    return s->lifetime.retained_total_bytes;
}

/* --- Writing --- */

void state_set_listener(struct state *s, const struct state_listener *listener)
{
    s->listener = *listener;
}

static void notify_listener(const struct state_listener *listener, const struct record *old,
                            const struct record *current)
{
    struct bytes key = record_key(current != NULL ? current : old);
    if (listener->changed != NULL && key.size >= listener->prefix.size &&
        memcmp(key.data, listener->prefix.data, listener->prefix.size) == 0) {
        listener->changed(listener->ctx, key, old != NULL ? record_value(old) : (struct bytes){0},
                          current != NULL ? record_value(current) : (struct bytes){0});
    }
}

/* Journals or publishes a write and wakes its watchers. Takes ownership of the old record. `old` is
 * NULL for an insert, and `current` for a delete. */
static void finish_write(struct state *s, struct bytes key, struct record *old,
                         struct record *current)
{
    s->writes++;
    waiters_wake(&s->waiters, key, 0);
    if (s->in_transaction) {
        if (s->undo_count == s->undo_capacity) {
            s->undo_capacity = s->undo_capacity > 0 ? 2 * s->undo_capacity : 16;
            s->undo = alloc_resize(s->undo, s->undo_capacity, sizeof s->undo[0]);
        }
        s->undo[s->undo_count++] = (struct undo){.old = old, .current = current};
    } else {
        notify_listener(&s->listener, old, current);
        if (old != NULL) {
            lifetime_retire(&s->lifetime, &old->object);
        }
    }
    if (lifetime_has_garbage(&s->lifetime)) {
        lifetime_reclaim(&s->lifetime, RECLAIM_PER_WRITE);
    }
}

/* Returns true if s->found is the path to this key. */
static bool is_found(const struct state *s, struct bytes key)
{
    const bool is_valid = s->found_writes == s->writes && s->found.depth > 0;
    return is_valid && bytes_equal(record_key(tree_at(&s->found)), key);
}

bool state_get_for_update(struct state *s, struct bytes key, struct bytes *value_out)
{
    /* Only state_get() records the key in the read set. */
    if (s->read_set != NULL) {
        return state_get(s, key, value_out);
    }
    if (!is_found(s, key)) {
        s->found_writes = s->writes;
        if (!tree_find(&s->current, key, &s->found)) {
            s->found.depth = 0;
            return false;
        }
    }
    return get_value(tree_at(&s->found), value_out);
}

/* Like tree_find(), but reuses the result of state_get_for_update(). */
static bool find_for_write(const struct state *s, struct bytes key, struct tree_path *path_out)
{
    if (is_found(s, key)) {
        *path_out = s->found;
        return true;
    }
    return tree_find(&s->current, key, path_out);
}

enum err state_set(struct state *s, struct bytes key, struct bytes value)
{
    ASSERT(!s->restoring);
    if (key.size > STATE_KEY_BYTES_MAX || value.size > STATE_VALUE_BYTES_MAX) {
        return ERR_TOO_LARGE;
    }
    struct tree_path path;
    if (!find_for_write(s, key, &path)) {
        struct record *current = record_new(&s->lifetime, key, value);
        tree_insert(&s->current, &s->lifetime, &path, current);
        finish_write(s, key, NULL, current);
    } else if (!bytes_equal(record_value(tree_at(&path)), value)) {
        struct record *current = record_new(&s->lifetime, key, value);
        struct record *old = tree_replace(&s->current, &s->lifetime, &path, current);
        finish_write(s, key, old, current);
    }
    return ERR_OK;
}

bool state_delete(struct state *s, struct bytes key)
{
    ASSERT(!s->restoring);
    struct tree_path path;
    if (!find_for_write(s, key, &path)) {
        return false;
    }
    finish_write(s, key, tree_remove(&s->current, &s->lifetime, &path), NULL);
    return true;
}

/* --- Transactions --- */

void state_begin(struct state *s)
{
    ASSERT(!s->in_transaction);
    ASSERT(!s->restoring);
    ASSERT(s->undo_count == 0);
    s->in_transaction = true;
    s->before = s->current;
}

static void end_transaction(struct state *s)
{
    s->in_transaction = false;
    s->undo_count = 0;
    if (s->undo_capacity > UNDO_KEPT_MAX) {
        free(s->undo);
        s->undo = NULL;
        s->undo_capacity = 0;
    }
}

void state_visit_uncommitted(const struct state *s, const struct state_listener *listener)
{
    ASSERT(s->in_transaction);
    for (size_t i = 0; i < s->undo_count; i++) {
        notify_listener(listener, s->undo[i].old, s->undo[i].current);
    }
}

void state_commit(struct state *s)
{
    ASSERT(s->in_transaction);
    for (size_t i = 0; i < s->undo_count; i++) {
        notify_listener(&s->listener, s->undo[i].old, s->undo[i].current);
        if (s->undo[i].old != NULL) {
            lifetime_retire(&s->lifetime, &s->undo[i].old->object);
        }
    }
    end_transaction(s);
}

static void undo(struct state *s, struct undo u)
{
    struct tree_path path;
    struct bytes key = record_key(u.current != NULL ? u.current : u.old);
    bool found = tree_find(&s->current, key, &path);
    ASSERT(found == (u.current != NULL));
    if (u.current == NULL) {
        tree_insert(&s->current, &s->lifetime, &path, u.old);
        return;
    }
    ASSERT(tree_at(&path) == u.current);
    if (u.old == NULL) {
        tree_remove(&s->current, &s->lifetime, &path);
    } else {
        tree_replace(&s->current, &s->lifetime, &path, u.old);
    }
    lifetime_retire(&s->lifetime, &u.current->object);
}

void state_rollback(struct state *s)
{
    ASSERT(s->in_transaction);
    s->writes += s->undo_count; /* Undoing a write invalidates cursors, as the write did. */
    while (s->undo_count > 0) {
        undo(s, s->undo[--s->undo_count]);
    }
    end_transaction(s);
    ASSERT(s->current.count == s->before.count);
    ASSERT(s->current.bytes == s->before.bytes);
    ASSERT(state_hash_equal(s->current.hash, s->before.hash));
}

bool state_in_transaction(const struct state *s)
{
    return s->in_transaction;
}

/* --- Snapshots --- */

struct state_snapshot *state_snapshot_take(struct state *s)
{
    ASSERT(!s->in_transaction);
    ASSERT(!s->restoring);
    return lifetime_snapshot(&s->lifetime, &s->current);
}

void state_snapshot_release(struct state *s, struct state_snapshot *snapshot)
{
    lifetime_release(&s->lifetime, snapshot);
}

struct state_hash state_snapshot_hash(const struct state_snapshot *snapshot)
{
    return snapshot->tree.hash;
}

uint64_t state_snapshot_count(const struct state_snapshot *snapshot)
{
    return snapshot->tree.count;
}

uint64_t state_snapshot_bytes(const struct state_snapshot *snapshot)
{
    return snapshot->tree.bytes;
}

bool state_reclaim(struct state *s, size_t steps_max)
{
    return lifetime_reclaim(&s->lifetime, steps_max);
}
