#include "script/core/log_buffer.h"

#include <stdlib.h>
#include <string.h>
#include <sys/queue.h>

#include "base/alloc.h"
#include "wire/writer.h"

enum { LINE_TEXT_BYTES_MAX = 16 << 10, SHORT_TEXT_BYTES = 128, PAGE_BYTES = 128 << 10 };

struct line {
    TAILQ_ENTRY(line) link;
    STAILQ_ENTRY(line) source_link;
    const struct source *source;
    uint64_t seq;
    size_t size;
    uint8_t encoded[];
};

/* The lines of one app. */
struct source {
    SLIST_ENTRY(source) link;
    STAILQ_HEAD(, line) lines;
    char *app;
    size_t size_bytes;
    uint64_t last_seq;      /* newest line */
    uint64_t discarded_seq; /* newest discarded line, or 0 */
};

struct log_buffer {
    TAILQ_HEAD(line_list, line) lines; /* all apps, oldest first */
    SLIST_HEAD(, source) sources;
    size_t size_bytes;
    uint64_t last_seq;
};

struct log_buffer *log_buffer_new(void)
{
    struct log_buffer *lb = NEW(struct log_buffer);
    TAILQ_INIT(&lb->lines);
    return lb;
}

void log_buffer_free(struct log_buffer *lb)
{
    for (struct line *line = TAILQ_FIRST(&lb->lines), *next; line != NULL; line = next) {
        next = TAILQ_NEXT(line, link);
        free(line);
    }
    for (struct source *s = SLIST_FIRST(&lb->sources), *next; s != NULL; s = next) {
        next = SLIST_NEXT(s, link);
        free(s->app);
        free(s);
    }
    free(lb);
}

/* ---- encoding -------------------------------------------------------------------------------- */

/* Writes as much text as fits in the line. Each text gets SHORT_TEXT_BYTES even in a full line, so
 * that keys and short values survive a long message. */
static void write_limited(struct buffer *line, struct bytes text)
{
    size_t room = SHORT_TEXT_BYTES +
                  (line->size < LINE_TEXT_BYTES_MAX ? LINE_TEXT_BYTES_MAX - line->size : 0);
    if (text.size <= room) {
        write_str(line, text);
        return;
    }
    while (room > 0 && (text.data[room] & 0xc0) == 0x80) { /* UTF-8 continuation byte */
        room--;
    }
    struct buffer shortened = {0};
    buffer_add(&shortened, text.data, room);
    buffer_add_format(&shortened, " [%zu bytes omitted]", text.size - room);
    write_str(line, buffer_bytes(&shortened));
    buffer_close(&shortened);
}

static void write_field(struct buffer *line, const struct log_field *field)
{
    write_limited(line, bytes_of_string(field->key));
    switch (field->kind) {
    case LOG_FIELD_TEXT:
        write_limited(line, field->text);
        break;
    case LOG_FIELD_U64:
        write_u64(line, field->u64);
        break;
    case LOG_FIELD_I64:
        write_i64(line, field->i64);
        break;
    case LOG_FIELD_F64:
        write_f64(line, field->f64);
        break;
    case LOG_FIELD_BOOL:
        write_bool(line, field->boolean);
        break;
    }
}

static void write_record(struct buffer *line, const struct log_record *record)
{
    write_map(line, 5);
    write_text(line, "time_ms");
    write_i64(line, record->time_ms);
    write_text_field(line, "level", log_level_name(record->level));
    write_text_field(line, "app", record->app);
    write_text(line, "message");
    write_limited(line, record->message);
    write_text(line, "fields");
    write_map(line, (uint32_t)record->fields_count);
    for (size_t i = 0; i < record->fields_count; i++) {
        write_field(line, &record->fields[i]);
    }
}

/* ---- storage --------------------------------------------------------------------------------- */

static void discard_oldest_line(struct log_buffer *lb, struct source *s)
{
    struct line *line = STAILQ_FIRST(&s->lines);
    STAILQ_REMOVE_HEAD(&s->lines, source_link);
    TAILQ_REMOVE(&lb->lines, line, link);
    s->discarded_seq = line->seq;
    s->size_bytes -= sizeof *line + line->size;
    lb->size_bytes -= sizeof *line + line->size;
    free(line);
}

