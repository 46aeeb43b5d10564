#include "script/hooks/positions.h"

#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/min.h"
#include "base/text.h"
#include "script/core/app.h"
#include "script/hooks/hook.h"
#include "script/tasks/app_state.h"

static void delete_position(struct positions *positions, struct position *p)
{
    TAILQ_REMOVE(&positions->list, p, link);
    free(p);
}

void positions_close(struct positions *positions)
{
    for (struct position *p = TAILQ_FIRST(&positions->list), *next; p != NULL; p = next) {
        next = TAILQ_NEXT(p, link);
        delete_position(positions, p);
    }
    gaps_close(&positions->gaps);
}

static bool is_of_app(const struct position *p, const struct app *app)
{
    return strcmp(p->app, app->name) == 0;
}

static bool has_name_of(const struct position *p, const struct hook *hook)
{
    return is_of_app(p, hook->app) && p->ordinal == hook->commits.ordinal &&
           (hook->unnamed || strcmp(p->name, hook->name) == 0);
}

/* commit_filter_equal() ignores includes_rejected. A legacy position lacks the complete filter, so
 * a named hook takes it by its name alone. */
static bool has_filter_of(const struct position *p, const struct hook *hook)
{
    const bool is_equal = commit_filter_equal(&p->filter, &hook->commits.filter);
    if (p->is_legacy) {
        return is_equal || !hook->unnamed;
    }
    return is_equal && p->filter.includes_rejected == hook->commits.filter.includes_rejected;
}

/* Returns the position that belongs to the hook, or NULL. */
static struct position *find_position(const struct hook *hook)
{
    struct position *p, *found = NULL;
    TAILQ_FOREACH (p, &hook->app->host->positions.list, link) {
        if (!has_name_of(p, hook)) {
            continue;
        }
        if (!hook->unnamed && p->app_serial == hook->app->serial) {
            return p; /* The running script has replaced the hook, perhaps with another filter. */
        }
        if (found == NULL && has_filter_of(p, hook)) {
            found = p;
        }
    }
    return found;
}

static bool needs_position(const struct hook *hook)
{
    return hook->commits.is_durable && hook->state == HOOK_ON && hook->commits.position == NULL;
}

void position_update_from_hook(struct position *p)
{
    if (p->hook != NULL) {
        p->next_index = p->hook->commits.cursor.next_index;
        p->version = max_u64(p->version, p->hook->app->version.number);
    }
}

/* ---- new versions ---------------------------------------------------------------------------- */

void positions_begin_version(struct app *app)
{
    app->resumption.index = UINT64_MAX;
    app->resumption.is_planned = false;
    app->resumption.versions_count++;
}

/* The unnamed hooks of an app are numbered separately for each filter. */
static bool shares_ordinals(const struct position *p, const struct hook *hook)
{
    return is_of_app(p, hook->app) && commit_filter_equal(&p->filter, &hook->commits.filter);
}

/* Returns the highest ordinal that the app uses for the hook's filter, or 0. */
static uint32_t find_last_ordinal(const struct hook *hook)
{
    uint64_t last = 0;
    const struct hook *other;
    TAILQ_FOREACH (other, app_hook_list(hook->app), link) {
        if (other->app == hook->app &&
            commit_filter_equal(&other->commits.filter, &hook->commits.filter)) {
            last = max_u64(last, other->commits.ordinal);
        }
    }
    /* A temporary hook may have moved its position past entries that a later hook still needs. */
    const struct position *p;
    TAILQ_FOREACH (p, &hook->app->host->positions.list, link) {
        if (shares_ordinals(p, hook) && p->app_serial == hook->app->serial) {
            last = max_u64(last, p->ordinal);
        }
    }
    return (uint32_t)last;
}

void positions_declare(struct hook *hook)
{
    if (hook->unnamed) {
        hook->commits.ordinal = find_last_ordinal(hook) + 1;
    }
    if (hook->app->is_applying_settings) {
        hook->app->resumption.is_planned = false;
    }
}

/* The next start numbers the remaining unnamed hooks from 1, and none of them may find the
 * position of the removed hook. That hook therefore exchanges its ordinal with the last one. */
