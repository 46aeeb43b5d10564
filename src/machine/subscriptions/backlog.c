#include "machine/subscriptions/backlog.h"

#include <string.h>

#include "base/assert.h"
#include "base/hex.h"
#include "base/text.h"
#include "machine/internal.h"
#include "state/state.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum {
    SUBSCRIPTION_FIELDS = 12,
    ROW_FIELDS = 5,
    FIELD_BYTES_MAX = SUBSCRIPTION_NAME_BYTES_MAX + 32, /* fits "backlog/NAME/SEQUENCE" */
    /* Space that spares a buffer from growing, apart from the texts and changes that it holds. */
    PATH_BYTES = FIELD_BYTES_MAX + 16,
    NUMBERS_BYTES = 128,
    BATCH_BYTES_MAX = 256 << 10, /* the first row of a batch may exceed this limit */
};

/* ---- state keys: the caller closes the returned buffer --------------------------------------- */

static struct buffer field_path(const char *field, const char *end)
{
    struct buffer path = {0};
    buffer_reserve(&path, PATH_BYTES);
    machine_data_prefix(&path, "kv");
    machine_kv_add_key(bytes_of(field, (size_t)(end - field)), &path);
    return path;
}

static struct buffer subscription_path(const char *name)
{
    ASSERT(strlen(name) <= SUBSCRIPTION_NAME_BYTES_MAX);
    char field[FIELD_BYTES_MAX];
    return field_path(field, stpcpy(stpcpy(field, "subscription/"), name));
}

static struct buffer row_path(const struct subscription *s, uint64_t sequence)
{
    char field[FIELD_BYTES_MAX];
    char *end = stpcpy(stpcpy(field, "backlog/"), s->name);
    *end++ = '/';
    hex_format_u64(sequence, end);
    return field_path(field, end + HEX_U64_DIGITS);
}

/* ---- subscriptions --------------------------------------------------------------------------- */

static bool decode_subscription(struct bytes record, struct subscription *s)
{
    struct reader r = reader_of(record);
    read_array_of(&r, SUBSCRIPTION_FIELDS);
    read_text(&r, s->name, sizeof s->name);
    read_text(&r, s->app, sizeof s->app);
    subscription_set_prefix(s, read_bin(&r, sizeof s->prefix));
    s->id = read_u64(&r);
    s->drops = read_bool(&r);
    s->max_bytes = read_u64(&r);
    s->bytes = read_u64(&r);
    s->sequence = read_u64(&r);
    s->index = read_u64(&r);
    s->acknowledged = read_u64(&r);
    s->last_dropped = read_u64(&r);
    s->dropped = read_u64(&r);
    return reader_end(&r) == ERR_OK;
}

void subscription_set_prefix(struct subscription *s, struct bytes prefix)
{
    ASSERT(prefix.size <= sizeof s->prefix);
    s->prefix_bytes = prefix.size;
    if (prefix.size > 0) {
        memcpy(s->prefix, prefix.data, prefix.size);
    }
}

bool subscription_find(struct state *state, const char *name, struct subscription *out)
{
    struct buffer path = subscription_path(name);
    struct bytes record;
    *out = (struct subscription){0};
    bool found = state_get_for_update(state, buffer_bytes(&path), &record) &&
                 decode_subscription(record, out);
    buffer_close(&path);
    return found;
}

void subscription_save(struct state *state, const struct subscription *s)
{
    struct buffer path = subscription_path(s->name), record = {0};
    buffer_reserve(&record, NUMBERS_BYTES + s->prefix_bytes);
    write_array(&record, SUBSCRIPTION_FIELDS);
    write_text(&record, s->name);
    write_text(&record, s->app);
    write_bin(&record, bytes_of(s->prefix, s->prefix_bytes));
    write_u64(&record, s->id);
    write_bool(&record, s->drops);
    write_u64(&record, s->max_bytes);
    write_u64(&record, s->bytes);
    write_u64(&record, s->sequence);
    write_u64(&record, s->index);
    write_u64(&record, s->acknowledged);
    write_u64(&record, s->last_dropped);
    write_u64(&record, s->dropped);
    enum err e = state_set(state, buffer_bytes(&path), buffer_bytes(&record));
    ASSERT(e == ERR_OK);
    buffer_close(&path);
    buffer_close(&record);
}

void subscription_delete(struct state *state, const struct subscription *s)
{
    struct buffer path = subscription_path(s->name);
    state_delete(state, buffer_bytes(&path));
    buffer_close(&path);
}

uint32_t subscriptions_find(const struct subscriptions *all, const char *name)
{
    for (uint32_t i = 0; i < all->count; i++) {
        if (strcmp(all->at[i].name, name) == 0) {
            return i;
        }
    }
    return all->count;
}

