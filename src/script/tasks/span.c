#include "script/tasks/span.h"

#include <stdio.h>
#include <stdlib.h>

#include "base/alloc.h"
#include "base/text.h"
#include "base/url.h"
#include "script/debug/trace.h"
#include "script/hooks/hook.h"
#include "wire/map.h"
#include "wire/view.h"
#include "wire/writer.h"

enum {
    CLOCK_STEP_US = 50000,       /* A larger change of the wall clock's offset is adopted. */
    PATH_SEGMENT_BYTES_MAX = 19, /* A longer segment of a URL is hidden. */
};

static bool is_library_line(const char *line)
{
    return strncmp(line, "moonkeeper/", strlen("moonkeeper/")) == 0;
}

static bool has_script_line(const struct script_call_site *site)
{
    return site->line[0] != 0 && !is_library_line(site->line);
}

static void format_location(const struct task_location *location, struct script_call_site *out)
{
    if (location->line != 0) {
        snprintf(out->line, sizeof out->line, "%s:%d", location->file, location->line);
    }
}

/* Tells the task that saves the trace that there is something new to read. */
static void mark_changed(struct tracing *t)
{
    t->has_changed = true;
    if (!TAILQ_EMPTY(&t->waiters)) {
        task_wake(TAILQ_FIRST(&t->waiters), WAKE_CALL);
    }
}

/* ---- beginning ------------------------------------------------------------------------------- */

static struct action new_action(const struct app *app, enum script_action_kind kind,
                                const char *call, const char *subject)
{
    struct action what = {.kind = kind, .secrets = app->secrets};
    action_add_call(&what, bytes_of_string(call));
    action_add_subject(&what, bytes_of_string(subject));
    return what;
}

static struct span *new_span(struct app *app, const struct action *what, bool is_quiet)
{
    struct span *s = NEW(struct span);
    s->host = app->host;
    s->what = *what;
    s->version = app->version.number;
    s->started_us = host_now_us(app->host);
    s->is_quiet = is_quiet;
    text_copy(s->site.app, sizeof s->site.app, app->name);
    TAILQ_INSERT_TAIL(&app->host->tracing.spans, s, link);
    if (!is_quiet) {
        mark_changed(&app->host->tracing);
    }
    return s;
}

/* A task that is being dropped with its app has no on_finish, and is no longer a call. */
static bool is_hook_call(const struct task *task)
{
    return task_has(task, TRAIT_HAS_HOOK) && task->on_finish != NULL;
}

/* Begins a span at the script line of the running task. Returns NULL if the action is not
 * traced. */
static struct span *begin_action(struct app *app, const struct action *what)
{
    const struct task *task = app->host->current;
    if (app->traces_only_errors || task == NULL) {
        return NULL;
    }
    struct span *s = new_span(app, what, action_is_background(what));
    script_host_call_site(app->host, &s->site);
    /* If the stack has no line of the script, as after a tail call into the library, the span gets
     * the line that has registered the enclosing callback. */
    for (; task != NULL && !has_script_line(&s->site); task = task->parent) {
        if (task->run != NULL && task->run->site.line[0] != 0) {
            text_copy(s->site.line, sizeof s->site.line, task->run->site.line);
        } else if (is_hook_call(task)) {
            format_location(&((const struct hook *)task->owner)->origin, &s->site);
        }
    }
    return s;
}

struct span *span_begin(struct app *app, enum script_action_kind kind, const char *call,
                        const char *subject)
{
    const struct action what = new_action(app, kind, call, subject);
    return begin_action(app, &what);
}

struct span *span_begin_label(struct app *app, const char *subject)
{
    const struct action what = new_action(app, ACTION_READ, "", subject);
    return new_span(app, &what, true);
}

struct span *span_begin_request(struct app *app, const struct script_request *request)
{
    struct action what = {.secrets = app->secrets};
    struct action_params params;
    if (app->traces_only_errors || !action_describe_request(request, &what, &params)) {
        return NULL;
    }
    return begin_action(app, &what);
}

/* The URL of a webhook has a credential in its path. A long segment is therefore hidden, and so is
 * the whole path if it may have been derived from a secret. */
