#include "script/debug/trace.h"

#include <stdlib.h>
#include <sys/queue.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/hash_table.h"
#include "base/min.h"
#include "wire/map.h"
#include "wire/reader.h"
#include "wire/view.h"
#include "wire/writer.h"

enum {
    /* Rule 1 of trace.h: the number of a group's actions per window that get separate records. */
    WINDOW_US = 1000000,
    SEPARATE_PER_WINDOW = 10,
    SUBJECT_CLASSES = 251, /* see classify_subject() */
    TEXT_BYTES_MAX = 1024, /* limit on each text of a restored record */
    EMPTY_APPS_MAX = 128,  /* see limit_empty_apps() */
    IDLE_DIVISOR = 8,      /* see is_idle() */
    ENTRY_FIELDS = 8,      /* see struct trace_entry */
};

struct trace_record {
    TAILQ_ENTRY(trace_record) link;       /* in trace.records */
    TAILQ_ENTRY(trace_record) group_link; /* in group.latest or group.superseded */
    UT_hash_handle hh;                    /* in trace.latest until the subject occurs again */
    uint64_t seq;                         /* position in the trace, from 1 */
    uint64_t time_us, duration_us, count, index; /* see struct trace_entry */
    /* The last two fields are the hash key, whose size is hh.keylen. */
    struct group *group;
    char subject[];
};
TAILQ_HEAD(record_list, trace_record);

struct group {
    UT_hash_handle hh;
    struct traced_app *app;
    /* The newest record of each subject, and the earlier ones (rule 3). Both are oldest first. */
    struct record_list latest, superseded;
    size_t size_bytes; /* total size of its records */
    uint64_t last_seq; /* its newest record */
    /* The current window of rule 1: its end, the number of its records, and the seq before them. */
    uint64_t window_end_us, window_count, window_seq;
    uint8_t key[]; /* the result of write_head(), and one byte for the class of the subjects */
};

struct traced_app {
    UT_hash_handle hh;
    uint64_t discarded_seq, discarded_us; /* maximum among the discarded records, or 0 */
    size_t groups_count;
    char name[];
};

struct trace {
    struct record_list records;  /* ordered by seq */
    struct trace_record *latest; /* hash table of the newest record per group and subject */
    struct group *groups;
    struct traced_app *apps;
    size_t size_bytes, bytes_max;
    uint64_t last_seq;
    uint64_t read_seq;   /* records up to this one may have been read, and must not change */
    uint64_t generation; /* changes when records are freed, which invalidates every trace_run */
    struct buffer key;   /* scratch space */
};

struct trace *trace_new(size_t bytes_max)
{
    struct trace *t = NEW(struct trace);
    *t = (struct trace){.bytes_max = bytes_max, .generation = 1};
    TAILQ_INIT(&t->records);
    return t;
}

/* ---- encoding -------------------------------------------------------------------------------- */

/* Writes the start of an encoded entry, which all records of a group share. write_tail() writes the
 * rest. */
static void write_head(const struct trace_entry *entry, struct buffer *out)
{
    write_array(out, ENTRY_FIELDS);
    write_str(out, entry->app);
    write_raw(out, entry->site);
    write_str(out, entry->outcome);
}

static void write_tail(const struct trace_entry *entry, struct buffer *out)
{
    write_str(out, entry->subject);
    write_u64(out, entry->time_us);
    write_u64(out, entry->duration_us);
    write_u64(out, entry->count);
    write_u64(out, entry->index);
}

void trace_entry_write(const struct trace_entry *entry, struct buffer *out)
{
    write_head(entry, out);
    write_tail(entry, out);
}

static void read_entry(struct reader *r, struct trace_entry *out)
{
    read_array_of(r, ENTRY_FIELDS);
    out->app = read_str_or_bin(r, TEXT_BYTES_MAX);
    out->site = read_raw(r);
    out->outcome = read_str_or_bin(r, TEXT_BYTES_MAX);
    out->subject = read_str_or_bin(r, TEXT_BYTES_MAX);
    out->time_us = read_u64(r);
    out->duration_us = read_u64(r);
    out->count = read_u64(r);
    out->index = read_u64(r);
}

/* ---- discarding ------------------------------------------------------------------------------ */

