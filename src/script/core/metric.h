/* Script-defined metrics (mk.metrics), exported at /metrics as moonkeeper_script_NAME{app="...",
 * ...}.
 *
 * Metrics are stored in the host rather than the Lua state, so they survive reloads: a new
 * generation that opens the same name and labels continues the series. A series is deleted when the
 * app is removed, or at the end of a generation that has never opened it.
 *
 * A gauge that a generation has opened only within leaderships or tenures of singletons has the latest of
 * these as its holder. When the holder ends, the series lapses: it is deleted, but its handles can open it again. */
#ifndef MK_SCRIPT_CORE_METRIC_H
#define MK_SCRIPT_CORE_METRIC_H

#include <stdbool.h>
#include <sys/queue.h>

#include "base/err.h"
#include "base/metrics.h"

struct app;
struct script_host;

enum {
    /* Lines that an app may export. A histogram has several. Further series are not exported. */
    METRIC_SAMPLES_MAX = 40000,
    METRIC_LABELS_MAX = 8,
    METRIC_BOUNDS_MAX = 32,
    METRIC_TEXT_MAX = 128, /* maximum length of a name or label value */
};

/* The special holders. Any other holder is the ID of the task that runs a singleton's function. */
#define METRIC_NO_HOLDER ((uint64_t)0)
#define METRIC_LEADER    UINT64_MAX

struct metric; /* one series */
struct metric_family;
TAILQ_HEAD(metric_families, metric_family); /* sorted by name */
LIST_HEAD(metric_usages, metric_usage);

struct metric_spec {
    enum metrics_kind kind;
    const char *name;
    const char *help;
    const struct metrics_label *labels; /* sorted by name */
    uint32_t labels_count;
    const double *bounds; /* histogram bucket bounds, ascending */
    uint32_t bounds_count;
    uint64_t holder;
};

/* Finds or creates a series. The caller must release the reference. Errors: INVALID (bad name or
 * reserved label), EXISTS (registered with a different type). */
enum err metric_open(struct app *app, const struct metric_spec *spec, struct metric **out,
                     struct errmsg *errmsg);
void metric_release(struct metric *m);
/* Stops exporting a series, unless the app's successor has opened it. Its references remain valid. */
void metric_remove(const struct app *app, struct metric *m);

bool metric_has_lapsed(const struct metric *m);
/* Replaces a reference to a series that has lapsed with one to a current series. Errors: EXISTS. */
enum err metric_reopen(struct app *app, uint64_t holder, struct metric **m, struct errmsg *errmsg);

/* Update a counter or gauge. */
void metric_add(struct metric *m, double value);
void metric_set(struct metric *m, double value);
/* Records a histogram sample. */
void metric_observe(struct metric *m, double value);

/* Deletes the series of an app that were last opened by a generation with a lower serial. */
void metrics_drop_app(struct script_host *host, const char *app, uint64_t serial);
/* Lets the series of a holder lapse. */
void metrics_end_holder(struct script_host *host, uint64_t holder);
void metrics_close(struct script_host *host);
/* Appends all metrics to page. Returns false without writing if nothing has changed since the last
 * call. */
bool metrics_write(struct script_host *host, struct metrics *page);

#endif