static void discard_source(struct log_buffer *lb, struct source *s)
{
    while (!STAILQ_EMPTY(&s->lines)) {
        discard_oldest_line(lb, s);
    }
    SLIST_REMOVE(&lb->sources, s, source, link);
    free(s->app);
    free(s);
}

void log_buffer_remove_app(struct log_buffer *lb, const char *app)
{
    struct source *s;
    SLIST_FOREACH (s, &lb->sources, link) {
        if (strcmp(s->app, app) == 0) {
            discard_source(lb, s);
            return;
        }
    }
}

/* Returns the source of an app, which is created if necessary. At LOG_BUFFER_APPS_MAX, a new source
 * displaces the source that has been silent for longest. */
static struct source *ensure_source(struct log_buffer *lb, const char *app)
{
    struct source *s, *quietest = SLIST_FIRST(&lb->sources);
    size_t count = 0;
    SLIST_FOREACH (s, &lb->sources, link) {
        if (strcmp(s->app, app) == 0) {
            return s;
        }
        if (s->last_seq < quietest->last_seq) {
            quietest = s;
        }
        count++;
    }
    if (count == LOG_BUFFER_APPS_MAX) {
        discard_source(lb, quietest);
    }
    s = NEW(struct source);
    s->app = alloc_string(app);
    STAILQ_INIT(&s->lines);
    SLIST_INSERT_HEAD(&lb->sources, s, link);
    return s;
}

static struct source *find_largest_source(const struct log_buffer *lb)
{
    struct source *largest = SLIST_FIRST(&lb->sources), *s;
    SLIST_FOREACH (s, &lb->sources, link) {
        if (s->size_bytes > largest->size_bytes) {
            largest = s;
        }
    }
    return largest;
}

void log_buffer_add(struct log_buffer *lb, const struct log_record *record)
{
    struct source *source = ensure_source(lb, record->app);
    struct buffer encoded = {0};
    write_record(&encoded, record);
    struct line *line = alloc_bytes(sizeof *line + encoded.size);
    *line = (struct line){.source = source, .seq = ++lb->last_seq, .size = encoded.size};
    memcpy(line->encoded, encoded.data, encoded.size);
    buffer_close(&encoded);
    TAILQ_INSERT_TAIL(&lb->lines, line, link);
    STAILQ_INSERT_TAIL(&source->lines, line, source_link);
    source->last_seq = line->seq;
    source->size_bytes += sizeof *line + line->size;
    lb->size_bytes += sizeof *line + line->size;
    while (lb->size_bytes > LOG_BUFFER_BYTES_MAX) {
        discard_oldest_line(lb, find_largest_source(lb));
    }
}

/* ---- queries --------------------------------------------------------------------------------- */

static bool is_selected(const struct source *source, const struct log_query *query)
{
    return query->app[0] == 0 || strcmp(source->app, query->app) == 0;
}

/* Returns the line at which a query starts, or NULL. It may belong to an app that is not
 * selected. */
static const struct line *find_first_line(const struct log_buffer *lb,
                                          const struct log_query *query)
{
    const struct line *first = NULL, *line;
    uint64_t count = 0;
    TAILQ_FOREACH_REVERSE(line, &lb->lines, line_list, link)
    {
        if (line->seq <= query->after || count == query->tail) {
            break;
        }
        if (is_selected(line->source, query)) {
            count++;
        }
        first = line;
    }
    return first;
}

struct log_page log_buffer_read(const struct log_buffer *lb, const struct log_query *query,
                                struct buffer *out)
{
    struct buffer lines = {0};
    uint32_t count = 0;
    const struct line *line = find_first_line(lb, query);
    for (; line != NULL && lines.size < PAGE_BYTES; line = TAILQ_NEXT(line, link)) {
        if (is_selected(line->source, query)) {
            buffer_add(&lines, line->encoded, line->size);
            count++;
        }
    }
    write_array(out, count);
    buffer_add_bytes(out, buffer_bytes(&lines));
    buffer_close(&lines);

    struct log_page page = {.next = line != NULL ? line->seq - 1 : lb->last_seq,
                            .has_more = line != NULL};
    const struct source *s;
    SLIST_FOREACH (s, &lb->sources, link) {
        if (is_selected(s, query) && s->discarded_seq > query->after) {
            page.has_gap = true;
        }
    }
    return page;
}
