#include "machine/st_inline.h"

#include "wire/extent.h"
#include "wire/writer.h"

bool st_inline_is_array(struct bytes value)
{
    struct reader r = reader_of(value);
    return reader_peek(&r) == WIRE_ARRAY;
}

bool st_inline_is_table(struct bytes value)
{
    struct reader r = reader_of(value);
    enum wire_type type = reader_peek(&r);
    return type == WIRE_ARRAY || type == WIRE_MAP;
}

struct st_elements st_elements_of(struct bytes table)
{
    struct st_elements e = {.reader = reader_of(table), .array = st_inline_is_array(table)};
    e.left = e.array ? read_array(&e.reader) : read_map(&e.reader);
    return e;
}

bool st_elements_next(struct st_elements *e, struct value_key *key, struct bytes *value)
{
    if (e->left == 0) {
        return false;
    }
    e->left--;
    if (e->array) {
        *key = (struct value_key){.kind = VALUE_KEY_INTEGER, .integer = ++e->index};
    } else if (!value_key_read(&e->reader, key)) {
        return false;
    }
    if (e->left > 0) {
        *value = read_raw(&e->reader);
    } else { /* The last value ends where the table does, so it needs no parsing. */
        *value = bytes_of(e->reader.at, reader_left(&e->reader));
        e->reader.at = e->reader.end;
    }
    return e->reader.err == ERR_OK;
}

bool st_inline_get(struct bytes table, const struct value_key *key, struct bytes *value)
{
    struct st_elements e = st_elements_of(table);
    struct value_key found;
    /* The elements that precede the key in an array need not be visited one by one. */
    if (e.array && key->kind == VALUE_KEY_INTEGER && key->integer > 1 && key->integer <= e.left) {
        e.index = key->integer - 1;
        e.left -= (uint32_t)e.index;
        read_skip_many(&e.reader, (uint64_t)e.index);
    }
    while (st_elements_next(&e, &found, value)) {
        int order = value_key_compare(&found, key);
        if (order >= 0) {
            return order == 0;
        }
    }
    return false;
}

/* Iterator that merges one update into a table's elements. */
struct merge_iterator {
    struct st_elements elements;
    const struct value_key *key;
    struct bytes value; /* empty if the update deletes the key */
    bool merged;        /* the update has been applied */
    bool has_lookahead; /* next_key and next_value hold an element that is not yet returned */
    struct value_key next_key;
    struct bytes next_value;
};

static bool merge_next(struct merge_iterator *merge, struct value_key *key, struct bytes *value)
{
    if (!merge->has_lookahead) {
        merge->has_lookahead =
            st_elements_next(&merge->elements, &merge->next_key, &merge->next_value);
    }
    if (!merge->merged) {
        /* After the last element, only the update remains. */
        int order = merge->has_lookahead ? value_key_compare(merge->key, &merge->next_key) : -1;
        if (order == 0) {
            merge->has_lookahead = false; /* The update replaces this element. */
        }
        if (order <= 0) {
            merge->merged = true;
            if (merge->value.size == 0) {
                return merge_next(merge, key, value);
            }
            *key = *merge->key;
            *value = merge->value;
            return true;
        }
    }
    if (!merge->has_lookahead) {
        return false;
    }
    merge->has_lookahead = false;
    *key = merge->next_key;
    *value = merge->next_value;
    return true;
}

static bool is_one(const struct value_key *key)
{
    return key->kind == VALUE_KEY_INTEGER && key->integer == 1;
}

/* Returns true if the table is a map that no update of this key can turn into a sequence. The keys
 * of a sequence start with 1, and the update removes at most one key before that. */
static bool is_lasting_map(struct bytes table, const struct value_key *key)
{
    struct st_elements e = st_elements_of(table);
    if (e.array || is_one(key)) {
        return false;
    }
    struct value_key each_key;
    struct bytes each_value;
    for (int i = 0; i < 2 && st_elements_next(&e, &each_key, &each_value); i++) {
        if (is_one(&each_key)) {
            return false;
        }
    }
    return true;
}

/* Updates a map that remains one. Its other elements are canonical, so they are copied as bytes. */
static void splice_map(struct bytes map, const struct value_key *key, struct bytes value,
                       struct buffer *out)
{
    struct st_elements e = st_elements_of(map);
    uint32_t count = e.left;
    const uint8_t *first = e.reader.at;
    const uint8_t *cut = first; /* end of the elements with smaller keys */
    struct value_key each_key;
    struct bytes each_value;
    int order = -1;
    while (order < 0 && st_elements_next(&e, &each_key, &each_value)) {
        order = value_key_compare(&each_key, key);
        if (order < 0) {
            cut = e.reader.at;
        }
    }
    const uint8_t *rest = cut;
    if (order == 0) {
        rest = e.reader.at;
        count--;
    }
    write_map(out, value.size > 0 ? count + 1 : count);
    buffer_add_bytes(out, bytes_of(first, (size_t)(cut - first)));
    if (value.size > 0) {
        value_key_write(out, key);
        write_raw(out, value);
    }
    buffer_add_bytes(out, bytes_of(rest, (size_t)(e.reader.end - rest)));
}

static void merge_table(struct bytes table, const struct value_key *key, struct bytes value,
                        struct buffer *out)
{
    const struct merge_iterator start = {
        .elements = st_elements_of(table), .key = key, .value = value};
    struct value_key each_key;
    struct bytes each_value;

    /* The header needs the count and the kind of the result, so a first pass determines them. */
    struct merge_iterator merge = start;
    uint32_t count = 0;
    bool sequence = true;
    while (merge_next(&merge, &each_key, &each_value)) {
        count++;
        sequence =
            sequence && each_key.kind == VALUE_KEY_INTEGER && each_key.integer == (int64_t)count;
    }
    bool array = count > 0 ? sequence : st_inline_is_array(table);
    if (array) {
        write_array(out, count);
    } else {
        write_map(out, count);
    }
    merge = start;
    while (merge_next(&merge, &each_key, &each_value)) {
        if (!array) {
            value_key_write(out, &each_key);
        }
        write_raw(out, each_value);
    }
}

void st_inline_put(struct bytes table, const struct value_key *key, struct bytes value,
                   struct buffer *out)
{
    if (is_lasting_map(table, key)) {
        splice_map(table, key, value, out);
    } else {
        merge_table(table, key, value, out);
    }
}