void subscriptions_load(struct subscriptions *all)
{
    /* Names are ASCII, so all of them sort between these two. */
    struct buffer first = subscription_path(""), end = subscription_path("\xff");
    struct state_cursor c;
    struct subscriptions old = *all; /* The activity is not stored, so it is carried over. */
    *all = (struct subscriptions){.state = old.state};
    machine_kv_prefix(&all->records_prefix);
    bool on = state_seek(&c, all->state, buffer_bytes(&first));
    for (; on && bytes_compare(c.key, buffer_bytes(&end)) < 0; on = state_next(&c)) {
        struct subscription s;
        if (all->count < SUBSCRIPTIONS_MAX && decode_subscription(c.value, &s)) {
            struct subscribed_prefix *entry = &all->at[all->count++];
            text_copy(entry->name, sizeof entry->name, s.name);
            buffer_add(&entry->prefix, s.prefix, s.prefix_bytes);
            const uint32_t i = subscriptions_find(&old, s.name);
            if (i < old.count) {
                entry->activity = old.at[i].activity;
            }
        }
    }
    subscriptions_close(&old);
    buffer_close(&first);
    buffer_close(&end);
}

void subscriptions_close(struct subscriptions *all)
{
    while (all->count > 0) {
        buffer_close(&all->at[--all->count].prefix);
    }
    buffer_close(&all->records_prefix);
}

/* ---- rows ------------------------------------------------------------------------------------ */

/* Decoded row, valid until the next write. */
struct row {
    uint64_t sequence; /* sequence number of the last change */
    uint64_t index, previous_index;
    int64_t cluster_time_ms;
    uint32_t count;      /* number of changes */
    struct reader pairs; /* key and record of each change */
};

/* Returns the sequence number that precedes the row's first change. */
static uint64_t sequence_before(const struct row *row)
{
    return row->sequence - row->count;
}

/* Iterator over the rows of one subscription. The state must not change while it is open. */
struct rows {
    struct state_cursor cursor;
    bool is_on_entry;
    struct buffer end; /* state key that follows the last row */
};

/* Starts at the first row that ends after a sequence number. */
static void rows_init(struct rows *rows, const struct state *state, const struct subscription *s,
                      uint64_t after)
{
    struct buffer first = row_path(s, after + 1);
    rows->is_on_entry = state_seek(&rows->cursor, state, buffer_bytes(&first));
    rows->end = row_path(s, UINT64_MAX);
    buffer_close(&first);
}

static void rows_close(struct rows *rows)
{
    buffer_close(&rows->end);
}

/* Returns false after the last row. */
static bool rows_next(struct rows *rows, struct row *out)
{
    if (!rows->is_on_entry || bytes_compare(rows->cursor.key, buffer_bytes(&rows->end)) >= 0) {
        return false;
    }
    struct reader r = reader_of(rows->cursor.value);
    read_array_of(&r, ROW_FIELDS);
    out->sequence = read_u64(&r);
    out->index = read_u64(&r);
    out->previous_index = read_u64(&r);
    out->cluster_time_ms = read_i64(&r);
    out->count = read_array(&r) / 2;
    out->pairs = r;
    rows->is_on_entry = state_next(&rows->cursor);
    return r.err == ERR_OK;
}

/* Finds the first row that ends after a sequence number. Returns false if there is none. */
static bool find_row(const struct state *state, const struct subscription *s, uint64_t after,
                     struct row *out)
{
    struct rows rows;
    rows_init(&rows, state, s, after);
    const bool found = rows_next(&rows, out);
    rows_close(&rows);
    return found;
}

static void advance(struct subscription *s, const struct backlog_changes *changes)
{
    s->sequence += changes->count;
    s->index = changes->at.index;
}

bool backlog_append(struct state *state, struct subscription *s,
                    const struct backlog_changes *changes, uint64_t available_bytes)
{
    struct buffer path = row_path(s, s->sequence + changes->count), row = {0};
    buffer_reserve(&row, NUMBERS_BYTES + changes->pairs.size);
    write_array(&row, ROW_FIELDS);
    write_u64(&row, s->sequence + changes->count);
    write_u64(&row, changes->at.index);
    write_u64(&row, s->index);
    write_i64(&row, changes->at.cluster_time_ms);
    write_array(&row, 2 * changes->count);
    uint64_t bytes = path.size + row.size + changes->pairs.size + STATE_ENTRY_OVERHEAD_BYTES;
    bool fits = bytes <= available_bytes && bytes <= BACKLOG_ROW_BYTES_MAX;
    if (fits) {
        s->bytes += bytes;
        advance(s, changes);
        subscription_save(state, s); /* As the first write, this reuses the search for s. */
        write_raw(&row, buffer_bytes(&changes->pairs));
        enum err e = state_set(state, buffer_bytes(&path), buffer_bytes(&row));
        ASSERT(e == ERR_OK);
    }
    buffer_close(&path);
    buffer_close(&row);
    return fits;
}

