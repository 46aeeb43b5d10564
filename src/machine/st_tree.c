#include "machine/st_tree.h"

#include <string.h>

#include "base/assert.h"
#include "base/match.h"
#include "base/min.h"
#include "machine/machine.h"
#include "machine/st_inline.h"
#include "machine/st_path.h"
#include "wire/extent.h"
#include "wire/writer.h"

/* Marker of an expanded table: a byte unused by MessagePack, then a flag that selects array or map
 * encoding when the table is empty. */
enum { MARKER = 0xc1, MARKER_BYTES = 2, MARKER_MAP = 0, MARKER_EMPTY_ARRAY = 1 };
enum { BISECTING_CLUSTER_VERSION = 5 };
/* Appended to a table's path, these bytes sort after and before all of its descendants. */
enum { BEYOND_SUBTREE = 0xff, BEFORE_SUBTREE = 0x01 };
enum {
    COST_PER_ENTRY = 16,
    COST_PER_STEP = 8, /* per cursor step */
    COST_PER_SCAN = 2, /* of an inline table, in addition to its values */
    BYTES_PER_UNIT = 16,
    /* Cost of rewriting an inline table, by its size and by the path to the change within it. */
    REWRITTEN_BYTES_PER_UNIT = 2,
    COST_PER_NESTED_PATH_BYTE = 4,
    TABLE_HEADER_BYTES_MAX = 5, /* in MessagePack */
    /* The root, the nested tables, and an element of the deepest one. */
    PATH_ENDS_MAX = 1 + VALUE_DEPTH_MAX + 1,
    DELETE_BATCH_SIZE = 256,
    DUMP_PAGE_BYTES = 256 * 1024,
    /* Expanding a table beyond either size takes more than half of a command's budget. */
    BULKY_VALUES = 32768,
    BULKY_BYTES = 4 * 1024 * 1024,
};

void st_tree_end_command(struct st_tree *t)
{
    st_index_clear(&t->indexes);
}

void st_tree_close(struct st_tree *t)
{
    st_tree_end_command(t);
    buffer_close(&t->path);
    buffer_close(&t->rewritten);
    buffer_close(&t->scratch);
}

static bool is_marker(struct bytes value)
{
    return value.size == MARKER_BYTES && value.data[0] == MARKER;
}

static struct st_node decode_node(struct bytes value)
{
    if (is_marker(value)) {
        return (struct st_node){.kind = ST_EXPANDED};
    }
    return (struct st_node){.kind = st_inline_is_table(value) ? ST_INLINE : ST_SCALAR,
                            .value = value};
}

/* Charges for scanning an inline table, by value count rather than size. The contents of the last
 * element are free, because st_elements_next() does not parse them. */
static bool charge_inline_scan(struct st_tree *t, struct bytes table)
{
    if (!meter_spend(t->meter, COST_PER_SCAN)) {
        return false;
    }
    struct st_elements e = st_elements_of(table);
    uint64_t values = 0;
    const uint64_t keys_and_values = (uint64_t)e.left * (e.array ? 1 : 2);
    if (keys_and_values > 0) {
        values = read_skip_many(&e.reader, keys_and_values - 1) + 1;
    }
    return meter_spend(t->meter, values);
}

static bool is_large(struct bytes table)
{
    return table.size > ST_INLINE_BYTES_MAX;
}

static bool satisfies_bound(const struct value_key *key, struct st_lower_bound from)
{
    if (from.key == NULL) {
        return true;
    }
    int order = value_key_compare(key, from.key);
    return order > 0 || (order == 0 && from.inclusive);
}

/* Returns the index of a large inline table, or NULL if the budget is exhausted. */
static const struct st_index *get_index(struct st_tree *t, struct bytes table)
{
    const struct st_index *index = st_index_find(&t->indexes, table);
    if (index == NULL && charge_inline_scan(t, table)) {
        index = st_index_build(&t->indexes, table);
    }
    return index;
}

/* Finds the first element of an inline table that satisfies the lower bound. Returns false if there
 * is none or the budget is exhausted. */