struct span *span_begin_http(struct app *app, const struct http_spec *spec)
{
    char host[URL_TEXT_MAX];
    struct buffer url = {0};
    buffer_add_format(&url, "%s://%s", spec->url->tls ? "https" : "http",
                      url_host_text(spec->url, host));
    const char *rest = app->withheld_error != NULL ? "/..." : spec->url->target;
    while (*rest == '/' && url.size < ACTION_SUBJECT_MAX) {
        const size_t size = strcspn(rest + 1, "/?;");
        const struct bytes with_slash = bytes_of(rest, size + 1);
        buffer_add_bytes(&url,
                         size <= PATH_SEGMENT_BYTES_MAX ? with_slash : bytes_of_string("/..."));
        rest += with_slash.size;
    }
    struct span *s = span_begin(app, ACTION_HTTP, spec->method, buffer_text(&url));
    buffer_close(&url);
    return s;
}

void span_begin_run(struct task *task, const struct task_location *origin)
{
    if (!task->app->traces_only_errors && origin->line != 0) {
        const struct action what = new_action(task->app, ACTION_HOOK, "", task->where);
        task->run = new_span(task->app, &what, false);
        format_location(origin, &task->run->site);
    }
}

/* ---- ending ---------------------------------------------------------------------------------- */

/* The wall clock has only milliseconds, so records use the monotonic time plus an offset. The
 * offset changes only if the wall clock has stepped, which preserves the order of close actions. */
static void update_wall_offset(struct script_host *host, uint64_t now_us)
{
    const int64_t offset_us = clock_wall_ms(host->options.clock) * 1000 - (int64_t)now_us;
    if (llabs(offset_us - host->tracing.wall_offset_us) > CLOCK_STEP_US) {
        host->tracing.wall_offset_us = offset_us;
    }
}

/* The result borrows from the span and from tracing.site, which the next call overwrites. */
static struct trace_entry to_entry(const struct span *s, const char *outcome, uint64_t now_us)
{
    struct tracing *t = &s->host->tracing;
    update_wall_offset(s->host, now_us);
    buffer_clear(&t->site);
    write_array(&t->site, 5);
    write_u64(&t->site, s->version);
    write_text(&t->site, script_action_kind_name(s->what.kind));
    write_text(&t->site, s->what.call);
    write_text(&t->site, s->site.line);
    write_text(&t->site, s->site.callers);
    int64_t time_us = (int64_t)s->started_us + t->wall_offset_us;
    return (struct trace_entry){.app = bytes_of_string(s->site.app),
                                .outcome = bytes_of_string(outcome),
                                .subject = bytes_of_string(s->what.subject),
                                .site = buffer_bytes(&t->site),
                                .time_us = time_us > 0 ? (uint64_t)time_us : 0,
                                .duration_us = now_us - s->started_us,
                                .count = 1,
                                .index = s->index};
}

/* Records the span unless it is quiet, frees it and clears the slot. Returns the result of
 * trace_add(), or zeros for a quiet span. */
static struct trace_run finish(struct span **slot, const char *outcome)
{
    struct span *s = *slot;
    struct tracing *t = &s->host->tracing;
    struct trace_run run = {0};
    if (!s->is_quiet) {
        uint64_t now_us = host_now_us(s->host);
        const struct trace_entry entry = to_entry(s, outcome, now_us);
        run = trace_add(t->trace, &entry, now_us);
        mark_changed(t);
    }
    if (s->waiter != NULL) {
        s->waiter->wait = NULL;
    }
    TAILQ_REMOVE(&t->spans, s, link);
    free(s);
    *slot = NULL;
    return run;
}

void span_end(struct span **slot, const char *outcome)
{
    if (*slot != NULL) {
        finish(slot, outcome);
    }
}

void span_end_with_status(struct span **slot, const char *prefix, int status)
{
    if (*slot != NULL) {
        char outcome[32];
        snprintf(outcome, sizeof outcome, "%s%d", prefix, status);
        finish(slot, outcome);
    }
}

/* The call of any other state machine is named MACHINE.NAME, and its reply has no known fields. */
static bool is_kv_write(const struct action *what)
{
    return what->kind == ACTION_WRITE && strchr(what->call, '.') == NULL;
}