void backlog_drop(struct subscription *s, const struct backlog_changes *changes)
{
    advance(s, changes);
    s->last_dropped = s->sequence;
    s->dropped += changes->count;
}

bool backlog_discard(struct state *state, struct subscription *s, uint64_t sequence)
{
    struct buffer first = row_path(s, 0), end = row_path(s, sequence + 1);
    const struct state_range range = {.lo = buffer_bytes(&first), .hi = buffer_bytes(&end)};
    uint64_t before_bytes = state_charged_bytes(state);
    state_delete_range(state, range, BACKLOG_DISCARD_ROWS_MAX);
    s->bytes -= before_bytes - state_charged_bytes(state);
    buffer_close(&first);
    buffer_close(&end);
    struct row row;
    return find_row(state, s, 0, &row) && row.sequence <= sequence;
}

uint64_t backlog_age_ms(const struct state *state, const struct subscription *s,
                        int64_t cluster_time_ms)
{
    struct row row;
    bool found = find_row(state, s, s->acknowledged, &row) && row.cluster_time_ms < cluster_time_ms;
    return found ? (uint64_t)(cluster_time_ms - row.cluster_time_ms) : 0;
}

/* ---- batches --------------------------------------------------------------------------------- */

struct batch {
    struct buffer items;
    struct buffer change; /* scratch space */
    uint32_t count;
    uint64_t sequence; /* sequence number of the last change in the batch */
};

/* Adds a gap that covers the changes from the end of the batch up to a row. */
static void add_gap(struct batch *b, const struct row *next)
{
    uint64_t last = sequence_before(next);
    write_map(&b->items, 3);
    write_u64_field(&b->items, "index", next->previous_index);
    write_u64_field(&b->items, "sequence", last);
    write_u64_field(&b->items, "dropped", last - b->sequence);
    b->sequence = last;
    b->count++;
}

/* Each change is encoded separately, so that a value that the subscriber cannot decode does not
 * affect the rest of the batch. */
static void add_row(struct batch *b, struct row *row)
{
    struct buffer *change = &b->change;
    b->sequence = sequence_before(row);
    for (uint32_t i = 0; i < row->count; i++) {
        struct bytes key = read_bin(&row->pairs, SIZE_MAX);
        struct bytes record = read_bin(&row->pairs, SIZE_MAX);
        buffer_clear(change);
        write_map(change, record.size > 0 ? 2 : 1);
        write_u64_field(change, "index", row->index);
        if (record.size > 0) {
            write_text(change, "after");
            machine_kv_write_record(record, change);
        }
        b->sequence++;
        write_map(&b->items, 4);
        write_u64_field(&b->items, "index", row->index);
        write_u64_field(&b->items, "sequence", b->sequence);
        write_text(&b->items, "key");
        machine_kv_write_key(key, &b->items);
        write_text(&b->items, "change");
        write_bin(&b->items, buffer_bytes(change));
    }
    b->count += row->count;
}

/* A row cannot be split, so an empty batch accepts a row of any size. */
static bool has_room(const struct batch *b, const struct row *row, uint32_t limit)
{
    return b->count == 0 || (b->count + row->count <= limit &&
                             b->items.size + reader_left(&row->pairs) <= BATCH_BYTES_MAX);
}

void backlog_read(const struct state *state, const struct subscription *s, uint32_t limit,
                  struct buffer *out)
{
    struct batch b = {.sequence = s->acknowledged};
    struct rows rows;
    struct row row;
    rows_init(&rows, state, s, s->acknowledged);
    bool has_row = rows_next(&rows, &row);
    while (b.sequence < s->sequence && b.count < limit) {
        if (!has_row) {
            /* No remaining change has a row, so the gap extends to the end of the backlog. */
            const struct row end = {.sequence = s->sequence, .previous_index = s->index};
            add_gap(&b, &end);
        } else if (sequence_before(&row) > b.sequence) {
            add_gap(&b, &row);
        } else if (has_room(&b, &row, limit)) {
            add_row(&b, &row);
            has_row = rows_next(&rows, &row);
        } else {
            break;
        }
    }
    write_map(out, 3);
    write_u64_field(out, "version", s->sequence + 1);
    write_u64_field(out, "sequence", b.sequence);
    write_text(out, "items");
    write_array(out, b.count);
    write_raw(out, buffer_bytes(&b.items));
    buffer_close(&b.items);
    buffer_close(&b.change);
    rows_close(&rows);
}