static bool seek_inline(struct st_tree *t, struct bytes table, struct st_lower_bound from,
                        struct value_key *key, struct bytes *value)
{
    if (is_large(table)) {
        const struct st_index *index = get_index(t, table);
        if (index == NULL) {
            return false;
        }
        uint32_t i = from.key == NULL ? 0 : st_index_seek(index, from.key);
        for (; i < index->count; i++) {
            st_index_get(index, i, key, value);
            if (satisfies_bound(key, from)) {
                return true;
            }
        }
        return false;
    }
    struct st_elements e = st_elements_of(table);
    if (!charge_inline_scan(t, table)) {
        return false;
    }
    while (st_elements_next(&e, key, value)) {
        if (satisfies_bound(key, from)) {
            return true;
        }
    }
    return false;
}

static bool get_inline(struct st_tree *t, struct bytes table, const struct value_key *key,
                       struct bytes *value)
{
    if (!is_large(table)) {
        return charge_inline_scan(t, table) && st_inline_get(table, key, value);
    }
    struct value_key found;
    struct st_lower_bound from = {.key = key, .inclusive = true};
    return seek_inline(t, table, from, &found, value) && value_key_compare(&found, key) == 0;
}

static struct bytes current_path(const struct st_tree *t)
{
    return buffer_bytes(&t->path);
}

static void set_path(struct st_tree *t, struct bytes path)
{
    buffer_clear(&t->path);
    buffer_add_bytes(&t->path, path);
}

/* Sets t->path to the path of table[key]. */
static void set_child_path(struct st_tree *t, struct bytes table, const struct value_key *key)
{
    set_path(t, table);
    st_path_add(&t->path, key);
}

/* Computes the end offset of each path component, with the root in ends[0]. Returns the component
 * count. */
static size_t path_ends(struct st_tree *t, struct bytes path, size_t ends[PATH_ENDS_MAX])
{
    size_t count = 0;
    ends[0] = t->root_bytes;
    while (ends[count] < path.size && count <= VALUE_DEPTH_MAX) {
        struct value_key key;
        struct bytes rest = bytes_of(path.data + ends[count], path.size - ends[count]);
        size_t size = st_path_parse(rest, &key, &t->scratch);
        ASSERT(size > 0); /* paths are built by st_path_add only */
        ends[count + 1] = ends[count] + size;
        count++;
    }
    return count;
}

/* Resolves the remaining path within an inline table. */
static struct st_node find_inline(struct st_tree *t, struct bytes table, struct bytes rest)
{
    struct st_node node = {.kind = ST_INLINE, .value = table};
    while (rest.size > 0) {
        struct value_key key;
        size_t size = st_path_parse(rest, &key, &t->scratch);
        ASSERT(size > 0);
        if (node.kind != ST_INLINE || !get_inline(t, node.value, &key, &node.value)) {
            return (struct st_node){.kind = ST_ABSENT};
        }
        node = decode_node(node.value);
        rest = bytes_of(rest.data + size, rest.size - size);
    }
    return node;
}

/* Finds the state entry for path or for its enclosing inline table. Sets *entry_key_bytes to that
 * entry's key length. */
static bool find_entry(struct st_tree *t, struct bytes path, size_t *entry_key_bytes,
                       struct bytes *value)
{
    if (state_get_for_update(t->state, path, value)) {
        *entry_key_bytes = path.size;
        return true;
    }
    size_t ends[PATH_ENDS_MAX];
    /* Try the ancestors from the parent upward, except the root, which has no entry. Only the first
     * ancestor that has an entry can contain the path. */
    for (size_t i = path_ends(t, path, ends); i-- > 1;) {
        if (state_get(t->state, bytes_of(path.data, ends[i]), value)) {
            *entry_key_bytes = ends[i];
            return decode_node(*value).kind == ST_INLINE;
        }
    }
    return false;
}

struct st_node st_tree_find(struct st_tree *t, struct bytes path)
{
    if (path.size == t->root_bytes) {
        return (struct st_node){.kind = ST_EXPANDED};
    }
    size_t entry_key_bytes;
    struct bytes value;
    if (!find_entry(t, path, &entry_key_bytes, &value)) {
        return (struct st_node){.kind = ST_ABSENT};
    }
    if (entry_key_bytes == path.size) {
        return decode_node(value);
    }
    return find_inline(t, value,
                       bytes_of(path.data + entry_key_bytes, path.size - entry_key_bytes));
}

