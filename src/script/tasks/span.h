/* Spans: the actions (action.h) that are in progress. `moonkeeper apps tasks` shows the span in
 * which a task waits, and a span that ends becomes a record of the trace (trace.h).
 *
 * A span belongs to a slot, which is a pointer in a task, a process or a userdata. The slot stays
 * NULL if the action is not traced. Callers pass names only: no values, bodies, arguments or error
 * messages. These functions neither run Lua code nor raise errors. */
#ifndef MK_SCRIPT_TASKS_SPAN_H
#define MK_SCRIPT_TASKS_SPAN_H

#include "script/debug/action.h"
#include "script/debug/trace.h"
#include "script/tasks/task.h"

struct span {
    TAILQ_ENTRY(span) link;
    struct script_host *host;
    struct task *waiter; /* the task whose field `wait` refers to this span, or NULL */
    struct action what;
    struct script_call_site site;
    uint64_t version; /* app version */
    uint64_t started_us;
    uint64_t index; /* see struct trace_entry */
    bool is_quiet;  /* neither listed nor recorded, unless its reply is an error */
};

/* These begin an action of the running task. */
struct span *span_begin(struct app *app, enum script_action_kind kind, const char *call,
                        const char *subject);
struct span *span_begin_request(struct app *app, const struct script_request *request);
struct span *span_begin_http(struct app *app, const struct http_spec *spec);
/* Begins a quiet span, which only names what the running task waits for. */
struct span *span_begin_label(struct app *app, const char *subject);
/* Begins task->run for a task that calls the callback registered at `origin`. */
void span_begin_run(struct task *task, const struct task_location *origin);

/* These end the span in a slot, if any, and clear the slot. A successful outcome is "ok", "sent"
 * (no reply is awaited), "exit 0" or an HTTP status below 400. */
void span_end(struct span **slot, const char *outcome);
void span_end_with_reply(struct span **slot, enum err err, struct bytes reply);
void span_end_with_status(struct span **slot, const char *prefix, int status);
/* Ends the spans of a task that has finished or is being dropped. */
void span_end_task(struct task *task);

/* Records a finished call of a commit hook, which is too frequent to have a span. `traced` is
 * the record of the hook's successful calls, which this function extends or replaces. */
void span_add_commit_call(struct task *task, const struct task_location *origin,
                          uint64_t duration_us, struct trace_run *traced);
/* Records an uncaught error at the innermost line of the script in a traceback, which may be empty. */
void span_add_error(struct app *app, const char *where, const char *traceback);

/* Appends a map with the fields of trace_read(), and `epoch`, the Unix time in microseconds at which
 * the host started. The last page also has `pending`, the entries of the oldest spans, and
 * `omitted`, the number of further spans. */
void span_write_page(struct script_host *host, const char *app, uint64_t after, struct buffer *out);
/* Calls trace_remove_app(), and announces the change to the task that saves the trace. */
bool span_discard_records(struct script_host *host, const char *app);

#endif
