#include "script/core/metric.h"

#include <ctype.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/hash_table.h"
#include "base/json_text.h"
#include "script/core/host.h"

/* The exported series of all generations of an app. It exists while there is at least one. */
struct metric_usage {
    char *app;
    uint32_t samples;
    LIST_ENTRY(metric_usage) link;
};

struct metric {
    uint32_t references; /* one per handle, plus one while registered */
    struct script_host *host;
    struct metric_family *family; /* NULL if not exported */
    struct metric_usage *usage;   /* NULL if not exported */
    struct buffer id;       /* app, label names and label values, each followed by a NUL byte */
    uint64_t app_serial;    /* serial of the app that last opened the series */
    uint64_t holder;        /* see metric.h */
    uint64_t holder_serial; /* serial of the newest app that has opened the series */
    char *lapsed_name, *lapsed_help; /* copied from its family when it lapses, or NULL */
    struct metrics_label *labels;
    uint32_t labels_count; /* includes the leading app label */
    enum metrics_kind kind;
    double value; /* sum of samples for a histogram */
    double *bounds;
    uint32_t bounds_count;
    uint64_t *counts; /* bounds_count + 1 non-cumulative buckets */
    UT_hash_handle hh;
};

struct metric_family {
    char *name, *help;
    enum metrics_kind kind;
    struct metric *series; /* by ID; never empty, and all have the same buckets */
    bool is_sorted;        /* `series` iterates in the order of the IDs */
    TAILQ_ENTRY(metric_family) link;
};

/* ---- names ----------------------------------------------------------------------------------- */

/* Replaces the usual prefix where that would yield the name of one of the node's own metrics. */
static const char FALLBACK_PREFIX[] = "moonkeeper_custom_";

/* tests/real/monitoring/metrics.py checks that the node has no other name with the usual prefix. */
static bool is_taken_by_node(const char *name)
{
    return strcmp(name, "errors_total") == 0;
}

static bool is_valid_name(const char *text)
{
    if (!isalpha((unsigned char)text[0]) && text[0] != '_') {
        return false;
    }
    const char *c = text;
    while (isalnum((unsigned char)*c) || *c == '_') {
        c++;
    }
    return *c == 0 && c - text <= METRIC_TEXT_MAX;
}

static bool has_suffix(const char *name, const char *suffix)
{
    size_t size = strlen(name), suffix_size = strlen(suffix);
    return size >= suffix_size && strcmp(name + size - suffix_size, suffix) == 0;
}

static bool has_histogram_suffix(const char *name)
{
    return has_suffix(name, "_bucket") || has_suffix(name, "_sum") || has_suffix(name, "_count");
}

static bool is_reserved_label(const char *name)
{
    return strncmp(name, "__", 2) == 0 || strcmp(name, "app") == 0 || strcmp(name, "le") == 0;
}

static enum err validate_spec(const struct metric_spec *spec, struct errmsg *errmsg)
{
    if (!is_valid_name(spec->name)) {
        return err_format(errmsg, ERR_INVALID,
                          "invalid metric name '%.140s': use up to %d letters, digits or _, not "
                          "starting with a digit",
                          spec->name, METRIC_TEXT_MAX);
    }
    if (has_histogram_suffix(spec->name)) {
        return err_format(errmsg, ERR_INVALID,
                          "invalid metric name '%s': the suffix is reserved for histograms",
                          spec->name);
    }
    for (uint32_t i = 0; i < spec->labels_count; i++) {
        const char *name = spec->labels[i].name;
        if (!is_valid_name(name) || is_reserved_label(name)) {
            return err_format(errmsg, ERR_INVALID,
                              "invalid label '%.140s': use letters, digits or _, not starting with "
                              "a digit; app, le and __* are reserved",
                              name);
        }
        if (strlen(spec->labels[i].value) > METRIC_TEXT_MAX) {
            return err_format(errmsg, ERR_INVALID, "the value of label %s is longer than %d bytes",
                              name, METRIC_TEXT_MAX);
        }
    }
    return ERR_OK;
}

/* ---- lookup ---------------------------------------------------------------------------------- */

static struct metric_family *find_family(struct script_host *host, const char *name)
{
    struct metric_family *family;
    TAILQ_FOREACH (family, &host->metrics, link) {
        if (strcmp(family->name, name) == 0) {
            return family;
        }
    }
    return NULL;
}

/* Series that Prometheus cannot tell apart get the same ID. It ignores a label with an empty value,
 * and sees invalid UTF-8 only in its escaped form. */