/* Resolves a table, skipping the lookup if it is known to be expanded. */
static struct st_node find_table(struct st_tree *t, struct st_table_ref *table)
{
    if (st_tree_is_known_expanded(t, table)) {
        return (struct st_node){.kind = ST_EXPANDED};
    }
    struct st_node node = st_tree_find(t, table->path);
    st_tree_remember_kind(t, table, node.kind);
    return node;
}

struct st_node st_tree_get(struct st_tree *t, struct st_table_ref *table,
                           const struct value_key *key)
{
    struct st_node node = find_table(t, table);
    struct bytes value;
    if (node.kind == ST_EXPANDED) {
        set_child_path(t, table->path, key);
        /* Commands usually go on to read the fields of an element, or to change it. */
        const bool exists = state_get_for_update(t->state, current_path(t), &value);
        return exists ? decode_node(value) : (struct st_node){.kind = ST_ABSENT};
    }
    if (node.kind != ST_INLINE) {
        return (struct st_node){.kind = ST_NO_TABLE};
    }
    return get_inline(t, node.value, key, &value) ? decode_node(value)
                                                  : (struct st_node){.kind = ST_ABSENT};
}

/* ---- writing ------------------------------------------------------------------------------- */

static enum err put(struct st_tree *t, struct bytes value);

static enum err put_marker(struct st_tree *t, bool empty_array)
{
    const uint8_t marker[MARKER_BYTES] = {MARKER, empty_array ? MARKER_EMPTY_ARRAY : MARKER_MAP};
    return state_set(t->state, current_path(t), bytes_of(marker, sizeof marker));
}

/* Stores the table at t->path with one entry per element. Preserves t->path. */
static enum err store_expanded(struct st_tree *t, struct bytes table)
{
    struct st_elements e = st_elements_of(table);
    enum err err = put_marker(t, e.array);
    size_t size = t->path.size;
    struct value_key key;
    struct bytes value;
    while (err == ERR_OK && st_elements_next(&e, &key, &value)) {
        st_path_add(&t->path, &key);
        err = put(t, value);
        t->path.size = size;
    }
    return err;
}

/* Returns true if a table that is being stored should be expanded at once. Charges for the scan if
 * it needs one to decide. */
static bool needs_expansion(struct st_tree *t, struct bytes table)
{
    uint64_t count = st_elements_of(table).left;
    if (count == 0) {
        return true;
    }
    /* Each value takes at least one byte, so a small table need not be scanned. */
    if (!t->splits_bulky || table.size <= BULKY_VALUES) {
        return false;
    }
    struct reader r = reader_of(table);
    uint64_t values = read_extent(&r).values;
    meter_spend(t->meter, values / ST_SCANNED_VALUES_PER_UNIT);
    bool is_bulky = values > BULKY_VALUES || table.size > BULKY_BYTES;
    /* If the budget is too small, a single entry is better than a rejected command. */
    bool is_affordable = count * COST_PER_ENTRY <= t->meter->left / 2;
    return is_bulky && (is_affordable || table.size > STATE_VALUE_BYTES_MAX);
}

/* Stores value at t->path, which must not hold an expanded table. */
static enum err put(struct st_tree *t, struct bytes value)
{
    if (!meter_spend(t->meter, COST_PER_ENTRY)) {
        return ERR_TIMEOUT;
    }
    if (st_inline_is_table(value) && needs_expansion(t, value)) {
        return store_expanded(t, value);
    }
    return state_set(t->state, current_path(t), value);
}

/* Deletes any expanded table at t->path before it is overwritten. */
static enum err delete_subtree(struct st_tree *t)
{
    struct bytes old;
    if (!state_get_for_update(t->state, current_path(t), &old)) {
        return ERR_OK;
    }
    /* Indexes refer to large tables by address, and this entry may be or contain one. */
    if (is_large(old) || is_marker(old)) {
        st_index_clear(&t->indexes);
    }
    if (!is_marker(old)) {
        return ERR_OK; /* the write replaces the entry */
    }
    t->epoch++;
    size_t deleted;
    do {
        deleted = state_delete_prefix(t->state, current_path(t), DELETE_BATCH_SIZE);
        if (!meter_spend(t->meter, deleted * COST_PER_ENTRY)) {
            return ERR_TIMEOUT;
        }
    } while (deleted == DELETE_BATCH_SIZE);
    return ERR_OK;
}

