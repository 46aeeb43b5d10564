#include "base/metrics.h"

#include <inttypes.h>
#include <math.h>
#include <stdio.h>
#include <stdlib.h>

#include "base/json_text.h"

/* A double represents all integers up to this value exactly. */
static const double EXACT_INTEGER_MAX = 9007199254740992.0;

/* Appends text, escaping newlines, backslashes and, if quoted is set, double quotes. Invalid UTF-8,
 * for which Prometheus rejects the whole page, becomes \xNN. */
static void add_escaped(struct buffer *out, const char *text, bool quoted)
{
    struct buffer valid = {0};
    if (!text_is_utf8(bytes_of_string(text))) {
        text_add_printable(&valid, bytes_of_string(text), TEXT_ONE_LINE);
        text = buffer_text(&valid);
    }
    for (const char *c = text; *c != 0; c++) {
        if (*c == '\n') {
            buffer_add_format(out, "\\n");
        } else if (*c == '\\' || (quoted && *c == '"')) {
            buffer_add_format(out, "\\%c", *c);
        } else {
            buffer_add_u8(out, (uint8_t)*c);
        }
    }
    buffer_close(&valid);
}

/* le is the upper bound of a histogram bucket, or NULL for any other sample. */
static void add_labels(struct buffer *out, const struct metrics_label *labels, uint32_t count,
                       const char *le)
{
    if (count == 0 && le == NULL) {
        return;
    }
    buffer_add_u8(out, '{');
    for (uint32_t i = 0; i < count; i++) {
        buffer_add_format(out, "%s%s=\"", i > 0 ? "," : "", labels[i].name);
        add_escaped(out, labels[i].value, true);
        buffer_add_u8(out, '"');
    }
    if (le != NULL) {
        buffer_add_format(out, "%sle=\"%s\"", count > 0 ? "," : "", le);
    }
    buffer_add_u8(out, '}');
}

/* Appends a number with enough digits to be read back exactly. The text of a bucket's bound
 * identifies a time series, so 1e9, for example, must remain "1e+09". */
static void add_exact(struct buffer *out, double value)
{
    static const int precisions[] = {9, 15, 16, 17}; /* 17 digits suffice for any double. */
    char text[32];
    for (size_t i = 0; i < sizeof precisions / sizeof *precisions; i++) {
        snprintf(text, sizeof text, "%.*g", precisions[i], value);
        if (strtod(text, NULL) == value) {
            break;
        }
    }
    buffer_add_bytes(out, bytes_of_string(text));
}

static void add_number(struct buffer *out, double value)
{
    if (isnan(value)) {
        buffer_add_format(out, " NaN\n");
    } else if (isinf(value)) {
        buffer_add_format(out, " %sInf\n", value > 0 ? "+" : "-");
    } else if (fabs(value) <= EXACT_INTEGER_MAX && (double)(int64_t)value == value) {
        buffer_add_format(out, " %.0f\n", value);
    } else {
        buffer_add_u8(out, ' ');
        add_exact(out, value);
        buffer_add_u8(out, '\n');
    }
}

void metrics_family(struct metrics *m, const char *name, enum metrics_kind kind, const char *help)
{
    static const char *const kinds[] = {"counter", "gauge", "histogram"};
    m->family = name;
    buffer_add_format(&m->out, "# HELP %s%s ", m->prefix, name);
    add_escaped(&m->out, help, false);
    buffer_add_format(&m->out, "\n# TYPE %s%s %s\n", m->prefix, name, kinds[kind]);
}

void metrics_sample(struct metrics *m, const struct metrics_label *labels, uint32_t labels_count,
                    double value)
{
    buffer_add_format(&m->out, "%s%s", m->prefix, m->family);
    add_labels(&m->out, labels, labels_count, NULL);
    add_number(&m->out, value);
}

static void add_bucket(struct metrics *m, const struct metrics_label *labels, uint32_t labels_count,
                       const char *le, uint64_t cumulative)
{
    buffer_add_format(&m->out, "%s%s_bucket", m->prefix, m->family);
    add_labels(&m->out, labels, labels_count, le);
    buffer_add_format(&m->out, " %" PRIu64 "\n", cumulative);
}

void metrics_buckets(struct metrics *m, const struct metrics_label *labels, uint32_t labels_count,
                     const struct metrics_buckets *b)
{
    uint64_t cumulative = 0;
    for (uint32_t i = 0; i < b->bounds_count; i++) {
        struct buffer le = {0};
        add_exact(&le, b->bounds[i]);
        cumulative += b->counts[i];
        add_bucket(m, labels, labels_count, buffer_text(&le), cumulative);
        buffer_close(&le);
    }
    cumulative += b->counts[b->bounds_count];
    add_bucket(m, labels, labels_count, "+Inf", cumulative);
    buffer_add_format(&m->out, "%s%s_sum", m->prefix, m->family);
    add_labels(&m->out, labels, labels_count, NULL);
    add_number(&m->out, b->sum);
    buffer_add_format(&m->out, "%s%s_count", m->prefix, m->family);
    add_labels(&m->out, labels, labels_count, NULL);
    buffer_add_format(&m->out, " %" PRIu64 "\n", cumulative);
}

void metrics_histogram(struct metrics *m, const struct metrics_label *labels, uint32_t labels_count,
                       const struct histogram *h)
{
    double bounds[HISTOGRAM_BOUNDS];
    for (unsigned i = 0; i < HISTOGRAM_BOUNDS; i++) {
        bounds[i] = (double)histogram_bounds_us[i] / 1e6;
    }
    metrics_buckets(m, labels, labels_count,
                    &(struct metrics_buckets){.bounds = bounds,
                                              .counts = h->counts,
                                              .bounds_count = HISTOGRAM_BOUNDS,
                                              .sum = (double)h->sum_us / 1e6});
}

void metrics_value(struct metrics *m, const char *name, enum metrics_kind kind, const char *help,
                   double value)
{
    metrics_family(m, name, kind, help);
    metrics_sample(m, NULL, 0, value);
}
