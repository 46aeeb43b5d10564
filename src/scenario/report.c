#include "scenario/report.h"

#include <inttypes.h>
#include <string.h>

#include "base/json_text.h"
#include "base/shell_word.h"

enum { NAME_COLUMN = 60, INDENT = 8 };

#define GREEN  "\033[32m"
#define RED    "\033[31m"
#define YELLOW "\033[33m"
#define DIM    "\033[2m"
#define PLAIN  "\033[0m"

static const char *color_code(const struct report_style *style, const char *color)
{
    return style->color ? color : "";
}

/* ---- helpers for all formats ----------------------------------------------------------------- */

void report_rerun(const struct suite_case *c, const struct scenario_result *failure,
                  const struct report_style *style, struct buffer *out)
{
    buffer_add_format(out, "%s test ", style->program);
    shell_word_add(out, c->file->path);
    buffer_add_format(out, " --filter ");
    shell_word_add(out, suite_case_definition(c)->name);
    if (style->real) {
        buffer_add_format(out, " --real");
        if (style->timeout_scale > 0) {
            buffer_add_format(out, " --timeout-scale %" PRIu32, style->timeout_scale);
        }
    } else {
        buffer_add_format(out, " --seed %" PRIu64, failure->seed);
    }
    if (failure->schedule.size > 0) {
        struct buffer schedule = {0};
        buffer_add_bytes(&schedule, buffer_bytes(&failure->schedule));
        buffer_add_format(out, " --schedule ");
        shell_word_add(out, buffer_text(&schedule));
        buffer_close(&schedule);
    }
}

void report_message(const struct scenario_result *failure, struct buffer *out)
{
    if (failure->where.size > 0) {
        buffer_add_bytes(out, buffer_bytes(&failure->where));
        buffer_add_format(out, ": ");
    }
    buffer_add_bytes(out, buffer_bytes(&failure->message));
}

/* Returns true for traceback lines that refer to user files. */
static bool is_user_frame(struct bytes line)
{
    static const char *const others[] = {"moonkeeper/", "[C]", "stack traceback", "...", "(..."};
    for (size_t i = 0; i < sizeof others / sizeof others[0]; i++) {
        size_t size = strlen(others[i]);
        if (line.size >= size && memcmp(line.data, others[i], size) == 0) {
            return false;
        }
    }
    return line.size > 0;
}

/* Calls fn for each line of text. */
static void each_line(struct bytes text, void (*fn)(void *ctx, struct bytes line), void *ctx)
{
    while (text.size > 0) {
        const uint8_t *end = memchr(text.data, '\n', text.size);
        size_t size = end != NULL ? (size_t)(end - text.data) : text.size;
        fn(ctx, bytes_of(text.data, size));
        if (end != NULL) {
            size++;
        }
        text = bytes_of(text.data + size, text.size - size);
    }
}

struct trace_lines {
    struct buffer *out;
    uint32_t count;
};

static void add_trace_line(void *ctx, struct bytes line)
{
    struct trace_lines *t = ctx;
    while (line.size > 0 && (line.data[0] == '\t' || line.data[0] == ' ')) {
        line = bytes_of(line.data + 1, line.size - 1);
    }
    if (is_user_frame(line)) {
        t->count++;
        buffer_add_bytes(t->out, line);
        buffer_add_u8(t->out, '\n');
    }
}

void report_trace(const struct scenario_result *failure, struct buffer *out)
{
    struct buffer text = {0};
    struct trace_lines lines = {.out = &text};
    each_line(buffer_bytes(&failure->trace), add_trace_line, &lines);
    if (lines.count > 1) { /* A single frame would only repeat the location in the message. */
        buffer_add_bytes(out, buffer_bytes(&text));
    }
    buffer_close(&text);
}

/* Appends the message, the faults and the rerun command as paragraphs. */
static void add_failure_summary(const struct suite_case *c, const struct scenario_result *failure,
                                const struct report_style *style, struct buffer *out)
{
    report_message(failure, out);
    buffer_add_format(out, "\n\n");
    buffer_add_bytes(out, buffer_bytes(&failure->faults));
    buffer_add_format(out, "to reproduce: ");
    report_rerun(c, failure, style, out);
    buffer_add_format(out, "\n\n");
}