/* Frees the oldest records in one of the group's lists until the group has at most level_bytes. */
static void trim_list(struct trace *t, struct group *g, struct record_list *list,
                      size_t level_bytes)
{
    for (struct trace_record *r = TAILQ_FIRST(list), *next;
         r != NULL && g->size_bytes > level_bytes; r = next) {
        next = TAILQ_NEXT(r, group_link);
        g->size_bytes -= sizeof *r + r->hh.keylen;
        t->size_bytes -= sizeof *r + r->hh.keylen;
        g->app->discarded_seq = max_u64(g->app->discarded_seq, r->seq);
        g->app->discarded_us = max_u64(g->app->discarded_us, r->time_us);
        if (list == &g->latest) {
            ASSERT(t->latest != NULL);
            HASH_DEL(t->latest, r);
        }
        TAILQ_REMOVE(list, r, group_link);
        TAILQ_REMOVE(&t->records, r, link);
        free(r);
    }
}

/* Frees records until the group has at most level_bytes, and frees the group if it becomes
 * empty. */
static void trim_group(struct trace *t, struct group *g, size_t level_bytes)
{
    trim_list(t, g, &g->superseded, level_bytes);
    trim_list(t, g, &g->latest, level_bytes);
    if (g->size_bytes == 0) {
        t->size_bytes -= sizeof *g + g->hh.keylen;
        ASSERT((g == t->groups) == (g->hh.prev == NULL)); /* for the static analyzer */
        HASH_DEL(t->groups, g);
        g->app->groups_count--;
        free(g);
    }
}

/* Returns true if the group has no record in the most recent part of the trace, which is
 * 1/IDLE_DIVISOR of the records that the trace can hold. */
static bool is_idle(const struct trace *t, const struct group *g)
{
    const size_t records_max = t->bytes_max / sizeof(struct trace_record);
    return t->last_seq - g->last_seq > records_max / IDLE_DIVISOR;
}

enum group_selection { ALL_GROUPS, IDLE_GROUPS };

/* Cuts the groups, oldest first, down to a level until the trace has the target size. */
static void trim_groups(struct trace *t, enum group_selection selection, size_t level_bytes,
                        size_t target_bytes)
{
    t->generation++;
    for (struct group *g = t->groups, *next; g != NULL && t->size_bytes > target_bytes; g = next) {
        next = g->hh.next;
        if (selection == IDLE_GROUPS && !is_idle(t, g)) {
            continue;
        }
        trim_group(t, g, level_bytes);
    }
}

/* Each pass of make_room() cuts a sixteenth off the largest group. */
static size_t lower_level(size_t largest_bytes)
{
    return largest_bytes / 16 * 15;
}

/* Applies rule 2 of trace.h. Frees a thirty-second of the trace at a time, which amortizes the
 * search for the largest group. */
static void make_room(struct trace *t)
{
    const size_t target_bytes = t->bytes_max - t->bytes_max / 32;
    while (t->size_bytes > target_bytes) {
        size_t largest_bytes = 0, largest_idle_bytes = 0, idle_bytes = 0;
        for (const struct group *g = t->groups; g != NULL; g = g->hh.next) {
            largest_bytes = max_u64(largest_bytes, g->size_bytes);
            if (is_idle(t, g)) {
                largest_idle_bytes = max_u64(largest_idle_bytes, g->size_bytes);
                idle_bytes += sizeof *g + g->hh.keylen + g->size_bytes;
            }
        }
        if (idle_bytes > t->bytes_max / 2) {
            trim_groups(t, IDLE_GROUPS, lower_level(largest_idle_bytes), target_bytes);
        } else {
            trim_groups(t, ALL_GROUPS, lower_level(largest_bytes), target_bytes);
        }
    }
}

bool trace_remove_app(struct trace *t, const char *name)
{
    struct traced_app *app;
    HASH_FIND(hh, t->apps, name, (unsigned)strlen(name), app);
    if (app == NULL) {
        return false;
    }
    t->generation++;
    for (struct group *g = t->groups, *next; g != NULL; g = next) {
        next = g->hh.next;
        if (g->app == app) {
            trim_group(t, g, 0);
        }
    }
    HASH_DEL(t->apps, app);
    free(app);
    return true;
}

void trace_free(struct trace *t)
{
    trim_groups(t, ALL_GROUPS, 0, 0);
    struct traced_app *app = t->apps, *next;
    HASH_CLEAR(hh, t->apps);
    for (; app != NULL; app = next) {
        next = app->hh.next;
        free(app);
    }
    buffer_close(&t->key);
    free(t);
}

/* ---- adding ---------------------------------------------------------------------------------- */

