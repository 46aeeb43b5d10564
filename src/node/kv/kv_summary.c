#include "node/kv/kv_summary.h"

#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/match.h"
#include "base/min.h"
#include "wire/writer.h"

struct summary_item {
    raft_index index; /* Last change of the keys that the item stands for. */
    bool is_prefix;   /* Stands for all keys that begin with `key`. */
    uint8_t size;
    uint8_t key[];
};

bool kv_keys_contain(const struct kv_keys *keys, struct bytes key)
{
    return has_prefix(key, keys->prefix) &&
           (keys->lo.size == 0 || bytes_compare(key, keys->lo) >= 0) &&
           (keys->hi.size == 0 || bytes_compare(key, keys->hi) < 0);
}

struct bytes kv_keys_common_prefix(const struct kv_keys *keys)
{
    size_t size = 0;
    while (size < keys->lo.size && size < keys->hi.size &&
           keys->lo.data[size] == keys->hi.data[size]) {
        size++;
    }
    return size > keys->prefix.size ? bytes_of(keys->lo.data, size) : keys->prefix;
}

bool kv_keys_are_single(const struct kv_keys *keys)
{
    /* The successor of a key is that key followed by a zero byte. No key sorts between the two. */
    const bool ends_at_successor = keys->hi.size == keys->lo.size + 1 &&
                                   keys->hi.data[keys->lo.size] == 0 &&
                                   has_prefix(keys->hi, keys->lo);
    return ends_at_successor && has_prefix(keys->lo, keys->prefix);
}

/* ---- Items ----------------------------------------------------------------------------------- */

static struct bytes key_of(const struct summary_item *item)
{
    return bytes_of(item->key, item->size);
}

static bool covers(const struct summary_item *item, struct bytes key)
{
    return (item->is_prefix || item->size == key.size) && has_prefix(key, key_of(item));
}

/* Returns the position of the item that covers the key, or else of the first item after it. */
static uint32_t find(const struct kv_summary *s, struct bytes key)
{
    uint32_t lo = 0, hi = s->count;
    while (lo < hi) {
        uint32_t middle = lo + (hi - lo) / 2;
        if (bytes_compare(key_of(s->items[middle]), key) <= 0) {
            lo = middle + 1;
        } else {
            hi = middle;
        }
    }
    return lo > 0 && covers(s->items[lo - 1], key) ? lo - 1 : lo;
}

/* Inserts an item at a position. The summary must have room, and the key must not be too long. */
static void insert(struct kv_summary *s, uint32_t at, struct bytes key, raft_index index)
{
    if (s->items == NULL) {
        s->items = alloc_zeroed(KV_SUMMARY_ITEMS_MAX, sizeof(struct summary_item *));
    }
    struct summary_item *item = alloc_bytes(sizeof *item + key.size);
    item->index = index;
    /* A key of the maximum size may have been truncated. */
    item->is_prefix = key.size == KV_SUMMARY_KEY_BYTES_MAX;
    item->size = (uint8_t)key.size;
    if (key.size > 0) {
        memcpy(item->key, key.data, key.size);
    }
    memmove(&s->items[at + 1], &s->items[at], (s->count - at) * sizeof(struct summary_item *));
    s->items[at] = item;
    s->count++;
}

void kv_summary_close(struct kv_summary *s)
{
    for (uint32_t i = 0; i < s->count; i++) {
        free(s->items[i]);
    }
    free(s->items);
    *s = (struct kv_summary){0};
}

/* ---- Coarsening ------------------------------------------------------------------------------ */

/* The sorted items are the leaves of a trie, and the boundary between two neighbors belongs to the
 * node at their common prefix. The density of a node is the product of the numbers of children on
 * the path from the root to that node. Collapsing the densest nodes first gives sibling subtrees
 * equal shares of the summary, so a crowded prefix does not reduce the precision of the others. */
struct boundary {
    uint64_t density;
    uint8_t shared_bytes; /* Length of the common prefix of the two neighbors. */
};

static uint8_t count_shared_bytes(const struct summary_item *a, const struct summary_item *b)
{
    uint8_t size = 0;
    while (size < a->size && size < b->size && a->key[size] == b->key[size]) {
        size++;
    }
    return size;
}

/* Sets the densities of the `count` boundaries of one subtree. The depth of the recursion is at
 * most KV_SUMMARY_KEY_BYTES_MAX. */
static void assign_densities(struct boundary *b, uint32_t count, uint64_t parent_density)
{
    /* The boundaries with the shortest common prefix belong to the root of the subtree, and
     * separate its children. */
    uint8_t shared_bytes = UINT8_MAX;
    uint64_t children = 1;
    for (uint32_t i = 0; i < count; i++) {
        if (b[i].shared_bytes < shared_bytes) {
            shared_bytes = b[i].shared_bytes;
            children = 1;
        }
        if (b[i].shared_bytes == shared_bytes) {
            children++;
        }
    }
    /* The product is capped so that it cannot overflow. */
    const uint64_t density = min_u64(parent_density, UINT64_MAX / children) * children;
    uint32_t i = 0;
    while (i < count) {
        if (b[i].shared_bytes == shared_bytes) {
            b[i++].density = density;
            continue;
        }
        /* A run of boundaries with longer common prefixes is the subtree of one child. */
        const uint32_t start = i;
        while (i < count && b[i].shared_bytes > shared_bytes) {
            i++;
        }
        assign_densities(b + start, i - start, density);
    }
}