/* "3 of 100 seeds: 7, 19, 44" */
static void add_failed_seeds(const struct suite_case *c, struct buffer *out)
{
    buffer_add_format(out, "%" PRIu64 " of %" PRIu64 " seeds: ", c->failed, c->runs);
    for (uint64_t i = 0; i < c->failed && i < SUITE_FAILED_SEEDS; i++) {
        buffer_add_format(out, "%s%" PRIu64, i > 0 ? ", " : "", c->failed_seeds[i]);
    }
    if (c->failed > SUITE_FAILED_SEEDS) {
        buffer_add_format(out, ", ...");
    }
}

/* "100 seeds, 812 s simulated in 0.4 s" */
static void add_timing(const struct suite_case *c, bool real, struct buffer *out)
{
    if (real) {
        buffer_add_format(out, "%.1f s", (double)c->duration_us / 1e6);
        return;
    }
    if (c->search_runs > 0) {
        buffer_add_format(out, "%" PRIu64 " runs, ", c->runs + c->search_runs);
    } else if (c->runs > 1) {
        buffer_add_format(out, "%" PRIu64 " seeds, ", c->runs);
    }
    buffer_add_format(out, "%.1f s simulated in %.2f s", (double)c->simulated_us / 1e6,
                      (double)c->duration_us / 1e6);
}

/* ---- human-readable output ------------------------------------------------------------------- */

struct indented {
    struct buffer *out;
    int indent;
};

static void add_indented_line(void *ctx, struct bytes line)
{
    const struct indented *i = ctx;
    buffer_add_format(i->out, "%*s", line.size > 0 ? i->indent : 0, "");
    text_add_printable(i->out, line, TEXT_MULTILINE);
    buffer_add_u8(i->out, '\n');
}

static void add_indented(struct buffer *out, int indent, struct bytes text)
{
    struct indented i = {.out = out, .indent = indent};
    each_line(text, add_indented_line, &i);
}

/* Appends a line that names a file or a test. */
static void add_name_line(struct buffer *out, const char *prefix, const char *name)
{
    buffer_add_bytes(out, bytes_of_string(prefix));
    text_add_printable(out, bytes_of_string(name), TEXT_ONE_LINE);
    buffer_add_u8(out, '\n');
}

/* Appends a titled block, unless the text is empty. */
static void add_block(struct buffer *out, const char *title, const struct buffer *text)
{
    if (text->size > 0) {
        buffer_add_format(out, "\n%*s%s\n", INDENT, "", title);
        add_indented(out, INDENT + 2, buffer_bytes(text));
    }
}

/* Appends a line with the seed of a failure. A single real run has none. */
static void add_seed_line(const struct suite_case *c, const struct scenario_result *failure,
                          const struct report_style *style, struct buffer *out)
{
    if (c->runs > 1) {
        buffer_add_format(out, "%*sfailed with ", INDENT, "");
        add_failed_seeds(c, out);
        buffer_add_format(out, "; showing seed %" PRIu64 "\n", failure->seed);
    } else if (!style->real) {
        buffer_add_format(out, "%*sseed %" PRIu64 "\n", INDENT, "", failure->seed);
    }
}

static void add_failure(const struct suite_case *c, const struct scenario_result *failure,
                        const struct report_style *style, struct buffer *out)
{
    struct buffer text = {0};
    report_message(failure, &text);
    buffer_add_u8(&text, '\n');
    add_indented(out, INDENT, buffer_bytes(&text));
    buffer_clear(&text);
    report_trace(failure, &text);
    add_block(out, "called from", &text);
    add_block(out, "faults (seconds, fault)", &failure->faults);
    add_block(out, "script actions around the faults and before the failure", &failure->actions);
    add_block(out, "test output", &failure->log);
    /* A search can report several failures, and their causes are rarely in the last events. */
    const bool is_search = c->search_runs > 0;
    if (!is_search) {
        add_block(out, "recent events (seconds, node, event)", &failure->timeline);
    }
    buffer_add_u8(out, '\n');
    if (!is_search) {
        add_seed_line(c, failure, style, out);
    }
    buffer_add_format(out, "%*sto reproduce: ", INDENT, "");
    buffer_clear(&text);
    report_rerun(c, failure, style, &text);
    text_add_printable(out, buffer_bytes(&text), TEXT_ONE_LINE);
    buffer_add_format(out, "\n\n");
    buffer_close(&text);
}