static void write_id(const char *app, const struct metric_spec *spec, struct buffer *out)
{
    buffer_add(out, app, strlen(app) + 1);
    for (uint32_t i = 0; i < spec->labels_count; i++) {
        struct bytes value = bytes_of_string(spec->labels[i].value);
        if (value.size == 0) {
            continue;
        }
        buffer_add(out, spec->labels[i].name, strlen(spec->labels[i].name) + 1);
        if (text_is_utf8(value)) {
            buffer_add_bytes(out, value);
        } else {
            text_add_printable(out, value, TEXT_ONE_LINE);
        }
        buffer_add_u8(out, 0);
    }
}

/* Orders series by app, then by label names and values. */
static int compare_series(const struct metric *a, const struct metric *b)
{
    return bytes_compare(buffer_bytes(&a->id), buffer_bytes(&b->id));
}

static bool has_bounds(const struct metric *m, const struct metric_spec *spec)
{
    return m->bounds_count == spec->bounds_count &&
           (m->bounds_count == 0 ||
            memcmp(m->bounds, spec->bounds, m->bounds_count * sizeof *m->bounds) == 0);
}

/* A histogram also exports the bucket +Inf, its sum and its count. */
static uint32_t count_samples(const struct metric *m)
{
    return m->kind == METRICS_HISTOGRAM ? m->bounds_count + 3 : 1;
}

/* Returns the usage of an app, which is created if necessary. */
static struct metric_usage *ensure_usage(struct app *app)
{
    struct metric_usage *usage;
    LIST_FOREACH (usage, &app->host->metric_usages, link) {
        if (strcmp(usage->app, app->name) == 0) {
            return usage;
        }
    }
    usage = NEW(struct metric_usage);
    usage->app = alloc_string(app->name);
    LIST_INSERT_HEAD(&app->host->metric_usages, usage, link);
    return usage;
}

/* ---- registration ---------------------------------------------------------------------------- */

void metric_release(struct metric *m)
{
    ASSERT(m->references > 0);
    if (--m->references > 0) {
        return;
    }
    for (uint32_t i = 0; i < m->labels_count; i++) {
        free((char *)(uintptr_t)m->labels[i].name);
        free((char *)(uintptr_t)m->labels[i].value);
    }
    free(m->labels);
    free(m->lapsed_name);
    free(m->lapsed_help);
    free(m->bounds);
    free(m->counts);
    buffer_close(&m->id);
    free(m);
}

static void drop_family(struct script_host *host, struct metric_family *family)
{
    TAILQ_REMOVE(&host->metrics, family, link);
    free(family->name);
    free(family->help);
    free(family);
}

/* Stops exporting a series; existing handles remain valid. Returns true if its family was freed. */
static bool unregister_series(struct metric *m)
{
    struct script_host *host = m->host;
    struct metric_family *family = m->family;
    ASSERT(family != NULL);
    HASH_DEL(family->series, m);
    m->usage->samples -= count_samples(m);
    if (m->usage->samples == 0) {
        LIST_REMOVE(m->usage, link);
        free(m->usage->app);
        free(m->usage);
    }
    m->family = NULL;
    m->usage = NULL;
    host->metrics_changed = true;
    metric_release(m);
    if (family->series == NULL) {
        drop_family(host, family);
        return true;
    }
    return false;
}

void metric_remove(const struct app *app, struct metric *m)
{
    /* The successor's main chunk runs before the app stops, and its handles share the series. */
    if (m->holder_serial == app->successor_serial) {
        return;
    }
    /* A series that the script has removed must not be reopened, even if it had lapsed before. */
    free(m->lapsed_name);
    m->lapsed_name = NULL;
    if (m->family != NULL) {
        unregister_series(m);
    }
}

static struct metric_family *add_family(struct script_host *host, const struct metric_spec *spec)
{
    struct metric_family *family = NEW(struct metric_family);
    family->name = alloc_string(spec->name);
    family->help = alloc_string(spec->help);
    family->kind = spec->kind;
    if (is_taken_by_node(spec->name)) {
        log_warn(host->options.log,
                 "the node uses this metric name; exporting it with another prefix",
                 log_text("metric", spec->name), log_text("prefix", FALLBACK_PREFIX));
    }
    struct metric_family *other;
    TAILQ_FOREACH (other, &host->metrics, link) {
        if (strcmp(other->name, family->name) > 0) {
            TAILQ_INSERT_BEFORE(other, family, link);
            return family;
        }
    }
    TAILQ_INSERT_TAIL(&host->metrics, family, link);
    return family;
}