static enum err set_expanded(struct st_tree *t, struct bytes table, const struct value_key *key,
                             struct bytes value)
{
    set_child_path(t, table, key);
    if (t->path.size > STATE_KEY_BYTES_MAX) {
        return ERR_TOO_LARGE;
    }
    enum err e = delete_subtree(t);
    if (e != ERR_OK) {
        return e;
    }
    if (value.size > 0) {
        return put(t, value);
    }
    state_delete(t->state, current_path(t));
    return ERR_OK;
}

/* Appends a modified copy of an inline table. In the copy, key is set to value in the nested table
 * at the relative path `rest`. */
static enum err rewrite(struct bytes table, struct bytes rest, const struct value_key *key,
                        struct bytes value, struct buffer *out)
{
    if (rest.size == 0) {
        st_inline_put(table, key, value, out);
        return ERR_OK;
    }
    struct buffer scratch = {0};
    struct buffer inner = {0};
    struct value_key step;
    struct bytes child;
    enum err e = ERR_NOT_FOUND;
    size_t size = st_path_parse(rest, &step, &scratch);
    ASSERT(size > 0);
    if (st_inline_get(table, &step, &child) && st_inline_is_table(child)) {
        struct bytes below = bytes_of(rest.data + size, rest.size - size);
        e = rewrite(child, below, key, value, &inner);
    }
    if (e == ERR_OK) {
        st_inline_put(table, &step, buffer_bytes(&inner), out);
    }
    buffer_close(&inner);
    buffer_close(&scratch);
    return e;
}

/* Converts the inline table at path to expanded form. */
static enum err expand_inline(struct st_tree *t, struct bytes path, struct bytes whole)
{
    if (!charge_inline_scan(t, whole) || !meter_spend(t->meter, whole.size / BYTES_PER_UNIT)) {
        return ERR_TIMEOUT;
    }
    st_index_clear(&t->indexes);
    buffer_clear(&t->rewritten); /* copy before the entry is overwritten */
    buffer_add_bytes(&t->rewritten, whole);
    set_path(t, path);
    return store_expanded(t, buffer_bytes(&t->rewritten));
}

/* Sets an element of a table that is inline, or nested in an inline table. A small entry is
 * rewritten whole. A large one is expanded by one level, and the assignment starts over. */
static enum err set_inline(struct st_tree *t, struct bytes table, const struct value_key *key,
                           struct bytes value)
{
    size_t entry_key_bytes;
    struct bytes whole;
    if (!find_entry(t, table, &entry_key_bytes, &whole)) {
        return ERR_NOT_FOUND;
    }
    if (is_large(whole)) {
        enum err e = expand_inline(t, bytes_of(table.data, entry_key_bytes), whole);
        if (e != ERR_OK) {
            return e;
        }
        struct st_table_ref place = {.path = table};
        return st_tree_set(t, &place, key, value);
    }
    struct bytes rest = bytes_of(table.data + entry_key_bytes, table.size - entry_key_bytes);
    const uint64_t cost =
        whole.size / REWRITTEN_BYTES_PER_UNIT + COST_PER_NESTED_PATH_BYTE * rest.size;
    if (!meter_spend(t->meter, cost)) {
        return ERR_TIMEOUT;
    }
    buffer_clear(&t->rewritten);
    enum err e = rewrite(whole, rest, key, value, &t->rewritten);
    if (e != ERR_OK) {
        return e;
    }
    set_path(t, bytes_of(table.data, entry_key_bytes));
    struct bytes rewritten = buffer_bytes(&t->rewritten);
    return is_large(rewritten) ? store_expanded(t, rewritten) : put(t, rewritten);
}

