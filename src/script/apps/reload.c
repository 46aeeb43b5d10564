#include "script/apps/reload.h"

#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "script/apps/handover.h"
#include "script/apps/manager.h"
#include "script/core/app.h"
#include "script/status/status.h"
#include "script/tasks/app_state.h"
#include "wire/writer.h"

/* ---- reload requests ------------------------------------------------------------------------- */

struct reload *reload_new(const struct script_reload *spec)
{
    struct reload *r = NEW(struct reload);
    r->done = spec->done;
    r->ctx = spec->ctx;
    r->force = spec->force || spec->fresh;
    r->fresh = spec->fresh;
    r->suspend = spec->suspend;
    r->only = spec->only != NULL ? alloc_string(spec->only) : NULL;
    app_specs_init(&r->apps, spec->apps, spec->apps_count);
    return r;
}

static void reload_free(struct reload *r)
{
    for (uint32_t i = 0; i < r->handovers_count; i++) {
        handover_close(&r->handovers[i]);
    }
    free(r->handovers);
    app_specs_close(&r->apps);
    free(r->only);
    free(r);
}

/* Writes the results that struct script_reload describes. */
static void write_results(const struct reload *r, struct buffer *out)
{
    write_array(out, r->handovers_count);
    for (uint32_t i = 0; i < r->handovers_count; i++) {
        const struct handover *h = &r->handovers[i];
        write_map(out, 4);
        write_text_field(out, "app", h->name);
        write_u64_field(out, "generation", h->generation);
        write_text_field(out, "outcome", h->outcome);
        write_text(out, "error");
        if (h->failed) {
            write_text(out, h->errmsg.text);
        } else {
            write_nil(out);
        }
    }
}

/* Invokes the completion callback and frees the reload. */
static void complete_reload(struct reload *r, enum err err)
{
    struct buffer results = {0};
    if (err == ERR_OK) {
        write_results(r, &results);
    }
    const char *message = err == ERR_BUSY ? "another reload is in progress" : NULL;
    r->done(r->ctx, err, message, buffer_bytes(&results));
    buffer_close(&results);
    reload_free(r);
}

/* ---- startup --------------------------------------------------------------------------------- */

/* Returns true if the reload removes the app. A configuration reload does not list deployed apps,
 * so it stops them only for a suspension. */
static bool should_stop_app(const struct reload *r, const struct app *app)
{
    if (app->kind == SCRIPT_APP_EVAL || app_specs_has_name(&r->apps, app->name)) {
        return false;
    }
    if (r->only != NULL) {
        return strcmp(r->only, app->name) == 0;
    }
    return r->suspend || app->kind != SCRIPT_APP_DEPLOYED;
}

static struct handover *add_handover(struct reload *r, struct script_host *host, const char *name)
{
    struct handover *h = &r->handovers[r->handovers_count++];
    handover_init(h, host, r, name);
    return h;
}

static void start_reload(struct script_host *host, struct reload *r)
{
    /* At most, each listed app is loaded and each running app is removed. */
    uint32_t count = r->apps.count;
    struct app *app;
    TAILQ_FOREACH (app, &host->apps, link) {
        count++;
    }
    if (r->only == NULL) {
        manager_on_reload(host, r);
    }
    /* The spare element keeps the pointer from being NULL, which has_started() relies on. */
    r->handovers = alloc_zeroed(count + 1, sizeof r->handovers[0]);
    for (uint32_t i = 0; i < r->apps.count; i++) {
        handover_begin(add_handover(r, host, r->apps.at[i].name), &r->apps.at[i]);
    }
    TAILQ_FOREACH (app, &host->apps, link) {
        if (should_stop_app(r, app)) {
            handover_begin_removal(add_handover(r, host, app->name));
        }
    }
}

/* ---- scheduling ------------------------------------------------------------------------------ */

/* Returns true if the reload can load or stop the app with this name. */
static bool can_affect(const struct script_host *host, const struct reload *r, const char *name)
{
    if (r->only != NULL) {
        return strcmp(r->only, name) == 0;
    }
    /* A suspension also has to stop an app that is not listed yet, because it is being added. */
    const struct app *app = app_find(host, name);
    return r->suspend || app_specs_has_name(&r->apps, name) ||
           (app != NULL && should_stop_app(r, app));
}

