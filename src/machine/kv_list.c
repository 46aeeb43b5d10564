/* The fast path for list() in kv.sm.lua; see kv.h. */
#include <string.h>

#include "lua/value.h"
#include "machine/kv.h"
#include "machine/st_path.h"
#include "state/state.h"
#include "wire/reader.h"
#include "wire/writer.h"

/* These must equal the constants of the same names in kv.sm.lua. */
enum {
    LIST_DEFAULT = 100,
    LIST_MAX = 1000,
    LIST_BYTES_MAX = 1 << 20,
    COUNT_MAX = 10000,
};

/* Arguments of a list query. Omitted arguments are NULL or 0. */
struct range {
    struct bytes prefix, from, to, after;
    uint64_t limit;
    bool keys_only, count_only;
};

static struct bytes *lookup_bound(struct range *range, struct bytes name)
{
    if (bytes_is(name, "prefix")) {
        return &range->prefix;
    }
    if (bytes_is(name, "from")) {
        return &range->from;
    }
    if (bytes_is(name, "to")) {
        return &range->to;
    }
    if (bytes_is(name, "after")) {
        return &range->after;
    }
    return NULL;
}

/* Returns false if the fast path does not support the arguments. */
static bool read_range(struct reader *r, struct range *range)
{
    *range = (struct range){0};
    uint32_t count = reader_peek(r) == WIRE_MAP ? read_map(r) : 0;
    for (uint32_t i = 0; i < count; i++) {
        struct bytes name = read_str_or_bin(r, SIZE_MAX);
        struct bytes *bound = lookup_bound(range, name);
        enum wire_type type = reader_peek(r);
        if (bound != NULL && bound->data == NULL) {
            *bound = read_str_or_bin(r, SIZE_MAX);
        } else if (bytes_is(name, "limit") && type == WIRE_UINT && range->limit == 0) {
            range->limit = read_u64(r);
            if (range->limit == 0) {
                return false;
            }
        } else if (bytes_is(name, "keys_only") && type == WIRE_BOOL) {
            range->keys_only = read_bool(r);
        } else if (bytes_is(name, "count_only") && type == WIRE_BOOL) {
            range->count_only = read_bool(r);
        } else {
            return false;
        }
    }
    bool has_prefix_and_bounds =
        range->prefix.data != NULL && (range->from.data != NULL || range->to.data != NULL);
    bool counts_with_list_options = range->count_only && (range->limit != 0 || range->keys_only);
    if (has_prefix_and_bounds || counts_with_list_options || range->limit > LIST_MAX) {
        return false;
    }
    return count > 0 && reader_end(r) == ERR_OK;
}

/* Returns the inclusive lower bound of the range. */
static struct bytes range_start(struct machine_kv *kv, const struct range *range)
{
    struct bytes from = range->prefix.data != NULL ? range->prefix : range->from;
    if (range->after.data == NULL || bytes_compare(range->after, from) < 0) {
        return from;
    }
    buffer_clear(&kv->list_key);
    buffer_add_bytes(&kv->list_key, range->after);
    buffer_add_u8(&kv->list_key, 0); /* No key sorts between `after` and this one. */
    return buffer_bytes(&kv->list_key);
}

/* Reads the key at the cursor, valid until the next call. Returns false at the end of the range.
 * Requires an earlier call of machine_kv_record_path(), which leaves the prefix of all records in
 * kv->path. */
static bool read_key_in_range(struct machine_kv *kv, const struct range *range,
                              const struct state_cursor *c, struct bytes *key)
{
    if (c->key.size <= kv->prefix_bytes ||
        memcmp(c->key.data, kv->path.data, kv->prefix_bytes) != 0) {
        return false;
    }
    struct value_key found;
    struct bytes rest = bytes_of(c->key.data + kv->prefix_bytes, c->key.size - kv->prefix_bytes);
    st_path_parse(rest, &found, &kv->record);
    *key = found.string;
    bool has_prefix =
        key->size >= range->prefix.size &&
        (range->prefix.size == 0 || memcmp(key->data, range->prefix.data, range->prefix.size) == 0);
    return has_prefix && (range->to.data == NULL || bytes_compare(*key, range->to) < 0);
}

/* Returns the maximum number of keys that one reply lists or counts. */
static uint64_t get_limit(const struct range *range)
{
    if (range->count_only) {
        return COUNT_MAX;
    }
    return range->limit != 0 ? range->limit : LIST_DEFAULT;
}

/* The part of a range that fits in one reply. */
struct page {
    uint64_t count;
    bool has_more;
};

/* Scans one page. Leaves its items in kv->items, and its last key in kv->list_key. Returns false if
 * a record is malformed. */
static bool scan_page(struct machine_kv *kv, const struct state *state, const struct range *range,
                      struct page *out)
{
    const uint64_t limit = get_limit(range);
    size_t listed_bytes = 0;
    struct state_cursor c;
    struct bytes key;
    *out = (struct page){0};
    buffer_clear(&kv->items);
    bool on = state_seek(&c, state, machine_kv_record_path(kv, range_start(kv, range)));
    for (; on && read_key_in_range(kv, range, &c, &key); on = state_next(&c)) {
        if (!range->count_only) {
            listed_bytes += key.size + (range->keys_only ? 0 : c.value.size);
        }
        /* The first item is listed regardless of its size, so that the caller makes progress. */
        if (out->count == limit || (out->count > 0 && listed_bytes > LIST_BYTES_MAX)) {
            out->has_more = true;
            break;
        }
        if (!range->count_only) {
            struct kv_record r;
            if (!machine_kv_read_record(c.value, &r)) {
                return false;
            }
            machine_kv_write_item(key, &r, range->keys_only, &kv->items);
        }
        out->count++;
        buffer_clear(&kv->list_key);
        buffer_add_bytes(&kv->list_key, key);
    }
    return true;
}

/* Writes {items or count, index, next}. next is the last key returned and is present only if more
 * keys remain. */
static void write_page(const struct machine_kv *kv, const struct range *range, struct page page,
                       uint64_t index, struct buffer *out)
{
    write_map(out, page.has_more ? 3 : 2);
    if (range->count_only) {
        write_u64_field(out, "count", page.count);
    }
    write_u64_field(out, "index", index);
    if (!range->count_only) {
        write_text(out, "items");
        write_array(out, (uint32_t)page.count);
        write_raw(out, buffer_bytes(&kv->items));
    }
    if (page.has_more) {
        write_text(out, "next");
        machine_kv_write_key(buffer_bytes(&kv->list_key), out);
    }
}

bool machine_kv_list(struct machine_kv *kv, const struct machine_kv_call *call,
                     struct buffer *result)
{
    struct reader r = reader_of(call->args);
    struct range range;
    struct page page;
    if (!read_range(&r, &range) || !scan_page(kv, call->state, &range, &page)) {
        return false;
    }
    write_page(kv, &range, page, call->index, result);
    return true;
}
