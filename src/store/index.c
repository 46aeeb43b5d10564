/* In-memory index of the log: the offset of each entry, and the terms as runs of entries. */
#include <stdlib.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "store/wal.h"

/* Makes the next wal_index_bytes() recompute the size of the older segments. */
static void invalidate_size_cache(struct wal *w)
{
    w->older_than = 0;
}

void wal_index_add(struct wal *w, uint64_t term, uint64_t offset_bytes)
{
    struct wal_segment *s = wal_active(w);
    uint64_t index = w->last.index + 1;
    ASSERT(offset_bytes < UINT32_MAX);
    if (s->count == 0) {
        s->first_index = index;
    }
    ASSERT(s->first_index + s->count == index);
    ARRAY_MAKE_ROOM(s->offsets, s->count, s->capacity, 64);
    s->offsets[s->count++] = (uint32_t)offset_bytes;
    if (w->runs_count == 0 || w->runs[w->runs_count - 1].term != term) {
        ARRAY_MAKE_ROOM(w->runs, w->runs_count, w->runs_capacity, 16);
        w->runs[w->runs_count++] = (struct wal_run){.index = index, .term = term};
    }
    w->last = (struct store_pos){.index = index, .term = term};
}

void wal_index_truncate(struct wal *w, uint64_t from)
{
    ASSERT(from > w->base.index);
    invalidate_size_cache(w);
    for (size_t i = w->segments_count; i-- > 0;) {
        struct wal_segment *s = &w->segments[i];
        if (s->count > 0 && s->first_index + s->count > from) {
            s->count = s->first_index < from ? (size_t)(from - s->first_index) : 0;
        }
    }
    while (w->runs_count > 0 && w->runs[w->runs_count - 1].index >= from) {
        w->runs_count--;
    }
    w->last = (struct store_pos){.index = from - 1, .term = wal_index_term(w, from - 1)};
}

void wal_index_base(struct wal *w, struct store_pos base)
{
    ASSERT(base.index >= w->base.index);
    invalidate_size_cache(w);
    w->base = base;
    /* Drop the runs before the run that contains the new base. */
    size_t dropped = 0;
    while (dropped + 1 < w->runs_count && w->runs[dropped + 1].index <= base.index) {
        dropped++;
    }
    for (size_t i = dropped; i < w->runs_count; i++) {
        w->runs[i - dropped] = w->runs[i];
    }
    w->runs_count -= dropped;
    if (w->last.index == base.index) {
        w->last = base; /* This supplies the term, which a truncation may have left unknown. */
    }
}

void wal_index_restart(struct wal *w, struct store_pos base)
{
    ASSERT(base.index > w->base.index);
    invalidate_size_cache(w);
    for (size_t i = 0; i < w->segments_count; i++) {
        w->segments[i].count = 0;
    }
    w->runs_count = 0;
    w->base = base;
    w->last = base;
}

/* Returns the size of a segment from its first uncompacted entry onward. */
static uint64_t live_bytes(const struct wal *w, const struct wal_segment *s)
{
    if (s->count == 0 || s->first_index + s->count - 1 <= w->base.index) {
        return 0;
    }
    uint64_t compacted = s->first_index <= w->base.index ? w->base.index + 1 - s->first_index : 0;
    return s->end_bytes - s->offsets[compacted];
}

uint64_t wal_index_bytes(struct wal *w)
{
    const struct wal_segment *active = wal_active(w);
    if (w->older_than != active->header.sequence) {
        w->older_than = active->header.sequence;
        w->older_bytes = 0;
        for (size_t i = 0; i + 1 < w->segments_count; i++) {
            w->older_bytes += live_bytes(w, &w->segments[i]);
        }
    }
    return w->older_bytes + live_bytes(w, active);
}

uint64_t wal_index_term(const struct wal *w, uint64_t index)
{
    if (index == w->base.index) {
        return w->base.term;
    }
    /* Find the first run that begins after the entry. The run before it contains the entry. */
    size_t lo = 0, hi = w->runs_count;
    while (lo < hi) {
        size_t middle = (lo + hi) / 2;
        if (w->runs[middle].index <= index) {
            lo = middle + 1;
        } else {
            hi = middle;
        }
    }
    return lo > 0 ? w->runs[lo - 1].term : 0;
}

const struct wal_segment *wal_index_find(const struct wal *w, uint64_t index)
{
    /* Segments are ordered and disjoint but may be empty. Search backward, because most reads are
     * near the end. */
    for (size_t i = w->segments_count; i-- > 0;) {
        const struct wal_segment *s = &w->segments[i];
        if (s->count > 0 && s->first_index <= index) {
            return index - s->first_index < s->count ? s : NULL;
        }
    }
    return NULL;
}

uint64_t wal_index_first(const struct wal *w)
{
    for (size_t i = 0; i < w->segments_count; i++) {
        if (w->segments[i].count > 0) {
            return w->segments[i].first_index;
        }
    }
    return w->last.index + 1;
}

uint64_t wal_index_condemned(const struct wal *w)
{
    uint64_t last = 0;
    for (size_t i = 0; i + 1 < w->segments_count; i++) {
        const struct wal_segment *s = &w->segments[i];
        if (s->header.sequence > w->condemned_sequence) {
            break;
        }
        if (s->count > 0) {
            last = s->first_index + s->count - 1;
        }
    }
    return last;
}
