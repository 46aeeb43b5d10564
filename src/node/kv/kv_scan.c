#include "node/kv/kv_scan.h"

#include <stdlib.h>

#include "base/alloc.h"
#include "machine/kv.h"
#include "node/node_internal.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum {
    /* Visiting a record or comparing two records costs one unit, plus one for each UNIT_BYTES
     * compared. */
    STEP_UNITS = 4096,
    UNIT_BYTES = 512,
    PAGE_RECORDS_MAX = 1000,
    PAGE_BYTES_MAX = 256 << 10, /* exceeded by at most one record */
    CAPACITY_MIN = 128,
};

struct scan_entry {
    struct bytes path, record; /* state key and stored record */
    uint64_t rank;             /* value of a numeric sort field, or 0 */
};

/* ---- Bounds ---------------------------------------------------------------------------------- */

/* Sets out to the state key of a kv key. State keys have the same order as their kv keys. */
static void set_bound(const struct kv_scan *s, struct bytes key, struct buffer *out)
{
    /* No stored key is this long, so the remainder cannot affect a comparison. */
    key.size = key.size < STATE_KEY_BYTES_MAX ? key.size : STATE_KEY_BYTES_MAX;
    buffer_clear(out);
    buffer_add_bytes(out, buffer_bytes(&s->history->prefix));
    machine_kv_add_key(key, out);
}

/* Appending a zero byte yields the smallest state key that sorts after the key. */
static void set_bound_after(const struct kv_scan *s, struct bytes key, struct buffer *out)
{
    set_bound(s, key, out);
    buffer_add_u8(out, 0);
}

/* Sets s->hi to the first key after all keys with the prefix, by incrementing the last byte of the
 * prefix that can be incremented. */
static void set_prefix_end(struct kv_scan *s, struct bytes prefix)
{
    while (prefix.size > 0 && prefix.data[prefix.size - 1] == UINT8_MAX) {
        prefix.size--;
    }
    if (prefix.size == 0) {
        buffer_add_bytes(&s->hi, buffer_bytes(&s->history->prefix));
        buffer_add_u8(&s->hi, UINT8_MAX); /* sorts after all records; see machine/st_path.h */
        return;
    }
    buffer_add_bytes(&s->scratch, prefix);
    s->scratch.data[prefix.size - 1]++;
    set_bound(s, buffer_bytes(&s->scratch), &s->hi);
}

static struct bytes get_first_key(const struct kv_query *q)
{
    if (q->key.data != NULL) {
        return q->key;
    }
    return q->prefix.data != NULL ? q->prefix : q->from;
}

static void set_bounds(struct kv_scan *s)
{
    const struct kv_query *q = s->query;
    struct bytes from = get_first_key(q);
    if (q->after.data != NULL && bytes_compare(q->after, from) >= 0) {
        set_bound_after(s, q->after, &s->lo);
    } else {
        set_bound(s, from, &s->lo);
    }
    if (q->key.data != NULL) {
        set_bound_after(s, q->key, &s->hi);
    } else if (q->to.data != NULL) {
        set_bound(s, q->to, &s->hi);
    } else {
        set_prefix_end(s, q->prefix.data != NULL ? q->prefix : (struct bytes){0});
    }
}

void kv_scan_init(struct kv_scan *s, struct node *n, const struct kv_query *query,
                  struct kv_version at)
{
    *s = (struct kv_scan){.at = at,
                          .index = n->apply.last_applied,
                          .query = query,
                          .history = &n->history,
                          .state = n->state,
                          .position = kv_history_seek(&n->history, at.revision + 1),
                          .changes_left = at.changes,
                          .is_ordered = true};
    set_bounds(s);
    s->resume = buffer_bytes(&s->lo);
}

void kv_scan_close(struct kv_scan *s)
{
    if (s->snapshot != NULL) {
        state_snapshot_release(s->state, s->snapshot);
    }
    free(s->entries);
    buffer_close(&s->lo);
    buffer_close(&s->hi);
    buffer_close(&s->scratch);
    *s = (struct kv_scan){0};
}

void kv_scan_pin(struct kv_scan *s)
{
    if (s->snapshot == NULL) {
        s->snapshot = state_snapshot_take(s->state);
    }
}

uint64_t kv_scan_memory_bytes(const struct kv_scan *s)
{
    return s->capacity * sizeof *s->entries + s->lo.capacity + s->hi.capacity + s->scratch.capacity;
}

/* ---- Ordering -------------------------------------------------------------------------------- */