static void add_failed_case(const struct suite_case *c, const struct report_style *style,
                            struct buffer *out)
{
    buffer_add_format(out, "  %sFAIL%s", color_code(style, RED), color_code(style, PLAIN));
    add_name_line(out, "  ", suite_case_definition(c)->name);
    for (uint32_t i = 0; i < c->failures_count; i++) {
        if (c->failures_count > 1) {
            buffer_add_format(out, "%*sfailure %u of %u\n", INDENT, "", i + 1, c->failures_count);
        }
        add_failure(c, &c->failures[i], style, out);
    }
}

static void add_passed_or_skipped_case(const struct suite_case *c, const struct report_style *style,
                                       struct buffer *out)
{
    struct buffer name = {0};
    text_add_printable(&name, bytes_of_string(suite_case_definition(c)->name), TEXT_ONE_LINE);
    bool skipped = c->skipped > 0;
    buffer_add_format(out, "  %s%s%s  %-*s  %s", color_code(style, skipped ? YELLOW : GREEN),
                      skipped ? "skip" : "ok  ", color_code(style, PLAIN), NAME_COLUMN,
                      buffer_text(&name), color_code(style, DIM));
    buffer_close(&name);
    if (skipped) {
        text_add_printable(out, buffer_bytes(&c->skip_reason), TEXT_ONE_LINE);
    } else {
        add_timing(c, style->real, out);
    }
    if (style->hashes) {
        buffer_add_format(out, ", trace hash %016" PRIx64, c->trace_hash);
    }
    buffer_add_format(out, "%s\n", color_code(style, PLAIN));
    if (style->shows_output) {
        add_indented(out, INDENT, buffer_bytes(&c->first_result.log));
    }
}

void report_case(const struct suite *s, const struct suite_case *c,
                 const struct report_style *style, struct buffer *out)
{
    const bool is_first_in_file = c == s->cases || c[-1].file != c->file;
    if (is_first_in_file) {
        add_name_line(out, "", c->file->path);
    }
    if (c->failed > 0) {
        add_failed_case(c, style, out);
    } else {
        add_passed_or_skipped_case(c, style, out);
    }
    add_indented(out, INDENT, buffer_bytes(&c->notes));
}

struct counts {
    uint32_t passed, failed, skipped;
    uint64_t runs, simulated_us;
};

static void count_case(const struct suite_case *c, struct counts *n)
{
    if (c->failed > 0) {
        n->failed++;
    } else if (c->skipped > 0) {
        n->skipped++;
    } else {
        n->passed++;
    }
    n->runs += c->runs + c->search_runs;
    n->simulated_us += c->simulated_us;
}

static struct counts count_results(const struct suite *s)
{
    struct counts n = {0};
    for (uint32_t i = 0; i < s->cases_count; i++) {
        count_case(&s->cases[i], &n);
    }
    return n;
}

/* Repeats the failures at the end, where they are easy to find. */
static void add_failure_list(const struct suite *s, struct buffer *out)
{
    buffer_add_format(out, "\nfailed:\n");
    for (uint32_t i = 0; i < s->cases_count; i++) {
        const struct suite_case *c = &s->cases[i];
        if (c->failed > 0) {
            add_name_line(out, "  ", suite_case_definition(c)->name);
        }
        for (uint32_t failure = 0; failure < c->failures_count; failure++) {
            struct buffer message = {0};
            report_message(&c->failures[failure], &message);
            add_indented(out, INDENT, buffer_bytes(&message));
            buffer_close(&message);
        }
    }
}

void report_summary(const struct suite *s, const struct report_style *style, struct buffer *out)
{
    struct counts n = count_results(s);
    if (n.failed > 0 && s->cases_count > 1) {
        add_failure_list(s, out);
    }
    buffer_add_format(out, "\n%s%u passed, %u failed",
                      color_code(style, n.failed > 0 ? RED : GREEN), n.passed, n.failed);
    if (n.skipped > 0) {
        buffer_add_format(out, ", %u skipped", n.skipped);
    }
    buffer_add_format(out, "%s", color_code(style, PLAIN));
    if (style->real) {
        buffer_add_format(out, "; %.1f s\n", (double)s->duration_us / 1e6);
    } else {
        buffer_add_format(out, "; %" PRIu64 " %s, %.1f s simulated in %.1f s\n", n.runs,
                          n.runs == 1 ? "run" : "runs", (double)n.simulated_us / 1e6,
                          (double)s->duration_us / 1e6);
    }
}

