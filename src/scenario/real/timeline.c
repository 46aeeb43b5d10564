#include "scenario/real/timeline.h"

#include <inttypes.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#include "base/alloc.h"

enum { LINES_KEPT = 1024, LINE_MAX = 512 };

struct line {
    uint64_t time_us;
    char *text; /* formatted line */
};

struct real_timeline {
    int64_t wall_ms; /* wall-clock time at time_us 0 */
    void (*live)(void *ctx, const char *line);
    void *live_ctx;
    struct line ring[LINES_KEPT]; /* the oldest line is at index begin % LINES_KEPT */
    uint64_t begin, end;
};

static struct line *line_at(const struct real_timeline *t, uint64_t i)
{
    return (struct line *)&t->ring[i % LINES_KEPT];
}

struct real_timeline *real_timeline_new(int64_t wall_ms)
{
    struct real_timeline *t = NEW(struct real_timeline);
    t->wall_ms = wall_ms;
    return t;
}

void real_timeline_free(struct real_timeline *t)
{
    if (t == NULL) {
        return;
    }
    for (; t->begin < t->end; t->begin++) {
        free(line_at(t, t->begin)->text);
    }
    free(t);
}

void real_timeline_set_live(struct real_timeline *t, void (*live)(void *ctx, const char *line),
                            void *ctx)
{
    t->live = live;
    t->live_ctx = ctx;
}

/* Inserts a line in time order. A full ring loses its oldest line. */
static void add_line(struct real_timeline *t, uint64_t time_us, uint32_t node, const char *text)
{
    char line[LINE_MAX], label[16] = "--";
    if (node != 0) {
        snprintf(label, sizeof label, "n%" PRIu32, node);
    }
    snprintf(line, sizeof line, "%4" PRIu64 ".%06" PRIu64 "  %-3s %s", time_us / 1000000,
             time_us % 1000000, label, text);
    if (t->live != NULL) {
        t->live(t->live_ctx, line);
    }
    if (t->end - t->begin == LINES_KEPT) {
        free(line_at(t, t->begin++)->text);
    }
    uint64_t position = t->end++;
    for (; position > t->begin && line_at(t, position - 1)->time_us > time_us; position--) {
        *line_at(t, position) = *line_at(t, position - 1);
    }
    *line_at(t, position) = (struct line){.time_us = time_us, .text = alloc_string(line)};
}

void real_timeline_note(struct real_timeline *t, uint64_t time_us, uint32_t node,
                        const char *format, ...)
{
    char text[LINE_MAX];
    va_list args;
    va_start(args, format);
    vsnprintf(text, sizeof text, format, args);
    va_end(args);
    add_line(t, time_us, node, text);
}

/* Parses the start of a line such as "ts=2026-11-21T14:23:17.123Z level=info msg=...". *rest then
 * points to the value of the level. Returns false, and sets nothing, for any other line. */
static bool parse_timestamp(const char *line, int64_t *wall_ms, const char **rest)
{
    struct tm tm = {0};
    int ms, used = 0;
    const int numbers = sscanf(line, "ts=%d-%d-%dT%d:%d:%d.%dZ level=%n", &tm.tm_year, &tm.tm_mon,
                               &tm.tm_mday, &tm.tm_hour, &tm.tm_min, &tm.tm_sec, &ms, &used);
    if (numbers != 7 || used == 0) { /* %n is reached only if the text before it has matched too. */
        return false;
    }
    tm.tm_year -= 1900;
    tm.tm_mon -= 1;
    *wall_ms = (int64_t)timegm(&tm) * 1000 + ms;
    *rest = line + used;
    return true;
}

/* Removes the field that names the node, which the label of the line already does. */
static void remove_node_field(char *message, uint32_t node)
{
    char field[24];
    snprintf(field, sizeof field, " node=n%" PRIu32, node);
    char *start = strstr(message, field);
    if (start != NULL) {
        const char *rest = start + strlen(field);
        memmove(start, rest, strlen(rest) + 1);
    }
}

void real_timeline_log(struct real_timeline *t, uint64_t time_us, uint32_t node, const char *line)
{
    int64_t wall_ms;
    const char *text = line;
    if (parse_timestamp(line, &wall_ms, &text)) {
        uint64_t stamp_us = wall_ms > t->wall_ms ? (uint64_t)(wall_ms - t->wall_ms) * 1000 : 0;
        /* Timestamps are truncated to milliseconds. Round up so that a line never precedes its
         * cause. */
        stamp_us += 999;
        /* The timestamp must not be later than the time at which the line was read. */
        time_us = stamp_us < time_us ? stamp_us : time_us;
    }
    char message[LINE_MAX];
    snprintf(message, sizeof message, "%s", text);
    remove_node_field(message, node);
    add_line(t, time_us, node, message);
}

void real_timeline_print(const struct real_timeline *t, uint32_t lines_max, struct buffer *out)
{
    uint64_t first = t->end - t->begin > lines_max ? t->end - lines_max : t->begin;
    for (uint64_t i = first; i < t->end; i++) {
        buffer_add_format(out, "%s\n", line_at(t, i)->text);
    }
}