static struct kv_record decode_record(struct bytes stored)
{
    struct kv_record record = {0};
    (void)machine_kv_read_record(stored, &record);
    return record;
}

/* Strings are sorted by their contents, and other values by their encoding. */
static struct bytes get_sort_value(const struct scan_entry *e)
{
    struct bytes value = decode_record(e->record).value;
    struct reader r = reader_of(value);
    struct bytes text = read_str_or_bin(&r, SIZE_MAX);
    return r.err == ERR_OK ? text : value;
}

static int compare_bytes(struct kv_scan *s, struct bytes a, struct bytes b)
{
    s->work += (a.size < b.size ? a.size : b.size) / UNIT_BYTES;
    return bytes_compare(a, b);
}

/* Returns true if a precedes b in the result. Adds the cost of the comparison to s->work. */
static bool is_before(struct kv_scan *s, const struct scan_entry *a, const struct scan_entry *b)
{
    int order = (a->rank > b->rank) - (a->rank < b->rank);
    s->work++;
    if (s->query->sort == KV_SORT_KEY) {
        order = compare_bytes(s, a->path, b->path);
    } else if (s->query->sort == KV_SORT_VALUE) {
        order = compare_bytes(s, get_sort_value(a), get_sort_value(b));
    }
    if (order == 0) {
        return compare_bytes(s, a->path, b->path) < 0;
    }
    return s->query->descending ? order > 0 : order < 0;
}

/* Adds an entry to the heap. A sorted array is a valid heap, so ordered entries are appended. */
static void push_entry(struct kv_scan *s, const struct scan_entry *e)
{
    ARRAY_MAKE_ROOM(s->entries, s->matched, s->capacity, CAPACITY_MIN);
    size_t at = s->matched++;
    s->is_ordered = s->is_ordered && (at == 0 || is_before(s, &s->entries[at - 1], e));
    while (!s->is_ordered && at > 0 && is_before(s, e, &s->entries[(at - 1) / 2])) {
        s->entries[at] = s->entries[(at - 1) / 2];
        at = (at - 1) / 2;
    }
    s->entries[at] = *e;
}

/* Removes the root of the heap and stores it in the slot freed at the end of the heap. */
static void pop_entry(struct kv_scan *s)
{
    struct scan_entry *heap = s->entries;
    size_t size = s->matched - s->selected - 1, at = 0;
    struct scan_entry first = heap[0], last = heap[size];
    for (size_t child = 1; child < size; child = 2 * at + 1) {
        if (child + 1 < size && is_before(s, &heap[child + 1], &heap[child])) {
            child++;
        }
        if (!is_before(s, &heap[child], &last)) {
            break;
        }
        heap[at] = heap[child];
        at = child;
    }
    heap[at] = last;
    heap[size] = first;
}

/* Returns record i of the result. pop_entry() stores the records backward from the array's end. */
static const struct scan_entry *get_selected(const struct kv_scan *s, size_t i)
{
    return &s->entries[s->is_ordered ? i : s->matched - 1 - i];
}

static size_t get_result_bytes(const struct kv_scan *s, const struct scan_entry *e)
{
    return e->path.size - s->history->prefix.size + (s->query->keys_only ? 0 : e->record.size);
}

/* ---- Phases ---------------------------------------------------------------------------------- */

/* The bounds are inclusive, and a max of 0 means that there is none. */
static bool is_within(uint64_t value, uint64_t min, uint64_t max)
{
    return value >= min && (max == 0 || value <= max);
}

static uint64_t get_rank(const struct kv_record *r, enum kv_sort sort)
{
    switch (sort) {
    case KV_SORT_CHANGES:
        return r->changes;
    case KV_SORT_CREATED:
        return r->created;
    case KV_SORT_VERSION:
        return r->version;
    case KV_SORT_KEY:
    case KV_SORT_VALUE:
        break;
    }
    return 0;
}

/* Collects a record of the range if it passes the filters. */
static void collect(struct kv_scan *s, struct bytes path, struct bytes stored)
{
    const struct kv_query *q = s->query;
    const struct kv_record r = decode_record(stored);
    if (!q->count_only && is_within(r.version, q->min_version, q->max_version) &&
        is_within(r.created, q->min_created, q->max_created)) {
        uint64_t rank = get_rank(&r, q->sort);
        push_entry(s, &(struct scan_entry){.path = path, .record = stored, .rank = rank});
    }
}

/* Returns true if the record was written at or before the revision. A read of the latest revision
 * need not decode the record. */
