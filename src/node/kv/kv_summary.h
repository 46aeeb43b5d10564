/* Bounded summary of the kv changes that a history has evicted. Private to src/node.
 *
 * The summary maps keys to the index of their last change, whether that was a write or a deletion.
 * When it is full, it replaces groups of keys with their common prefix, starting where the keys are
 * densest. It can therefore overstate the last change of a range, but never understates it. */
#ifndef MK_NODE_KV_KV_SUMMARY_H
#define MK_NODE_KV_KV_SUMMARY_H

#include "base/bytes.h"
#include "raft/raft.h"
#include "wire/reader.h"

enum {
    KV_SUMMARY_ITEMS_MAX = 4096,
    KV_SUMMARY_KEY_BYTES_MAX = 128, /* A longer key is recorded as a prefix of this size. */
};

/* The keys in [lo, hi) that have the prefix. An empty hi means that there is no upper bound. */
struct kv_keys {
    struct bytes prefix, lo, hi;
};
bool kv_keys_contain(const struct kv_keys *keys, struct bytes key);
/* Returns a prefix of all keys in the set. It is longer than keys->prefix if the bounds allow. */
struct bytes kv_keys_common_prefix(const struct kv_keys *keys);
/* Returns true if the set consists of the key lo. */
bool kv_keys_are_single(const struct kv_keys *keys);

/* A zeroed summary is empty. */
struct kv_summary {
    struct summary_item **items; /* Sorted and disjoint. */
    uint32_t count;
};

void kv_summary_close(struct kv_summary *s);
/* Records that the key has changed at index. */
void kv_summary_add(struct kv_summary *s, struct bytes key, raft_index index);
/* Returns an upper bound on the indexes that were added for the keys, or 0 if there are none. */
raft_index kv_summary_last_change(const struct kv_summary *s, const struct kv_keys *keys);

/* Encodes [[key, is_prefix, index], ...]. */
void kv_summary_write(const struct kv_summary *s, struct buffer *out);
/* Decodes into an empty summary, which must be closed even if the reader fails. */
void kv_summary_read(struct reader *r, struct kv_summary *out);

#endif
