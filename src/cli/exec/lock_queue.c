#include "cli/exec/lock_queue.h"

#include <inttypes.h>
#include <stdio.h>
#include <string.h>

#include "base/match.h"
#include "base/min.h"
#include "wire/reader.h"
#include "wire/view.h"

#define LIMIT_OPENING " (limit "

void lock_ticket_format(const struct lock_ticket *ticket, const char *owner, struct buffer *out)
{
    buffer_add_format(out, "%s", owner);
    if (ticket->limit > 1) {
        buffer_add_format(out, LIMIT_OPENING "%" PRIu64 ")", ticket->limit);
    }
}

/* Returns the N of a value that ends in " (limit N)", and 1 for any other value. */
static uint64_t parse_limit(struct bytes encoded)
{
    struct reader r = reader_of(encoded);
    const struct bytes value = read_str_or_bin(&r, SIZE_MAX);
    if (value.size == 0 || value.data[value.size - 1] != ')') {
        return 1;
    }
    size_t start = value.size - 1;
    while (start > 0 && value.data[start - 1] >= '0' && value.data[start - 1] <= '9') {
        start--;
    }
    const size_t opening_size = strlen(LIMIT_OPENING);
    if (start < opening_size || value.data[start] == ')' || value.data[start] == '0' ||
        !starts_with(bytes_of(value.data + start - opening_size, opening_size), LIMIT_OPENING)) {
        return 1;
    }
    uint64_t limit = 0;
    for (size_t i = start; i < value.size - 1; i++) {
        limit = min_u64(10 * limit + (uint64_t)(value.data[i] - '0'), LOCK_LIMIT_MAX);
    }
    return limit;
}

void lock_scan_init(struct lock_scan *scan, const struct lock_ticket *own)
{
    *scan = (struct lock_scan){.own = own, .limit = own->limit};
}

void lock_scan_close(struct lock_scan *scan)
{
    buffer_close(&scan->digits);
}

static void add_ticket(struct lock_scan *scan, const char *digits, struct bytes item)
{
    if (scan->digits.size == 0) {
        view_text(item, "value", scan->holder, sizeof scan->holder);
    }
    buffer_add(&scan->digits, digits, LOCK_INDEX_DIGITS);
    scan->last_version = view_u64(item, "version");
    scan->limit = min_u64(scan->limit, parse_limit(view_get(item, "value")));
}

void lock_scan_add_page(struct lock_scan *scan, struct bytes page)
{
    const size_t prefix_size = strlen(scan->own->prefix);
    if (scan->index == 0) {
        scan->index = view_u64(page, "index");
    }
    struct reader r = reader_of(view_get(page, "items"));
    for (uint32_t left = read_array(&r); left > 0 && r.err == ERR_OK; left--) {
        const struct bytes item = read_raw(&r);
        char key[LOCK_KEY_BYTES] = "";
        view_text(item, "key", key, sizeof key);
        if (strcmp(key, scan->own->key) >= 0) {
            scan->has_own_ticket = strcmp(key, scan->own->key) == 0;
            scan->is_complete = true;
            return;
        }
        scan->keys_count++;
        /* Tickets of the lock "a/b" share the prefix of the lock "a", but are longer. */
        if (strlen(key) == prefix_size + LOCK_INDEX_DIGITS) {
            add_ticket(scan, key + prefix_size, item);
        }
    }
    view_text(page, "next", scan->cursor, sizeof scan->cursor);
    scan->is_complete = scan->cursor[0] == 0;
}

static void format_key(const struct lock_scan *scan, size_t position, char out[LOCK_KEY_BYTES])
{
    snprintf(out, LOCK_KEY_BYTES, "%s%.*s", scan->own->prefix, LOCK_INDEX_DIGITS,
             (const char *)scan->digits.data + position * LOCK_INDEX_DIGITS);
}

bool lock_scan_find_obstacle(const struct lock_scan *scan, struct lock_obstacle *out)
{
    const uint64_t count = scan->digits.size / LOCK_INDEX_DIGITS, limit = scan->own->limit;
    if (count < scan->limit) {
        return false;
    }
    const uint64_t size = min_u64(count, 2 * limit - 1);
    format_key(scan, count - size, out->first_key);
    format_key(scan, count - 1, out->last_key);
    out->version = scan->last_version;
    out->changes_left = size > limit ? size - limit + 1 : 1;
    out->from_index = scan->index + 1;
    return true;
}