/* An app without records remains only to report their loss, so the number of such apps is limited. */
static void limit_empty_apps(struct trace *t)
{
    struct traced_app *oldest = NULL;
    size_t count = 0;
    for (struct traced_app *app = t->apps; app != NULL; app = app->hh.next) {
        if (app->groups_count > 0) {
            continue;
        }
        if (oldest == NULL) {
            oldest = app;
        }
        count++;
    }
    if (count >= EMPTY_APPS_MAX) {
        HASH_DEL(t->apps, oldest);
        free(oldest);
    }
}

static struct traced_app *ensure_app(struct trace *t, struct bytes name)
{
    struct traced_app *app;
    HASH_FIND(hh, t->apps, name.data, (unsigned)name.size, app);
    if (app == NULL) {
        limit_empty_apps(t);
        app = alloc_zeroed(1, sizeof *app + name.size + 1);
        memcpy(app->name, name.data, name.size);
        HASH_ADD_KEYPTR(hh, t->apps, app->name, (unsigned)name.size, app);
    }
    return app;
}

/* Returns the class of a subject, which is equal for similar subjects. It hashes the text up to the
 * last "/" or ":" before the first digit, and adds 1 if there is a digit. The number of classes is
 * limited, so random subjects cannot crowd out the other sites. */
static uint8_t classify_subject(struct bytes subject)
{
    unsigned hash = 0, directory_hash = 0;
    size_t at = 0;
    for (; at < subject.size && (subject.data[at] < '0' || subject.data[at] > '9'); at++) {
        hash = (hash * 31 + subject.data[at]) % SUBJECT_CLASSES;
        if (subject.data[at] == '/' || subject.data[at] == ':') {
            directory_hash = hash;
        }
    }
    const bool has_digit = at < subject.size;
    return (uint8_t)(has_digit ? directory_hash + 1 : directory_hash);
}

static struct group *ensure_group(struct trace *t, const struct trace_entry *entry)
{
    struct group *g;
    buffer_clear(&t->key);
    write_head(entry, &t->key);
    buffer_add_u8(&t->key, classify_subject(entry->subject));
    HASH_FIND(hh, t->groups, t->key.data, (unsigned)t->key.size, g);
    if (g == NULL) {
        g = alloc_zeroed(1, sizeof *g + t->key.size);
        memcpy(g->key, t->key.data, t->key.size);
        g->app = ensure_app(t, entry->app);
        g->app->groups_count++;
        TAILQ_INIT(&g->latest);
        TAILQ_INIT(&g->superseded);
        HASH_ADD_KEYPTR(hh, t->groups, g->key, (unsigned)t->key.size, g);
        t->size_bytes += sizeof *g + t->key.size;
    }
    return g;
}

bool trace_repeat(const struct trace *t, struct trace_run run, uint64_t duration_us,
                  uint64_t now_us)
{
    struct trace_record *r = run.record;
    if (run.generation != t->generation) { /* The run is empty, or its record may be gone. */
        return false;
    }
    const struct group *g = r->group;
    const bool has_been_read = r->seq <= t->read_seq;
    const bool is_in_window = r->seq > g->window_seq && now_us < g->window_end_us;
    if (has_been_read || !is_in_window || g->window_count < SEPARATE_PER_WINDOW) {
        return false;
    }
    r->count++;
    r->duration_us = max_u64(r->duration_us, duration_us);
    return true;
}

/* Appends a record whose hash key is in t->key. */
static struct trace_record *add_record(struct trace *t, struct group *g,
                                       const struct trace_entry *entry)
{
    struct trace_record *r = alloc_zeroed(1, sizeof *r + entry->subject.size + 1);
    *r = (struct trace_record){.seq = ++t->last_seq,
                               .time_us = entry->time_us,
                               .duration_us = entry->duration_us,
                               .count = entry->count,
                               .index = entry->index};
    /* Copying the key fills in both r->group and r->subject. */
    char *key = (char *)r + offsetof(struct trace_record, group);
    memcpy(key, t->key.data, t->key.size);
    HASH_ADD_KEYPTR(hh, t->latest, key, (unsigned)t->key.size, r);
    TAILQ_INSERT_TAIL(&g->latest, r, group_link);
    TAILQ_INSERT_TAIL(&t->records, r, link);
    g->last_seq = r->seq;
    g->window_count++;
    g->size_bytes += sizeof *r + t->key.size;
    t->size_bytes += sizeof *r + t->key.size;
    return r;
}