static bool is_old_enough(const struct kv_scan *s, struct bytes stored)
{
    return s->at.revision == s->index || decode_record(stored).version <= s->at.revision;
}

/* Returns true if the remaining keys of the state can affect only the count. */
static bool has_enough(const struct kv_scan *s)
{
    const struct kv_query *q = s->query;
    const bool is_in_state_order = q->sort == KV_SORT_KEY && !q->descending;
    /* One record beyond the limit is needed to tell the caller that there are more. */
    return q->count_only || (is_in_state_order && q->limit > 0 && s->matched > q->limit);
}

static void scan_state(struct kv_scan *s)
{
    struct state_cursor c;
    bool has_key = s->snapshot != NULL ? state_seek_snapshot(&c, s->snapshot, s->resume)
                                       : state_seek(&c, s->state, s->resume);
    for (; has_key && compare_bytes(s, c.key, buffer_bytes(&s->hi)) < 0; has_key = state_next(&c)) {
        s->work++;
        if (s->work > STEP_UNITS) {
            s->resume = c.key;
            return;
        }
        if (!is_old_enough(s, c.value)) {
            continue;
        }
        s->count++;
        if (!has_enough(s)) {
            collect(s, c.key, c.value);
        } else if (!s->query->count) {
            break;
        }
    }
    /* A key has one record at a revision, so the history cannot add to a read that has found it. */
    bool found_only_key = s->query->key.data != NULL && s->count > 0;
    s->phase = found_only_key ? KV_SCAN_SORT : KV_SCAN_HISTORY;
}

static bool is_in_range(struct kv_scan *s, struct bytes path)
{
    return compare_bytes(s, path, buffer_bytes(&s->lo)) >= 0 &&
           compare_bytes(s, path, buffer_bytes(&s->hi)) < 0;
}

/* Collects the record that a change has replaced. The first at.changes changes after the revision
 * are included in the read, so they contribute their new record instead. */
static void visit_change(struct kv_scan *s, const struct kv_change *change)
{
    bool is_included = s->changes_left > 0 && change->index == s->at.revision + 1;
    struct bytes stored = is_included ? change->after : change->before;
    if (is_included) {
        s->changes_left--;
    }
    if (stored.size == 0 || !is_in_range(s, change->key)) {
        return;
    }
    if (is_included || is_old_enough(s, stored)) {
        s->count++;
        collect(s, change->key, stored);
    }
}

static void scan_history(struct kv_scan *s)
{
    for (; s->work < STEP_UNITS; s->work++) {
        struct kv_change change;
        if (!kv_history_next(&s->position, &change) || change.index > s->index) {
            s->phase = KV_SCAN_SORT;
            return;
        }
        visit_change(s, &change);
    }
}

static void select_entries(struct kv_scan *s)
{
    for (; s->work < STEP_UNITS; s->work++) {
        if (s->selected == s->matched || (s->query->limit > 0 && s->selected == s->query->limit)) {
            s->phase = KV_SCAN_DONE;
            return;
        }
        if (!s->is_ordered) {
            pop_entry(s);
        }
        s->selected_bytes += get_result_bytes(s, get_selected(s, s->selected));
        s->selected++;
    }
}

bool kv_scan_step(struct kv_scan *s)
{
    s->work = 0;
    if (s->phase == KV_SCAN_STATE) {
        scan_state(s);
    }
    if (s->phase == KV_SCAN_HISTORY) {
        scan_history(s);
    }
    if (s->phase == KV_SCAN_SORT) {
        select_entries(s);
    }
    return s->phase == KV_SCAN_DONE;
}

/* ---- Results --------------------------------------------------------------------------------- */

static struct bytes get_key(struct kv_scan *s, const struct scan_entry *e)
{
    return machine_kv_key(e->path, s->history->prefix.size, &s->scratch);
}

void kv_scan_write(struct kv_scan *s, struct buffer *out)
{
    uint32_t count = 0;
    size_t bytes = 0;
    while (s->written + count < s->selected && count < PAGE_RECORDS_MAX && bytes < PAGE_BYTES_MAX) {
        bytes += get_result_bytes(s, get_selected(s, s->written + count));
        count++;
    }
    write_array(out, count);
    for (uint32_t i = 0; i < count; i++) {
        const struct scan_entry *e = get_selected(s, s->written++);
        const struct kv_record record = decode_record(e->record);
        machine_kv_write_item(get_key(s, e), &record, s->query->keys_only, out);
    }
}

struct bytes kv_scan_last_key(struct kv_scan *s)
{
    return get_key(s, get_selected(s, s->written - 1));
}
