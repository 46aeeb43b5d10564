#include "script/hooks/watched_prefixes.h"

#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "script/core/host.h"

/* Most lookups fail, so use a Bloom filter of 2^16 bits. */
#define HASH_BLOOM 16
#include "base/hash_table.h"

struct watched_prefix {
    UT_hash_handle hh;
    uint32_t references; /* used only by the script thread, so it needs no lock */
    uint32_t size;
    uint8_t bytes[];
};

void watched_prefixes_init(struct watched_prefixes *set)
{
    *set = (struct watched_prefixes){0};
    pthread_mutex_init(&set->lock, NULL);
}

void watched_prefixes_close(struct watched_prefixes *set)
{
    ASSERT(set->table == NULL);
    pthread_mutex_destroy(&set->lock);
}

static struct watched_prefix *find(struct watched_prefixes *set, const uint8_t *data, uint32_t size)
{
    struct watched_prefix *found;
    /* The data of an empty key may be NULL, which must not reach memcmp(). */
    HASH_FIND(hh, set->table, size > 0 ? data : (const uint8_t *)"", size, found);
    return found;
}

struct watched_prefix *watched_prefixes_add(struct watched_prefixes *set, struct bytes prefix,
                                            uint64_t *from_index)
{
    uint32_t size =
        prefix.size < WATCHED_PREFIX_BYTES_MAX ? (uint32_t)prefix.size : WATCHED_PREFIX_BYTES_MAX;
    pthread_mutex_lock(&set->lock);
    struct watched_prefix *item = find(set, prefix.data, size);
    if (item == NULL) {
        item = alloc_zeroed(1, sizeof *item + size);
        item->size = size;
        memcpy(item->bytes, prefix.data, size);
/* With sanitizers, GCC warns about a harmless narrowing in uthash's Bloom filter. */
#pragma GCC diagnostic push
#pragma GCC diagnostic ignored "-Wconversion"
        HASH_ADD_KEYPTR(hh, set->table, item->bytes, size, item);
#pragma GCC diagnostic pop
        set->count_by_size[size]++;
        set->sizes |= UINT64_C(1) << size;
    }
    item->references++;
    *from_index = set->skipped_index + 1;
    pthread_mutex_unlock(&set->lock);
    return item;
}

void watched_prefixes_remove(struct watched_prefixes *set, struct watched_prefix *prefix)
{
    if (prefix == NULL || --prefix->references > 0) {
        return;
    }
    pthread_mutex_lock(&set->lock);
    HASH_DEL(set->table, prefix);
    if (--set->count_by_size[prefix->size] == 0) {
        set->sizes &= ~(UINT64_C(1) << prefix->size);
    }
    pthread_mutex_unlock(&set->lock);
    free(prefix);
}

/* Looks up the start of the key once for each size that is in use. The caller holds the lock. */
static bool has_prefix_of(struct watched_prefixes *set, struct bytes key)
{
    /* Each iteration takes the lowest bit that is set, and then clears it. */
    for (uint64_t sizes = set->sizes; sizes != 0; sizes &= sizes - 1) {
        const uint32_t size = (uint32_t)__builtin_ctzll(sizes);
        if (size <= key.size && find(set, key.data, size) != NULL) {
            return true;
        }
    }
    return false;
}

bool script_host_wants_change(struct script_host *host, uint64_t index, struct bytes key)
{
    struct watched_prefixes *set = &host->watched;
    pthread_mutex_lock(&set->lock);
    const bool matches = has_prefix_of(set, key);
    if (!matches && index > set->skipped_index) {
        set->skipped_index = index;
    }
    pthread_mutex_unlock(&set->lock);
    return matches;
}