static bool has_started(const struct reload *r)
{
    return r->handovers != NULL;
}

/* Returns true if two reloads can affect the same app. At most one is a configuration reload. */
static bool can_conflict(const struct script_host *host, const struct reload *a,
                         const struct reload *b)
{
    return a->only != NULL ? can_affect(host, b, a->only) : can_affect(host, a, b->only);
}

/* Returns true if the reload has yet to start and conflicts with no earlier one. */
static bool can_start(const struct script_host *host, const struct reload *r)
{
    if (has_started(r)) {
        return false;
    }
    for (const struct reload *earlier = STAILQ_FIRST(&host->reloads); earlier != r;
         earlier = STAILQ_NEXT(earlier, link)) {
        if (can_conflict(host, r, earlier)) {
            return false;
        }
    }
    return true;
}

static bool has_configuration_reload(const struct script_host *host)
{
    const struct reload *r;
    STAILQ_FOREACH (r, &host->reloads, link) {
        if (r->only == NULL) {
            return true;
        }
    }
    return false;
}

void reload_add(struct script_host *host, struct reload *r_take)
{
    STAILQ_INSERT_TAIL(&host->reloads, r_take, link);
}

bool reload_is_pending(const struct script_host *host, const char *name)
{
    const struct reload *r;
    STAILQ_FOREACH (r, &host->reloads, link) {
        if (name == NULL || can_affect(host, r, name)) {
            return true;
        }
    }
    return false;
}

void reload_start_queued(struct script_host *host, struct reload_items *items)
{
    struct reload *r;
    while ((r = STAILQ_FIRST(items)) != NULL) {
        STAILQ_REMOVE_HEAD(items, link);
        if (host_is_shutting_down(host)) {
            complete_reload(r, ERR_SHUTDOWN);
        } else if (has_configuration_reload(host)) {
            complete_reload(r, ERR_BUSY);
        } else {
            reload_add(host, r);
            if (can_start(host, r)) {
                start_reload(host, r);
            }
        }
    }
}

bool reload_is_due(const struct script_host *host)
{
    const struct reload *r;
    STAILQ_FOREACH (r, &host->reloads, link) {
        if (can_start(host, r)) {
            return true;
        }
    }
    return false;
}

static void remove_reload(struct script_host *host, struct reload *r, enum err err)
{
    STAILQ_REMOVE(&host->reloads, r, reload, link);
    complete_reload(r, err);
}

/* Advances every handover of a reload that has started. Returns true if all of them are done. */
static bool step_handovers(struct reload *r)
{
    bool is_done = true;
    for (uint32_t i = 0; i < r->handovers_count; i++) {
        handover_step(&r->handovers[i]);
        if (r->handovers[i].phase != PHASE_DONE) {
            is_done = false;
        }
    }
    return is_done;
}

void reload_step(struct script_host *host)
{
    for (struct reload *r = STAILQ_FIRST(&host->reloads), *next; r != NULL; r = next) {
        next = STAILQ_NEXT(r, link);
        if (can_start(host, r)) {
            start_reload(host, r);
        }
        if (!has_started(r)) {
            continue;
        }
        if (step_handovers(r)) {
            status_publish(host); /* the caller may query the status next */
            remove_reload(host, r, ERR_OK);
            manager_notify(host);
        }
    }
}

/* ---- cancellation ---------------------------------------------------------------------------- */

void reload_shutdown(struct script_host *host)
{
    for (struct reload *r = STAILQ_FIRST(&host->reloads), *next; r != NULL; r = next) {
        next = STAILQ_NEXT(r, link);
        if (!has_started(r)) {
            remove_reload(host, r, ERR_SHUTDOWN);
            continue;
        }
        for (uint32_t i = 0; i < r->handovers_count; i++) {
            handover_shutdown(&r->handovers[i]);
        }
    }
}

void reload_close(struct script_host *host)
{
    pthread_mutex_lock(&host->inbox.lock);
    STAILQ_CONCAT(&host->reloads, &host->inbox.reloads);
    pthread_mutex_unlock(&host->inbox.lock);
    struct reload *r;
    while ((r = STAILQ_FIRST(&host->reloads)) != NULL) {
        for (uint32_t i = 0; i < r->handovers_count; i++) {
            handover_abort(&r->handovers[i]);
        }
        remove_reload(host, r, ERR_SHUTDOWN);
    }
}