static struct metric *new_series(struct app *app, const struct metric_spec *spec, struct bytes id)
{
    struct metric *m = NEW(struct metric);
    m->references = 1;
    m->host = app->host;
    buffer_add(&m->id, id.data, id.size);
    m->kind = spec->kind;
    m->labels_count = spec->labels_count + 1;
    m->labels = alloc_zeroed(m->labels_count, sizeof *m->labels);
    m->labels[0] = (struct metrics_label){alloc_string("app"), alloc_string(app->name)};
    for (uint32_t i = 0; i < spec->labels_count; i++) {
        m->labels[i + 1] = (struct metrics_label){alloc_string(spec->labels[i].name),
                                                  alloc_string(spec->labels[i].value)};
    }
    m->counts = alloc_zeroed(spec->bounds_count + 1, sizeof *m->counts);
    /* The spare element avoids an allocation of zero bytes. */
    m->bounds = alloc_zeroed(spec->bounds_count + 1, sizeof *m->bounds);
    m->bounds_count = spec->bounds_count;
    for (uint32_t i = 0; i < spec->bounds_count; i++) {
        m->bounds[i] = spec->bounds[i];
    }
    return m;
}

static void register_series(struct metric *m, struct metric_family *family,
                            struct metric_usage *usage)
{
    m->family = family;
    m->usage = usage;
    m->references++;
    usage->samples += count_samples(m);
    struct bytes id = buffer_bytes(&m->id);
    HASH_ADD_KEYPTR(hh, family->series, id.data, id.size, m);
    family->is_sorted = false;
}

static bool is_compatible(const struct metric_family *family, const struct metric_spec *spec)
{
    return family->kind == spec->kind && has_bounds(family->series, spec);
}

/* Frees a family that is incompatible with spec, provided that all of its series belong to other
 * generations of this app. Errors: EXISTS if another app or this generation has opened one. */
static enum err evict_family(const struct app *app, const struct metric_spec *spec,
                             struct metric_family *family, struct errmsg *errmsg)
{
    static const char *const kinds[] = {[METRICS_COUNTER] = "counter",
                                        [METRICS_GAUGE] = "gauge",
                                        [METRICS_HISTOGRAM] = "histogram"};
    for (const struct metric *m = family->series; m != NULL; m = m->hh.next) {
        if (strcmp(m->usage->app, app->name) != 0 || m->app_serial == app->serial) {
            return err_format(
                errmsg, ERR_EXISTS, "metric '%s' is already registered as a %s%s by app '%s'",
                spec->name, kinds[family->kind],
                family->kind == spec->kind ? " with different buckets" : "", m->usage->app);
        }
    }
    bool is_family_freed = false;
    while (!is_family_freed) {
        is_family_freed = unregister_series(family->series);
    }
    return ERR_OK;
}

static void warn_series_limit(struct app *app, const struct metric_spec *spec)
{
    if (!app->metrics_full) {
        app->metrics_full = true;
        log_warn(app->host->options.log,
                 "too many metrics: new series are not exported; check for high-cardinality labels",
                 log_text("app", app->name), log_text("metric", spec->name),
                 log_u64("max", METRIC_SAMPLES_MAX));
    }
}

/* Records the holder under which a series is being opened. Once a generation has opened it without
 * a holder, it never gets one and so never lapses. A new generation starts afresh, because it may
 * have moved the gauge into its exclusive work. */
static void update_holder(struct metric *m, const struct app *app, uint64_t holder)
{
    if (app->serial > m->holder_serial) {
        m->holder_serial = app->serial;
        m->holder = holder;
    } else if (m->holder != METRIC_NO_HOLDER) {
        m->holder = holder;
    }
}

/* Returns a new reference to the series, which is created if necessary. family is NULL if it does
 * not exist yet. A series beyond the app's limit is not exported. */
static struct metric *acquire_series(struct app *app, const struct metric_spec *spec,
                                     struct metric_family *family)
{
    struct buffer encoded_id = {0};
    write_id(app->name, spec, &encoded_id);
    struct bytes id = buffer_bytes(&encoded_id);
    struct metric *m = NULL;
    if (family != NULL) {
        HASH_FIND(hh, family->series, id.data, id.size, m);
    }
    if (m != NULL) {
        m->references++;
    } else {
        m = new_series(app, spec, id);
        /* A new usage does not stay empty, because the first series of an app always fits. */
        struct metric_usage *usage = ensure_usage(app);
        if (usage->samples + count_samples(m) <= METRIC_SAMPLES_MAX) {
            register_series(m, family != NULL ? family : add_family(app->host, spec), usage);
        } else {
            warn_series_limit(app, spec);
        }
    }
    buffer_close(&encoded_id);
    return m;
}

