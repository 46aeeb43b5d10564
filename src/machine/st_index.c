#include "machine/st_index.h"

#include <stdlib.h>

#include "base/alloc.h"
#include "machine/st_inline.h"

const struct st_index *st_index_find(const struct st_indexes *all, struct bytes table)
{
    for (size_t i = 0; i < ST_INDEX_CACHE_SIZE; i++) {
        const struct st_index *index = &all->entries[i];
        if (index->table.data == table.data && index->table.size == table.size) {
            return index;
        }
    }
    return NULL;
}

const struct st_index *st_index_build(struct st_indexes *all, struct bytes table)
{
    struct st_index *index = &all->entries[all->next];
    all->next = (all->next + 1) % ST_INDEX_CACHE_SIZE;
    free(index->offsets);
    struct st_elements e = st_elements_of(table);
    *index = (struct st_index){.table = table, .array = e.array};
    const size_t offsets_count = (size_t)e.left + 1; /* includes the end offset */
    index->offsets = alloc_resize(NULL, offsets_count, sizeof *index->offsets);
    struct value_key key;
    struct bytes value;
    uint32_t offset = (uint32_t)(e.reader.at - table.data);
    while (st_elements_next(&e, &key, &value)) {
        index->offsets[index->count++] = offset;
        offset = (uint32_t)(e.reader.at - table.data);
    }
    index->offsets[index->count] = offset;
    return index;
}

void st_index_clear(struct st_indexes *all)
{
    for (size_t i = 0; i < ST_INDEX_CACHE_SIZE; i++) {
        free(all->entries[i].offsets);
    }
    *all = (struct st_indexes){0};
}

void st_index_get(const struct st_index *index, uint32_t i, struct value_key *key,
                  struct bytes *value)
{
    const uint8_t *start = index->table.data + index->offsets[i];
    const uint8_t *end = index->table.data + index->offsets[i + 1];
    if (index->array) {
        *key = (struct value_key){.kind = VALUE_KEY_INTEGER, .integer = (int64_t)i + 1};
        *value = bytes_of(start, (size_t)(end - start));
        return;
    }
    struct reader r = reader_of(bytes_of(start, (size_t)(end - start)));
    value_key_read(&r, key);
    *value = bytes_of(r.at, reader_left(&r));
}

uint32_t st_index_seek(const struct st_index *index, const struct value_key *key)
{
    uint32_t low = 0;
    uint32_t high = index->count;
    while (low < high) {
        uint32_t middle = low + (high - low) / 2;
        struct value_key found;
        struct bytes value;
        st_index_get(index, middle, &found, &value);
        if (value_key_compare(&found, key) < 0) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    return low;
}