static void move_to_last_ordinal(const struct hook *removed)
{
    const uint32_t last = find_last_ordinal(removed);
    if (last <= removed->commits.ordinal) {
        return;
    }
    struct hook *hook;
    TAILQ_FOREACH (hook, &removed->app->host->hooks, link) {
        if (hook->app == removed->app && hook->commits.ordinal == last &&
            commit_filter_equal(&hook->commits.filter, &removed->commits.filter)) {
            hook->commits.ordinal = removed->commits.ordinal;
        }
    }
    struct position *p;
    TAILQ_FOREACH (p, &removed->app->host->positions.list, link) {
        if (shares_ordinals(p, removed) && p->ordinal == last) {
            p->ordinal = removed->commits.ordinal;
        } else if (shares_ordinals(p, removed) && p->ordinal == removed->commits.ordinal) {
            p->ordinal = last;
        }
    }
}

void positions_hand_over(struct hook *hook)
{
    struct position *p = find_position(hook);
    if (p != NULL) {
        p->app_serial = 0;
        p->failures = hook->failures;
    }
    if (hook->unnamed) {
        move_to_last_ordinal(hook);
    }
    hook->app->resumption.is_planned = false;
}

/* Returns true if a position that is being handed over can still move, because its hook is in a call. */
static bool is_handover_pending(const struct app *app)
{
    const struct position *p;
    TAILQ_FOREACH (p, &app->host->positions.list, link) {
        if (is_of_app(p, app) && p->hook != NULL && p->app_serial == 0) {
            return true;
        }
    }
    return false;
}

/* Marks the positions that the app's hooks take by name, and reactivates every position with a hook.
 * Returns the oldest index of the other positions that are not retired, or UINT64_MAX. */
static uint64_t claim_positions(const struct app *app)
{
    uint64_t index = UINT64_MAX;
    struct position *p;
    const struct hook *hook;
    TAILQ_FOREACH (hook, &app->host->hooks, link) {
        if (hook->app != app || !needs_position(hook)) {
            continue;
        }
        p = find_position(hook);
        if (p != NULL) {
            p->is_retired = false;
            /* An ordinal does not identify a hook across versions. An unnamed hook therefore leaves
             * its position among the remaining ones, unless it has chosen its own start. */
            const bool is_claimed = !hook->unnamed || hook->commits.from_index != 0;
            p->app_serial = is_claimed ? app->serial : 0;
        } else if (hook->unnamed && app_newest_version(app)->index != 0) {
            /* This version has added an unnamed hook, which must start after the entry that
             * deployed it. Any of the unnamed hooks may be the new one, so none may resume later
             * than that. */
            index = app_newest_version(app)->index + 1;
        }
    }
    TAILQ_FOREACH (p, &app->host->positions.list, link) {
        if (is_of_app(p, app) && !p->is_retired && p->app_serial != app->serial) {
            index = min_u64(index, p->next_index);
        }
    }
    return index;
}

/* Reports each unnamed hook that resumes before its own position, and may therefore repeat
 * entries. */
static void warn_of_repetitions(const struct app *app)
{
    bool has_warned = false;
    struct hook *hook;
    TAILQ_FOREACH (hook, &app->host->hooks, link) {
        if (hook->app != app || !needs_position(hook) || hook->commits.ordinal == 0 ||
            hook->commits.from_index != 0) {
            continue;
        }
        const struct position *p = find_position(hook);
        const uint64_t own_index = p != NULL ? p->next_index : hook->commits.cursor.next_index;
        if (app->resumption.index < own_index) {
            has_warned = true;
            hook->commits.unmatched_us = host_now_us(app->host);
            log_warn(app->host->options.log,
                     "cannot match an unnamed commit hook with its predecessor",
                     log_text("app", app->name), log_text("hook", hook->name),
                     log_u64("resumes_at", app->resumption.index));
        }
    }
    if (has_warned) {
        app->host->on_status_change(app->host); /* `apps deploy` asks for the problems next. */
    }
}

/* Decides where the hooks resume that do not take a position by name. Must run before any hook of
 * this version has moved a position. Settings can take effect in several steps, each of which can
 * only lower the result. */