void span_end_with_reply(struct span **slot, enum err err, struct bytes reply)
{
    struct span *s = *slot;
    if (s == NULL) {
        return;
    }
    if (err != ERR_OK) {
        /* Every error is recorded, except that a timeout is an ordinary result of a blocking
         * call. */
        s->is_quiet = s->what.is_blocking && err == ERR_TIMEOUT;
    } else if (s->what.kind == ACTION_HTTP) {
        const int http_status = (int)view_as_u64(view_at(reply, 0));
        span_end_with_status(slot, "", http_status);
        return;
    } else if (is_kv_write(&s->what)) {
        s->index = view_u64(reply, "index");
        if (strcmp(s->what.call, "txn") == 0 && !view_bool(reply, "succeeded")) {
            span_end(slot, "mismatch");
            return;
        }
    }
    span_end(slot, err_name(err));
}

static const char *describe_outcome(const struct task *task)
{
    static const char *const names[] = {[TASK_RETURNED] = "ok",
                                        [TASK_FAILED] = "failed",
                                        [TASK_WAS_CANCELED] = "canceled",
                                        [TASK_WAS_KILLED] = "killed"};
    if (task->canceled == ERR_TIMEOUT) {
        return "timeout";
    }
    /* A task that has not ended is being dropped with its app. */
    return names[task->state == TASK_ENDED ? task->outcome : TASK_WAS_CANCELED];
}

void span_end_task(struct task *task)
{
    if (task->wait != NULL) {
        task->wait->waiter = NULL;
        task->wait = NULL;
    }
    if (task->run != NULL) {
        finish(&task->run, describe_outcome(task));
    }
}

void span_add_commit_call(struct task *task, const struct task_location *origin,
                          uint64_t duration_us, struct trace_run *traced)
{
    bool is_ok = task->outcome == TASK_RETURNED && task->canceled == ERR_OK;
    if (is_ok && trace_repeat(task->app->host->tracing.trace, *traced, duration_us,
                              task->created_us + duration_us)) {
        return;
    }
    span_begin_run(task, origin);
    if (task->run != NULL) {
        task->run->started_us = task->created_us;
        struct trace_run run = finish(&task->run, describe_outcome(task));
        if (is_ok) {
            *traced = run;
        }
    }
}

/* Stores the innermost line of the script in a traceback, if there is one. */
static void locate_error(const char *traceback, struct script_call_site *out)
{
    const char *frame = strstr(traceback, "stack traceback:");
    if (frame == NULL) {
        return;
    }
    while ((frame = strstr(frame, "\n\t")) != NULL) {
        frame += 2;
        const char *end = strstr(frame, ": in ");
        /* Lua writes "[C]" for a C function, and "(...tail calls...)" for frames that are gone. */
        const bool is_script = frame[0] != '[' && frame[0] != '(' && !is_library_line(frame);
        if (is_script && end != NULL && end > frame) {
            snprintf(out->line, sizeof out->line, "%.*s", (int)(end - frame), frame);
            return;
        }
    }
}

void span_add_error(struct app *app, const char *where, const char *traceback)
{
    const struct action what = new_action(app, ACTION_ERROR, "", where);
    struct span *s = new_span(app, &what, false);
    locate_error(traceback, &s->site);
    finish(&s, "failed");
}

/* ---- reading --------------------------------------------------------------------------------- */

/* Writes the fields `pending` and `omitted` for the spans of an app, or of all apps if the name is
 * empty. */
static void write_pending(struct script_host *host, const char *app, struct buffer *out)
{
    struct buffer items = {0};
    uint32_t count = 0, omitted = 0;
    const struct span *s;
    TAILQ_FOREACH (s, &host->tracing.spans, link) {
        if (s->is_quiet || (app[0] != 0 && strcmp(app, s->site.app) != 0)) {
            continue;
        }
        if (items.size < TRACE_PAGE_BYTES / 2) { /* A page must fit in a message between nodes. */
            const struct trace_entry entry = to_entry(s, "pending", host_now_us(host));
            trace_entry_write(&entry, &items);
            count++;
        } else {
            omitted++;
        }
    }
    write_array_field_take(out, "pending", count, &items);
    write_u64_field(out, "omitted", omitted);
}

void span_write_page(struct script_host *host, const char *app, uint64_t after, struct buffer *out)
{
    struct open_map map = map_begin(out);
    write_u64_field(out, "epoch", host->tracing.epoch);
    if (!trace_read(host->tracing.trace, app, after, out)) {
        write_pending(host, app, out);
    }
    map_end(map);
}

bool span_discard_records(struct script_host *host, const char *app)
{
    const bool had_records = trace_remove_app(host->tracing.trace, app);
    if (had_records) {
        mark_changed(&host->tracing);
    }
    return had_records;
}