/* ---- TAP ------------------------------------------------------------------------------------- */

/* prove(1), the usual consumer of TAP, rejects version 14 on Debian 12. */
void report_tap_plan(const struct suite *s, struct buffer *out)
{
    buffer_add_format(out, "TAP version 13\n1..%u\n", s->cases_count);
}

/* Indents even an empty line, at which prove would otherwise end the block. */
static void add_yaml_line(void *ctx, struct bytes line)
{
    struct buffer *out = ctx;
    buffer_add_format(out, "    %.*s\n", (int)line.size, (const char *)line.data);
}

/* Appends a YAML literal block. Omits the white space at the start of the text, which would require
 * an indentation indicator that prove cannot read. Leaves text empty for the next block. */
static void add_yaml_take(struct buffer *out, const char *key, struct buffer *text)
{
    struct buffer plain = {0};
    text_add_printable(&plain, buffer_bytes(text), TEXT_MULTILINE);
    const char *start = buffer_text(&plain);
    start += strspn(start, " \t\n");
    if (*start != 0) {
        buffer_add_format(out, "  %s: |\n", key);
        each_line(bytes_of_string(start), add_yaml_line, out);
    }
    buffer_close(&plain);
    buffer_close(text);
}

/* Appends text to a result line, escaping characters that TAP would parse as a directive. */
static void add_tap_text(struct buffer *out, struct bytes text)
{
    struct buffer plain = {0};
    text_add_printable(&plain, text, TEXT_MULTILINE);
    for (size_t i = 0; i < plain.size; i++) {
        if (plain.data[i] == '#' || plain.data[i] == '\\') {
            buffer_add_u8(out, '\\');
        }
        buffer_add_u8(out, plain.data[i] == '\n' ? ' ' : plain.data[i]);
    }
    buffer_close(&plain);
}

/* Ends the result line, and appends the YAML document that describes the failures. */
static void add_tap_failures(const struct suite_case *c, const struct report_style *style,
                             struct buffer *out)
{
    const struct scenario_result *first = &c->failures[0];
    struct buffer text = {0};
    buffer_add_format(out, "\n  ---\n");
    report_message(first, &text);
    add_yaml_take(out, "message", &text);
    buffer_add_bytes(&text, buffer_bytes(&first->faults));
    add_yaml_take(out, "faults", &text);
    if (!style->real) {
        buffer_add_format(out, "  seed: %" PRIu64 "\n", first->seed);
    }
    if (!style->real && c->search_runs == 0) {
        buffer_add_format(out, "  failed: \"");
        add_failed_seeds(c, out);
        buffer_add_format(out, "\"\n");
    }
    report_rerun(c, first, style, &text);
    add_yaml_take(out, "rerun", &text);
    for (uint32_t i = 1; i < c->failures_count; i++) {
        add_failure_summary(c, &c->failures[i], style, &text);
    }
    add_yaml_take(out, "other_failures", &text);
    buffer_add_bytes(&text, buffer_bytes(&first->log));
    add_yaml_take(out, "log", &text);
    buffer_add_bytes(&text, buffer_bytes(&first->timeline));
    add_yaml_take(out, "timeline", &text);
    buffer_add_format(out, "  ...\n");
}

void report_tap_case(const struct suite *s, const struct suite_case *c,
                     const struct report_style *style, struct buffer *out)
{
    buffer_add_format(out, "%s %u - ", c->failed > 0 ? "not ok" : "ok",
                      (unsigned)(c - s->cases) + 1);
    add_tap_text(out, bytes_of_string(c->file->path));
    buffer_add_format(out, ": ");
    add_tap_text(out, bytes_of_string(suite_case_definition(c)->name));
    if (c->failed > 0) {
        add_tap_failures(c, style, out);
        return;
    }
    if (c->skipped > 0) {
        buffer_add_format(out, " # SKIP ");
        add_tap_text(out, buffer_bytes(&c->skip_reason));
    }
    buffer_add_u8(out, '\n');
}

/* ---- JUnit ----------------------------------------------------------------------------------- */