struct trace_run trace_add(struct trace *t, const struct trace_entry *entry, uint64_t now_us)
{
    if (t->size_bytes > t->bytes_max) {
        make_room(t);
    }
    struct group *g = ensure_group(t, entry);
    if (now_us >= g->window_end_us) {
        g->window_end_us = now_us + WINDOW_US;
        g->window_count = 0;
        g->window_seq = t->last_seq;
    }
    struct trace_run run = {.generation = t->generation};
    /* The key has the layout of the last two fields of struct trace_record. */
    buffer_clear(&t->key);
    buffer_add(&t->key, (const void *)&g, sizeof(struct group *));
    buffer_add_bytes(&t->key, entry->subject);
    HASH_FIND(hh, t->latest, t->key.data, (unsigned)t->key.size, run.record);
    if (run.record != NULL) {
        if (trace_repeat(t, run, entry->duration_us, now_us)) {
            run.record->index = entry->index;
            return run;
        }
        HASH_DEL(t->latest, run.record);
        TAILQ_REMOVE(&g->latest, run.record, group_link);
        TAILQ_INSERT_TAIL(&g->superseded, run.record, group_link);
    }
    run.record = add_record(t, g, entry);
    return run;
}

static bool restore_records(struct trace *t, struct bytes records)
{
    struct reader r = reader_of(records);
    for (uint32_t left = read_array(&r); left > 0; left--) {
        struct trace_entry entry;
        read_entry(&r, &entry);
        if (r.err != ERR_OK) {
            return false;
        }
        t->read_seq = t->last_seq + 1; /* A saved record is not merged with any other. */
        trace_add(t, &entry, 0);
    }
    return r.err == ERR_OK;
}

static bool restore_discarded(struct trace *t, struct bytes discarded)
{
    struct reader r = reader_of(discarded);
    for (uint32_t left = read_array(&r); left > 0; left--) {
        read_array_of(&r, 2);
        struct bytes name = read_str_or_bin(&r, TEXT_BYTES_MAX);
        if (r.err != ERR_OK) {
            return false;
        }
        struct traced_app *app = ensure_app(t, name);
        app->discarded_us = max_u64(app->discarded_us, read_u64(&r));
        /* The loss precedes every record, so only a reader that starts at position 0 is notified of
         * it. */
        app->discarded_seq = max_u64(app->discarded_seq, 1);
    }
    return r.err == ERR_OK;
}

bool trace_restore(struct trace *t, struct bytes page)
{
    return restore_records(t, view_get(page, "records")) &&
           restore_discarded(t, view_get(page, "discarded"));
}

/* ---- reading --------------------------------------------------------------------------------- */

static bool is_selected(const struct traced_app *app, const char *name)
{
    return name[0] == 0 || strcmp(app->name, name) == 0;
}

static void write_discarded(const struct trace *t, const char *name, uint64_t after,
                            struct buffer *out)
{
    struct buffer items = {0};
    uint32_t count = 0;
    for (const struct traced_app *app = t->apps; app != NULL; app = app->hh.next) {
        if (is_selected(app, name) && app->discarded_seq > after) {
            write_array(&items, 2);
            write_text(&items, app->name);
            write_u64(&items, app->discarded_us);
            count++;
        }
    }
    write_array_field_take(out, "discarded", count, &items);
}

/* Returns the oldest record after a position, or NULL. */
static const struct trace_record *find_first_after(const struct trace *t, uint64_t after)
{
    const struct trace_record *first = NULL, *r = TAILQ_LAST(&t->records, record_list);
    for (; r != NULL && r->seq > after; r = TAILQ_PREV(r, record_list, link)) {
        first = r;
    }
    return first;
}

static void write_record(const struct trace_record *r, struct buffer *out)
{
    const struct trace_entry tail = {.subject = bytes_of_string(r->subject),
                                     .time_us = r->time_us,
                                     .duration_us = r->duration_us,
                                     .count = r->count,
                                     .index = r->index};
    /* Without its last byte, which is the class, the group's key is the head of the entry. */
    buffer_add(out, r->group->key, r->group->hh.keylen - 1);
    write_tail(&tail, out);
}

bool trace_read(struct trace *t, const char *app, uint64_t after, struct buffer *out)
{
    const struct trace_record *r = find_first_after(t, after);
    struct buffer items = {0};
    uint32_t count = 0;
    for (; r != NULL && items.size < TRACE_PAGE_BYTES; r = TAILQ_NEXT(r, link)) {
        if (is_selected(r->group->app, app)) {
            write_record(r, &items);
            count++;
        }
    }
    t->read_seq = t->last_seq;
    write_u64_field(out, "next", r != NULL ? r->seq - 1 : t->last_seq);
    write_bool_field(out, "more", r != NULL);
    write_discarded(t, app, after, out);
    write_array_field_take(out, "records", count, &items);
    return r != NULL;
}