enum err metric_open(struct app *app, const struct metric_spec *spec, struct metric **out,
                     struct errmsg *errmsg)
{
    struct script_host *host = app->host;
    struct metric_family *family = find_family(host, spec->name);
    enum err e = validate_spec(spec, errmsg);
    if (e == ERR_OK && family != NULL && !is_compatible(family, spec)) {
        e = evict_family(app, spec, family, errmsg);
        family = NULL;
    }
    if (e != ERR_OK) {
        return e;
    }
    struct metric *m = acquire_series(app, spec, family);
    m->app_serial = app->serial;
    update_holder(m, app, spec->holder);
    host->metrics_changed = true;
    *out = m;
    return ERR_OK;
}

bool metric_has_lapsed(const struct metric *m)
{
    return m->lapsed_name != NULL;
}

enum err metric_reopen(struct app *app, uint64_t holder, struct metric **m, struct errmsg *errmsg)
{
    struct metric *lapsed = *m;
    ASSERT(metric_has_lapsed(lapsed));
    const struct metric_spec spec = {.kind = lapsed->kind,
                                     .name = lapsed->lapsed_name,
                                     .help = lapsed->lapsed_help,
                                     .labels = lapsed->labels + 1, /* without the label "app" */
                                     .labels_count = lapsed->labels_count - 1,
                                     .holder = holder};
    const enum err err = metric_open(app, &spec, m, errmsg);
    if (err == ERR_OK) {
        metric_release(lapsed);
    }
    return err;
}

/* ---- values ---------------------------------------------------------------------------------- */

void metric_add(struct metric *m, double value)
{
    m->value += value;
    m->host->metrics_changed = true;
}

void metric_set(struct metric *m, double value)
{
    /* Monitors set the same values periodically, and any change reformats the whole page. */
    if (m->value != value) {
        m->value = value;
        m->host->metrics_changed = true;
    }
}

void metric_observe(struct metric *m, double value)
{
    uint32_t i = 0;
    while (i < m->bounds_count && value > m->bounds[i]) {
        i++;
    }
    m->counts[i]++;
    metric_add(m, value);
}

/* ---- export ---------------------------------------------------------------------------------- */

bool metrics_write(struct script_host *host, struct metrics *page)
{
    if (!host->metrics_changed) {
        return false;
    }
    host->metrics_changed = false;
    struct metric_family *family;
    TAILQ_FOREACH (family, &host->metrics, link) {
        if (!family->is_sorted) {
            HASH_SORT(family->series, compare_series);
            family->is_sorted = true;
        }
        page->prefix = is_taken_by_node(family->name) ? FALLBACK_PREFIX : "moonkeeper_script_";
        metrics_family(page, family->name, family->kind, family->help);
        for (const struct metric *m = family->series; m != NULL; m = m->hh.next) {
            if (m->kind == METRICS_HISTOGRAM) {
                metrics_buckets(page, m->labels, m->labels_count,
                                &(struct metrics_buckets){.bounds = m->bounds,
                                                          .counts = m->counts,
                                                          .bounds_count = m->bounds_count,
                                                          .sum = m->value});
            } else {
                metrics_sample(page, m->labels, m->labels_count, m->value);
            }
        }
    }
    return true;
}

/* ---- cleanup --------------------------------------------------------------------------------- */

void metrics_drop_app(struct script_host *host, const char *app, uint64_t serial)
{
    for (struct metric_family *family = TAILQ_FIRST(&host->metrics), *after; family != NULL;
         family = after) {
        after = TAILQ_NEXT(family, link);
        for (struct metric *m = family->series, *next; m != NULL; m = next) {
            next = m->hh.next;
            if (m->app_serial >= serial || strcmp(m->usage->app, app) != 0) {
                continue;
            }
            const bool is_family_freed = unregister_series(m);
            if (is_family_freed) {
                break;
            }
        }
    }
}

/* Unregisters a series, but keeps what metric_reopen() needs. Returns true if its family was
 * freed. */
static bool lapse(struct metric *m)
{
    m->lapsed_name = alloc_string(m->family->name);
    m->lapsed_help = alloc_string(m->family->help);
    return unregister_series(m);
}

void metrics_end_holder(struct script_host *host, uint64_t holder)
{
    for (struct metric_family *family = TAILQ_FIRST(&host->metrics), *after; family != NULL;
         family = after) {
        after = TAILQ_NEXT(family, link);
        for (struct metric *m = family->series, *next; m != NULL; m = next) {
            next = m->hh.next;
            if (m->holder != holder) {
                continue;
            }
            const bool is_family_freed = lapse(m);
            if (is_family_freed) {
                break;
            }
        }
    }
}

void metrics_close(struct script_host *host)
{
    struct metric_family *family;
    while ((family = TAILQ_FIRST(&host->metrics)) != NULL) {
        /* NOLINTNEXTLINE(clang-analyzer-unix.Malloc): an empty family is unlinked */
        unregister_series(family->series);
    }
}