enum err st_tree_set(struct st_tree *t, struct st_table_ref *table, const struct value_key *key,
                     struct bytes value)
{
    if (!meter_spend(t->meter, COST_PER_ENTRY + value.size / BYTES_PER_UNIT)) {
        return ERR_TIMEOUT;
    }
    switch (find_table(t, table).kind) {
    case ST_EXPANDED:
        return set_expanded(t, table->path, key, value);
    case ST_INLINE:
        return set_inline(t, table->path, key, value);
    default:
        return ERR_NOT_FOUND;
    }
}

/* ---- reading ------------------------------------------------------------------------------- */

/* Decodes the key at the cursor. Returns false if the cursor is outside the table. */
static bool read_element_key(struct st_tree *t, const struct state_cursor *c, struct bytes table,
                             struct value_key *key)
{
    if (!has_prefix(c->key, table) || c->key.size == table.size) {
        return false;
    }
    struct bytes rest = bytes_of(c->key.data + table.size, c->key.size - table.size);
    size_t size = st_path_parse(rest, key, &t->scratch);
    ASSERT(size == rest.size); /* the cursor is always on a direct child */
    return true;
}

/* Seeks to the first element that satisfies the lower bound. */
static bool seek_element(struct st_tree *t, struct state_cursor *c, struct bytes table,
                         struct st_lower_bound from)
{
    if (from.key == NULL) {
        set_path(t, table);
        buffer_add_u8(&t->path, BEFORE_SUBTREE);
    } else {
        set_child_path(t, table, from.key);
        if (!from.inclusive) {
            buffer_add_u8(&t->path, BEYOND_SUBTREE);
        }
    }
    return state_seek(c, t->state, current_path(t));
}

bool st_tree_next(struct st_tree *t, struct st_table_ref *table, struct st_lower_bound from,
                  struct value_key *key, struct st_node *node)
{
    struct st_node found = find_table(t, table);
    if (found.kind == ST_INLINE) {
        struct bytes value;
        bool more = seek_inline(t, found.value, from, key, &value);
        *node = more ? decode_node(value) : (struct st_node){.kind = ST_ABSENT};
        return more;
    }
    if (found.kind != ST_EXPANDED) {
        *node = (struct st_node){.kind = ST_NO_TABLE};
        return false;
    }
    struct state_cursor c;
    if (!seek_element(t, &c, table->path, from) || !read_element_key(t, &c, table->path, key)) {
        *node = (struct st_node){.kind = ST_ABSENT};
        return false;
    }
    *node = decode_node(c.value);
    return true;
}

/* Advances to the next sibling, skipping descendants. */
static bool next_element(struct st_tree *t, struct state_cursor *c)
{
    if (!is_marker(c->value)) {
        return state_next(c);
    }
    set_path(t, c->key);
    buffer_add_u8(&t->path, BEYOND_SUBTREE);
    return state_seek(c, t->state, current_path(t));
}

/* Finds a border of an expanded table by doubling and bisection. *length must be 0. */
static enum err bisect_length(struct st_tree *t, struct st_table_ref *table, uint64_t *length)
{
    /* The element *length exists unless it is 0, and the element `absent` does not. Without such an
     * element, the search ends at the largest integer. */
    uint64_t absent = (uint64_t)INT64_MAX + 1;
    while (absent - *length > 1) {
        if (!meter_spend(t->meter, COST_PER_STEP)) {
            return ERR_TIMEOUT;
        }
        /* The probe doubles the length, but goes no further than halfway to `absent`. */
        const uint64_t probe = *length + min_u64(max_u64(*length, 1), (absent - *length) / 2);
        const struct value_key key = {.kind = VALUE_KEY_INTEGER, .integer = (int64_t)probe};
        if (st_tree_get(t, table, &key).kind == ST_ABSENT) {
            absent = probe;
        } else {
            *length = probe;
        }
    }
    return ERR_OK;
}

/* Counts the consecutive keys from 1 in an inline table. *length must be 0. */
static enum err count_inline_length(struct st_tree *t, struct bytes table, uint64_t *length)
{
    if (!charge_inline_scan(t, table)) {
        return ERR_TIMEOUT;
    }
    /* Integer keys come first and in order. Those below 1 are skipped. */
    struct st_elements e = st_elements_of(table);
    struct value_key key;
    struct bytes value;
    while (st_elements_next(&e, &key, &value)) {
        const int64_t expected = (int64_t)*length + 1;
        if (key.kind != VALUE_KEY_INTEGER || key.integer > expected) {
            break;
        }
        if (key.integer == expected) {
            (*length)++;
        }
    }
    return ERR_OK;
}

