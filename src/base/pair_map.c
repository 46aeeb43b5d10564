#include "base/pair_map.h"

#include <stdlib.h>

#include "base/alloc.h"
#include "base/hash_table.h"

struct pair_entry {
    struct pair_key key;
    uint64_t value;
    UT_hash_handle hh;
};

void pair_map_close(struct pair_map *m)
{
    struct pair_entry *entry = m->entries;
    HASH_CLEAR(hh, m->entries); /* This leaves the entries linked to each other. */
    while (entry != NULL) {
        struct pair_entry *next = entry->hh.next;
        free(entry);
        entry = next;
    }
    m->count = 0;
}

uint64_t *pair_map_get(const struct pair_map *m, struct pair_key key)
{
    struct pair_entry *entry;
    HASH_FIND(hh, m->entries, &key, sizeof key, entry);
    return entry != NULL ? &entry->value : NULL;
}

uint64_t pair_map_put(struct pair_map *m, struct pair_key key, uint64_t value)
{
    const uint64_t *stored = pair_map_get(m, key);
    if (stored != NULL) {
        return *stored;
    }
    struct pair_entry *entry = NEW(struct pair_entry);
    entry->key = key;
    entry->value = value;
    HASH_ADD(hh, m->entries, key, sizeof entry->key, entry);
    m->count++;
    return value;
}