static void add_xml(struct buffer *out, struct bytes text)
{
    struct buffer plain = {0};
    text_add_printable(&plain, text, TEXT_MULTILINE);
    for (size_t i = 0; i < plain.size; i++) {
        uint8_t c = plain.data[i];
        switch (c) {
        case '<':
            buffer_add_format(out, "&lt;");
            break;
        case '>':
            buffer_add_format(out, "&gt;");
            break;
        case '&':
            buffer_add_format(out, "&amp;");
            break;
        case '"':
            buffer_add_format(out, "&quot;");
            break;
        default:
            buffer_add_u8(out, c);
        }
    }
    buffer_close(&plain);
}

static void add_attribute(struct buffer *out, const char *name, const char *value)
{
    buffer_add_format(out, " %s=\"", name);
    add_xml(out, bytes_of_string(value));
    buffer_add_u8(out, '"');
}

static void add_junit_failure(const struct suite_case *c, const struct report_style *style,
                              struct buffer *out)
{
    struct buffer message = {0}, details = {0};
    report_message(&c->failures[0], &message);
    for (uint32_t i = 0; i < c->failures_count; i++) {
        add_failure_summary(c, &c->failures[i], style, &details);
        buffer_add_bytes(&details, buffer_bytes(&c->failures[i].log));
        buffer_add_bytes(&details, buffer_bytes(&c->failures[i].timeline));
    }
    buffer_add_format(out, "      <failure");
    const uint8_t *newline = memchr(message.data, '\n', message.size);
    struct bytes first =
        bytes_of(message.data, newline != NULL ? (size_t)(newline - message.data) : message.size);
    buffer_add_format(out, " message=\"");
    add_xml(out, first);
    buffer_add_format(out, "\">");
    add_xml(out, buffer_bytes(&details));
    buffer_add_format(out, "</failure>\n");
    buffer_close(&message);
    buffer_close(&details);
}

static void add_junit_case(const struct suite_case *c, const struct report_style *style,
                           struct buffer *out)
{
    buffer_add_format(out, "    <testcase");
    add_attribute(out, "name", suite_case_definition(c)->name);
    add_attribute(out, "classname", c->file->path);
    add_attribute(out, "file", c->file->path);
    buffer_add_format(out, " line=\"%u\" time=\"%.3f\"", suite_case_definition(c)->line,
                      (double)c->duration_us / 1e6);
    if (c->failed == 0 && c->skipped == 0) {
        buffer_add_format(out, "/>\n");
        return;
    }
    buffer_add_format(out, ">\n");
    if (c->failed > 0) {
        add_junit_failure(c, style, out);
    } else {
        struct buffer reason = {0};
        buffer_add_bytes(&reason, buffer_bytes(&c->skip_reason));
        buffer_add_format(out, "      <skipped");
        add_attribute(out, "message", buffer_text(&reason));
        buffer_add_format(out, "/>\n");
        buffer_close(&reason);
    }
    buffer_add_format(out, "    </testcase>\n");
}

static void add_junit_file(const struct suite *s, const struct scenario_file *file,
                           const struct report_style *style, struct buffer *out)
{
    struct counts n = {0};
    uint64_t duration_us = 0;
    for (uint32_t i = 0; i < s->cases_count; i++) {
        const struct suite_case *c = &s->cases[i];
        if (c->file == file) {
            count_case(c, &n);
            duration_us += c->duration_us;
        }
    }
    buffer_add_format(out, "  <testsuite");
    add_attribute(out, "name", file->path);
    buffer_add_format(out, " tests=\"%u\" failures=\"%u\" skipped=\"%u\" time=\"%.3f\">\n",
                      n.passed + n.failed + n.skipped, n.failed, n.skipped,
                      (double)duration_us / 1e6);
    for (uint32_t i = 0; i < s->cases_count; i++) {
        if (s->cases[i].file == file) {
            add_junit_case(&s->cases[i], style, out);
        }
    }
    buffer_add_format(out, "  </testsuite>\n");
}

void report_junit(const struct suite *s, const struct report_style *style, struct buffer *out)
{
    struct counts n = count_results(s);
    buffer_add_format(out, "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n");
    buffer_add_format(out,
                      "<testsuites name=\"moonkeeper test\" tests=\"%u\" failures=\"%u\" "
                      "skipped=\"%u\" time=\"%.3f\">\n",
                      s->cases_count, n.failed, n.skipped, (double)s->duration_us / 1e6);
    for (uint32_t i = 0; i < s->files_count; i++) {
        add_junit_file(s, &s->files[i], style, out);
    }
    buffer_add_format(out, "</testsuites>\n");
}