/* Counts the consecutive keys from 1 in an expanded table. *length must be 0. */
static enum err count_expanded_length(struct st_tree *t, struct bytes table, uint64_t *length)
{
    struct value_key key = {.kind = VALUE_KEY_INTEGER, .integer = 1};
    struct st_lower_bound first = {.key = &key, .inclusive = true};
    struct state_cursor c;
    bool more = seek_element(t, &c, table, first);
    while (more && read_element_key(t, &c, table, &key) && key.kind == VALUE_KEY_INTEGER &&
           key.integer == (int64_t)*length + 1) {
        if (!meter_spend(t->meter, COST_PER_STEP)) {
            return ERR_TIMEOUT;
        }
        (*length)++;
        more = next_element(t, &c);
    }
    return ERR_OK;
}

enum err st_tree_length(struct st_tree *t, struct st_table_ref *table, uint64_t *length)
{
    *length = 0;
    struct st_node node = find_table(t, table);
    if (node.kind == ST_INLINE) {
        return count_inline_length(t, node.value, length);
    }
    if (node.kind != ST_EXPANDED) {
        return ERR_NOT_FOUND;
    }
    if (machines_cluster_version(t->state) >= BISECTING_CLUSTER_VERSION) {
        return bisect_length(t, table, length);
    }
    /* Entries of earlier versions must keep their costs, and their results for tables with holes. */
    return count_expanded_length(t, table->path, length);
}

/* ---- encoding ------------------------------------------------------------------------------ */

/* Encoder state. One cursor traverses all nested expanded tables in key order. */
struct encoder {
    struct st_tree *t;
    struct state_cursor cursor;
    bool more; /* the cursor is on an entry */
    struct buffer *out;
    size_t end_bytes_max;
};

/* Charges for appending more_bytes, and checks that they fit. Errors: TIMEOUT, TOO_LARGE. */
static enum err charge_output(struct encoder *en, size_t more_bytes)
{
    if (!meter_spend(en->t->meter, COST_PER_STEP + more_bytes / BYTES_PER_UNIT)) {
        return ERR_TIMEOUT;
    }
    size_t size = en->out->size;
    bool fits = size <= en->end_bytes_max && more_bytes <= en->end_bytes_max - size;
    return fits ? ERR_OK : ERR_TOO_LARGE;
}

/* Counts a table's elements and checks whether the keys are 1..n. */
static enum err count_elements(struct encoder *en, struct bytes table, uint32_t *count,
                               bool *sequence)
{
    struct st_tree *t = en->t;
    struct state_cursor c;
    struct value_key key;
    *count = 0;
    *sequence = true;
    bool more = seek_element(t, &c, table, (struct st_lower_bound){.key = NULL});
    while (more && read_element_key(t, &c, table, &key)) {
        if (*count == UINT32_MAX || !meter_spend(t->meter, COST_PER_STEP)) {
            return ERR_TIMEOUT;
        }
        (*count)++;
        *sequence = *sequence && key.kind == VALUE_KEY_INTEGER && key.integer == (int64_t)*count;
        more = next_element(t, &c);
    }
    return ERR_OK;
}

/* Encodes the expanded table at path. The cursor must be on its first element, if any. */
static enum err encode_expanded(struct encoder *en, struct bytes path, bool empty_array)
{
    uint32_t count;
    bool sequence;
    enum err e = count_elements(en, path, &count, &sequence);
    if (e == ERR_OK) {
        e = charge_output(en, TABLE_HEADER_BYTES_MAX);
    }
    if (e != ERR_OK) {
        return e;
    }
    bool array = count == 0 ? empty_array : sequence;
    if (array) {
        write_array(en->out, count);
    } else {
        write_map(en->out, count);
    }
    for (uint32_t i = 0; e == ERR_OK && i < count; i++) {
        ASSERT(en->more); /* guaranteed by count_elements() */
        struct value_key key;
        bool is_element = read_element_key(en->t, &en->cursor, path, &key);
        ASSERT(is_element);
        struct bytes element_path = en->cursor.key;
        struct bytes value = en->cursor.value;
        e = charge_output(en, element_path.size - path.size + value.size);
        if (e != ERR_OK) {
            return e;
        }
        if (!array) {
            value_key_write(en->out, &key);
        }
        en->more = state_next(&en->cursor);
        if (is_marker(value)) {
            e = encode_expanded(en, element_path, value.data[1] == MARKER_EMPTY_ARRAY);
        } else {
            write_raw(en->out, value);
        }
    }
    return e;
}