static void plan_resumption(struct app *app)
{
    app->resumption.index = min_u64(app->resumption.index, claim_positions(app));
    app->resumption.is_planned = true;
    const bool replaces_running_version = app->generation > 1 || app->resumption.versions_count > 1;
    if (replaces_running_version) {
        warn_of_repetitions(app);
    }
    /* All positions of unnamed hooks move back, including positions that stay idle. After a
     * rollback, any of them may be the only record of where a removed hook has stopped. */
    struct position *p;
    TAILQ_FOREACH (p, &app->host->positions.list, link) {
        if (is_of_app(p, app) && p->ordinal != 0 && !p->is_retired) {
            p->next_index = min_u64(p->next_index, app->resumption.index);
        }
    }
}

/* ---- attaching ------------------------------------------------------------------------------- */

static struct position *add_position(struct hook *hook)
{
    struct script_host *host = hook->app->host;
    struct position *p = NEW(struct position);
    text_copy(p->app, sizeof p->app, hook->app->name);
    text_copy(p->name, sizeof p->name, hook->unnamed ? "" : hook->name);
    p->ordinal = hook->commits.ordinal;
    p->filter = hook->commits.filter;
    p->next_index = min_u64(hook->commits.cursor.next_index, hook->app->resumption.index);
    /* If the hook handled an entry before its position is on disk, a crash would make it a new hook
     * again, which would continue at the present and leave a hole. */
    p->awaits_save = host->manager != NULL;
    TAILQ_INSERT_TAIL(&host->positions.list, p, link);
    manager_notify(host);
    return p;
}

/* Gives the hook its position, or a new one. Leaves it without one if that must wait. */
static void attach(struct hook *hook)
{
    if (is_handover_pending(hook->app)) {
        return;
    }
    if (!hook->app->resumption.is_planned) {
        plan_resumption(hook->app);
    }
    struct position *p = find_position(hook);
    if (p == NULL) {
        if (!feed_find_start(hook)) {
            return;
        }
        p = add_position(hook);
    } else if (p->hook != NULL) {
        return; /* The last call of this hook's predecessor is still running. */
    } else if (p->is_legacy) {
        p->is_legacy = false;
        p->filter = hook->commits.filter;
    }
    if (hook->commits.from_index == 0) {
        feed_seek(hook, p->next_index);
    }
    /* As in a reload, the errors of a hook that was already failing do not fail the trial. */
    if (p->failures.count > 0) {
        hook->failures = p->failures;
        p->failures.count = 0;
    }
    hook->commits.position = p;
    p->hook = hook;
    p->app_serial = hook->app->serial;
    p->is_retired = false;
}

bool positions_attach(struct hook *hook)
{
    if (needs_position(hook) && !hook->app->host->positions.awaits_import) {
        attach(hook);
    }
    return !hook->commits.is_durable ||
           (hook->commits.position != NULL && !hook->commits.position->awaits_save);
}

void positions_detach(struct hook *hook)
{
    struct position *p = hook->commits.position;
    if (p != NULL) {
        position_update_from_hook(p);
        p->hook = NULL;
        hook->commits.position = NULL;
    }
}

void positions_detach_app(const struct app *app)
{
    struct position *p;
    TAILQ_FOREACH (p, &app->host->positions.list, link) {
        if (p->hook != NULL && p->hook->app == app) {
            positions_detach(p->hook);
        }
    }
}

bool positions_await_save(const struct app *app)
{
    const struct position *p;
    TAILQ_FOREACH (p, &app->host->positions.list, link) {
        if (p->awaits_save && is_of_app(p, app)) {
            return true;
        }
    }
    return false;
}

bool positions_retire(struct script_host *host, const char *name, uint64_t oldest_version)
{
    const struct app *app = app_find(host, name);
    const struct hook *hook;
    TAILQ_FOREACH (hook, &host->hooks, link) {
        if (needs_position(hook) && hook->app == app) {
            return false;
        }
    }
    for (struct position *p = TAILQ_FIRST(&host->positions.list), *next; p != NULL; p = next) {
        next = TAILQ_NEXT(p, link);
        if (p->hook != NULL || strcmp(p->app, name) != 0) {
            continue;
        }
        p->is_retired = true;
        p->failures.count = 0;
        if (p->version < oldest_version || (app != NULL && p->app_serial == app->serial)) {
            delete_position(&host->positions, p);
        }
    }
    return true;
}
