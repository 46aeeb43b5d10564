#include "scenario/report_page.h"

#include <inttypes.h>
#include <string.h>

#include "base/assert.h"
#include "lua/embed.h"
#include "lua/json.h"
#include "scenario/file.h"
#include "wire/writer.h"

/* The files in page/, which the build embeds. */
extern const struct embedded_file *const report_page_files;

/* Further runs are left out once the page has this much data. */
enum { DATA_BYTES_MAX = 16 << 20 };

/* ---- data ------------------------------------------------------------------------------------ */

struct runs {
    struct buffer values; /* concatenated maps */
    uint32_t count, omitted;
};

static void write_buffer_field(struct buffer *out, const char *key, const struct buffer *text)
{
    write_text(out, key);
    write_str(out, buffer_bytes(text));
}

/* Writes a field and clears text for the next one. */
static void move_buffer_field(struct buffer *out, const char *key, struct buffer *text)
{
    write_buffer_field(out, key, text);
    buffer_clear(text);
}

static void write_clusters(struct buffer *out, struct bytes recordings)
{
    uint32_t count = 0;
    for (struct reader r = reader_of(recordings); r.err == ERR_OK && reader_left(&r) > 0; count++) {
        read_skip(&r);
    }
    write_text(out, "clusters");
    write_array(out, count);
    write_raw(out, recordings);
}

static void add_run(struct runs *runs, const struct suite_case *c,
                    const struct scenario_result *result, const struct report_style *style)
{
    if (runs->values.size > DATA_BYTES_MAX) {
        runs->omitted++;
        return;
    }
    runs->count++;
    struct buffer *out = &runs->values, text = {0};
    write_map(out, 12);
    write_text_field(out, "name", suite_case_definition(c)->name);
    buffer_add_format(&text, "%s:%u", c->file->path, suite_case_definition(c)->line);
    move_buffer_field(out, "file", &text);
    /* JavaScript's numbers cannot represent every seed. */
    buffer_add_format(&text, "%" PRIu64, result->seed);
    move_buffer_field(out, "seed", &text);
    write_u64_field(out, "runs", c->runs + c->search_runs);
    write_bool_field(out, "has_failed", result->outcome == SCENARIO_FAILED);
    report_message(result, &text);
    move_buffer_field(out, "message", &text);
    report_trace(result, &text);
    move_buffer_field(out, "trace", &text);
    report_rerun(c, result, style, &text);
    move_buffer_field(out, "replay", &text);
    write_buffer_field(out, "faults", &result->faults);
    write_buffer_field(out, "output", &result->log);
    write_buffer_field(out, "search", &c->notes);
    write_clusters(out, buffer_bytes(&result->recordings));
    buffer_close(&text);
}

static void write_data(const struct suite *s, const struct report_style *style, struct buffer *out)
{
    uint32_t failed = 0, skipped = 0;
    for (uint32_t i = 0; i < s->cases_count; i++) {
        if (s->cases[i].failed > 0) {
            failed++;
        } else if (s->cases[i].skipped > 0) {
            skipped++;
        }
    }
    struct runs runs = {0};
    for (uint32_t i = 0; i < s->cases_count; i++) {
        const struct suite_case *c = &s->cases[i];
        for (uint32_t failure = 0; failure < c->failures_count; failure++) {
            add_run(&runs, c, &c->failures[failure], style);
        }
        /* Passing runs are shown only if the whole suite has passed. */
        if (failed == 0 && c->skipped == 0) {
            add_run(&runs, c, &c->first_result, style);
        }
    }
    write_map(out, 6);
    write_bool_field(out, "is_real", style->real);
    write_u64_field(out, "failed", failed);
    write_u64_field(out, "skipped", skipped);
    write_u64_field(out, "passed", s->cases_count - failed - skipped);
    write_u64_field(out, "omitted", runs.omitted);
    write_text(out, "runs");
    write_array(out, runs.count);
    write_raw(out, buffer_bytes(&runs.values));
    buffer_close(&runs.values);
}

/* Appends the data as JSON that is safe inside a script element. '<' can occur only in a string,
 * where an escape sequence is equivalent. */
static void add_data(struct bytes data, struct buffer *out)
{
    struct buffer json = {0};
    struct errmsg errmsg;
    enum err e = json_from_msgpack(data, &(struct json_style){.lenient = true}, &json, &errmsg);
    ASSERT(e == ERR_OK);
    for (size_t i = 0; i < json.size; i++) {
        if (json.data[i] == '<') {
            buffer_add_format(out, "\\u003c");
        } else {
            buffer_add_u8(out, json.data[i]);
        }
    }
    buffer_add_u8(out, '\n');
    buffer_close(&json);
}

/* ---- the template ---------------------------------------------------------------------------- */

static struct bytes find_file(struct bytes name)
{
    const struct embedded_file *file = report_page_files;
    while (file->name != NULL && !bytes_is(name, file->name)) {
        file++;
    }
    ASSERT(file->name != NULL);
    return bytes_of(file->data, file->size);
}

/* In index.html, a line "@NAME" stands for the file NAME, and "@data" for the results. */
enum err report_page_write_data(struct bytes data, const char *path, struct errmsg *errmsg)
{
    struct buffer page = {0};
    const char *line = (const char *)find_file(bytes_of_string("index.html")).data;
    while (*line != 0) {
        size_t size = strcspn(line, "\n");
        if (bytes_is(bytes_of(line, size), "@data")) {
            add_data(data, &page);
        } else if (line[0] == '@') {
            buffer_add_bytes(&page, find_file(bytes_of(line + 1, size - 1)));
        } else {
            buffer_add_format(&page, "%.*s\n", (int)size, line);
        }
        line += size;
        if (*line == '\n') {
            line++;
        }
    }
    enum err e = scenario_file_write(path, buffer_bytes(&page), errmsg);
    buffer_close(&page);
    return e;
}

enum err report_page_write(const struct suite *s, const struct report_style *style,
                           const char *path, struct errmsg *errmsg)
{
    struct buffer data = {0};
    write_data(s, style, &data);
    enum err e = report_page_write_data(buffer_bytes(&data), path, errmsg);
    buffer_close(&data);
    return e;
}