enum err st_tree_encode(struct st_tree *t, struct bytes path, size_t bytes_max, struct buffer *out)
{
    size_t start = out->size;
    struct encoder en = {
        .t = t,
        .out = out,
        .end_bytes_max = bytes_max > SIZE_MAX - start ? SIZE_MAX : start + bytes_max,
    };
    struct st_node node = st_tree_find(t, path);
    enum err e = ERR_NOT_FOUND;
    if (node.kind == ST_EXPANDED) {
        struct bytes marker; /* The root has none. */
        bool empty_array = path.size > t->root_bytes && state_get(t->state, path, &marker) &&
                           marker.data[1] == MARKER_EMPTY_ARRAY;
        en.more = seek_element(t, &en.cursor, path, (struct st_lower_bound){.key = NULL});
        e = encode_expanded(&en, path, empty_array);
    } else if (node.kind != ST_ABSENT) {
        e = charge_output(&en, node.value.size);
        if (e == ERR_OK) {
            write_raw(out, node.value);
        }
    }
    if (e != ERR_OK) {
        out->size = start;
    }
    return e;
}

/* ---- whole trees ----------------------------------------------------------------------------- */

size_t st_tree_delete_entries(struct st_tree *t, struct bytes root, size_t count_max)
{
    set_path(t, root);
    buffer_add_u8(&t->path, BEFORE_SUBTREE);
    buffer_clear(&t->scratch);
    buffer_add_bytes(&t->scratch, root);
    buffer_add_u8(&t->scratch, BEYOND_SUBTREE);
    const struct state_range range = {.lo = current_path(t), .hi = buffer_bytes(&t->scratch)};
    return state_delete_range(t->state, range, count_max);
}

static void dump_entry(struct st_tree *t, const struct state_cursor *c, struct buffer *out)
{
    size_t ends[PATH_ENDS_MAX];
    size_t count = path_ends(t, c->key, ends);
    write_array(out, 3);
    write_array(out, (uint32_t)count);
    for (size_t i = 0; i < count; i++) {
        struct value_key key;
        st_path_parse(bytes_of(c->key.data + ends[i], ends[i + 1] - ends[i]), &key, &t->scratch);
        value_key_write(out, &key);
    }
    if (!is_marker(c->value)) {
        write_raw(out, c->value);
    } else if (c->value.data[1] == MARKER_EMPTY_ARRAY) {
        write_array(out, 0);
    } else {
        write_map(out, 0);
    }
    write_bool(out, is_marker(c->value));
}

void st_tree_dump(struct st_tree *t, struct bytes root, struct bytes from, struct buffer *out)
{
    set_path(t, root);
    buffer_add_bytes(&t->path, from);
    if (from.size == 0) {
        buffer_add_u8(&t->path, BEFORE_SUBTREE);
    }
    struct buffer entries = {0};
    uint32_t count = 0;
    struct state_cursor c;
    bool more = state_seek(&c, t->state, current_path(t)) && has_prefix(c.key, root);
    /* A large entry is alone on its page, so that no page is much larger than one entry. */
    while (more && (count == 0 || entries.size + c.value.size < DUMP_PAGE_BYTES)) {
        dump_entry(t, &c, &entries);
        count++;
        more = state_next(&c) && has_prefix(c.key, root);
    }
    write_text(out, "entries");
    write_array(out, count);
    buffer_add_bytes(out, buffer_bytes(&entries));
    write_text(out, "next");
    if (more) {
        write_bin(out, bytes_of(c.key.data + root.size, c.key.size - root.size));
    } else {
        write_nil(out);
    }
    buffer_close(&entries);
}