static uint32_t count_sparser(const struct boundary *b, uint32_t count, uint64_t density)
{
    uint32_t found = 0;
    for (uint32_t i = 0; i < count; i++) {
        if (b[i].density < density) {
            found++;
        }
    }
    return found;
}

/* Returns the density from which boundaries collapse. It is the largest power of two that lets fewer
 * than half of the boundaries survive. */
static uint64_t find_density_limit(const struct boundary *b, uint32_t count)
{
    uint64_t limit = 2; /* No density is lower. */
    while (limit < UINT64_MAX / 4 && count_sparser(b, count, 2 * limit) < count / 2) {
        limit *= 2;
    }
    return limit;
}

/* Frees at least half of the items by merging neighbors into their common prefix. The root has at
 * most 257 children (one for each byte value, and the empty key), so it never collapses. */
static void coarsen(struct kv_summary *s)
{
    const uint32_t count = s->count - 1; /* Boundary i lies between the items i and i + 1. */
    struct boundary *b = alloc_zeroed(count, sizeof *b);
    for (uint32_t i = 0; i < count; i++) {
        b[i].shared_bytes = count_shared_bytes(s->items[i], s->items[i + 1]);
    }
    assign_densities(b, count, 1);
    const uint64_t limit = find_density_limit(b, count);
    /* A node is denser than its ancestors, so entire subtrees collapse and the items stay
     * disjoint. */
    s->count = 1;
    for (uint32_t i = 0; i < count; i++) {
        struct summary_item *kept = s->items[s->count - 1], *next = s->items[i + 1];
        if (b[i].density < limit) {
            s->items[s->count++] = next;
            continue;
        }
        kept->index = max_u64(kept->index, next->index);
        kept->is_prefix = true;
        kept->size = (uint8_t)min_u64(kept->size, b[i].shared_bytes);
        free(next);
    }
    free(b);
}

/* ---- Updates and queries --------------------------------------------------------------------- */

void kv_summary_add(struct kv_summary *s, struct bytes key, raft_index index)
{
    if (s->count == KV_SUMMARY_ITEMS_MAX) {
        coarsen(s);
    }
    key.size = (size_t)min_u64(key.size, KV_SUMMARY_KEY_BYTES_MAX);
    const uint32_t at = find(s, key);
    if (at < s->count && covers(s->items[at], key)) {
        s->items[at]->index = max_u64(s->items[at]->index, index);
    } else {
        insert(s, at, key, index);
    }
}

raft_index kv_summary_last_change(const struct kv_summary *s, const struct kv_keys *keys)
{
    const struct bytes start = bytes_compare(keys->lo, keys->prefix) > 0 ? keys->lo : keys->prefix;
    /* No key of the set is smaller than start, so the set is empty unless it contains start. The
     * loop would still count an item that covers start, and so reveal when a key outside the set,
     * which the client may have no permission to read, has changed. */
    if (!kv_keys_contain(keys, start)) {
        return 0;
    }
    raft_index last = 0;
    for (uint32_t i = find(s, start); i < s->count; i++) {
        const struct summary_item *item = s->items[i];
        if (!covers(item, start) && !kv_keys_contain(keys, key_of(item))) {
            break;
        }
        last = max_u64(last, item->index);
    }
    return last;
}

/* ---- Encoding -------------------------------------------------------------------------------- */

void kv_summary_write(const struct kv_summary *s, struct buffer *out)
{
    write_array(out, s->count);
    for (uint32_t i = 0; i < s->count; i++) {
        write_array(out, 3);
        write_bin(out, key_of(s->items[i]));
        write_bool(out, s->items[i]->is_prefix);
        write_u64(out, s->items[i]->index);
    }
}

/* Returns true if the summary has room, and the key sorts after all keys that its items cover. */
static bool can_append(const struct kv_summary *s, struct bytes key)
{
    return s->count < KV_SUMMARY_ITEMS_MAX && find(s, key) == s->count;
}

void kv_summary_read(struct reader *r, struct kv_summary *out)
{
    const uint32_t count = read_array(r);
    for (uint32_t i = 0; i < count && r->err == ERR_OK; i++) {
        read_array_of(r, 3);
        const struct bytes key = read_bin(r, KV_SUMMARY_KEY_BYTES_MAX);
        const bool is_prefix = read_bool(r);
        const raft_index index = read_u64(r);
        if (r->err == ERR_OK && !can_append(out, key)) {
            reader_fail(r, ERR_INVALID);
        }
        if (r->err == ERR_OK) {
            insert(out, i, key, index);
            out->items[i]->is_prefix |= is_prefix;
        }
    }
}
