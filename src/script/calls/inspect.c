#include "script/calls/inspect.h"

#include <string.h>

#include "script/core/app.h"
#include "script/core/log_buffer.h"
#include "script/core/manager_state.h"
#include "script/debug/task_info.h"
#include "script/status/status.h"
#include "script/tasks/span.h"
#include "wire/map.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum { PAGE_BYTES = 128 << 10 };

/* Returns true if the next parameter is present. Skips a nil. */
static bool has_param(struct reader *r)
{
    if (reader_peek(r) == WIRE_NIL) {
        read_nil(r);
        return false;
    }
    return reader_left(r) > 0;
}

static uint64_t read_optional_number(struct reader *r, uint64_t fallback)
{
    return has_param(r) ? read_u64(r) : fallback;
}

static void read_optional_name(struct reader *r, char out[SCRIPT_NAME_MAX])
{
    out[0] = 0;
    if (has_param(r)) {
        read_text(r, out, SCRIPT_NAME_MAX);
    }
}

/* app_tasks: app, [after] -> {tasks, more}. The tasks of an app are ordered by ID. */
static enum err list_tasks(struct script_host *host, struct reader *params, struct buffer *out,
                           struct errmsg *errmsg)
{
    char name[SCRIPT_NAME_MAX];
    read_text(params, name, sizeof name);
    uint64_t after = read_optional_number(params, 0);
    if (reader_end(params) != ERR_OK) {
        return err_format(errmsg, ERR_INVALID, "app_tasks takes member id, app, [after]");
    }
    const struct app *app = app_find(host, name);
    if (app == NULL) {
        return err_format(errmsg, ERR_NOT_FOUND, "unknown app \"%s\"", name);
    }
    struct buffer tasks = {0};
    uint32_t count = 0;
    const struct task *task = TAILQ_FIRST(&app->tasks);
    for (; task != NULL && tasks.size < PAGE_BYTES; task = TAILQ_NEXT(task, app_link)) {
        if (task->id > after) {
            task_info_write(task, &tasks);
            count++;
        }
    }
    struct open_map map = map_begin(out);
    write_array_field_take(out, "tasks", count, &tasks);
    write_bool_field(out, "more", task != NULL);
    map_end(map);
    return ERR_OK;
}

/* app_logs: [app], [tail], [epoch], [after] -> {lines, epoch, next, more, gap}. The epoch identifies
 * this process, because sequence numbers start over after a restart. */
static enum err list_logs(struct script_host *host, struct reader *params, struct buffer *out,
                          struct errmsg *errmsg)
{
    char name[SCRIPT_NAME_MAX];
    read_optional_name(params, name);
    struct log_query query = {.app = name, .tail = read_optional_number(params, UINT64_MAX)};
    uint64_t epoch = read_optional_number(params, 0);
    uint64_t after = read_optional_number(params, 0);
    if (reader_end(params) != ERR_OK) {
        return err_format(errmsg, ERR_INVALID,
                          "app_logs takes member id, [app], [tail], [epoch], [after]");
    }
    query.after = epoch == host->started_us ? after : 0;
    struct open_map map = map_begin(out);
    write_text(out, "lines");
    struct log_page page = log_buffer_read(host->log_buffer, &query, out);
    write_u64_field(out, "epoch", host->started_us);
    write_u64_field(out, "next", page.next);
    write_bool_field(out, "more", page.has_more);
    write_bool_field(out, "gap", page.has_gap);
    map_end(map);
    return ERR_OK;
}

/* app_trace: app, [epoch], [after] -> see span_write_page() */
static enum err list_actions(struct script_host *host, struct reader *params, struct buffer *out,
                             struct errmsg *errmsg)
{
    char name[SCRIPT_NAME_MAX];
    read_text(params, name, sizeof name);
    uint64_t epoch = read_optional_number(params, 0);
    uint64_t after = read_optional_number(params, 0);
    if (reader_end(params) != ERR_OK || name[0] == 0) {
        return err_format(errmsg, ERR_INVALID, "app_trace takes member id, app, [epoch], [after]");
    }
    /* A position from an earlier process is meaningless here, so such a reader starts over. */
    span_write_page(host, name, epoch == host->tracing.epoch ? after : 0, out);
    return ERR_OK;
}

/* log_level: [level] -> level */
static enum err change_log_level(struct log *log, struct reader *params, struct buffer *out,
                                 struct errmsg *errmsg)
{
    char name[SCRIPT_NAME_MAX];
    read_optional_name(params, name);
    enum log_level level = log->level;
    if (reader_end(params) != ERR_OK || (name[0] != 0 && !log_level_parse(name, &level))) {
        return err_format(errmsg, ERR_INVALID,
                          "the log level must be debug, info, warn, error or off");
    }
    log->level = level;
    write_text(out, log_level_name(level));
    return ERR_OK;
}

bool inspect_owns_topic(const char *topic)
{
    return strncmp(topic, SCRIPT_INSPECT_PREFIX, strlen(SCRIPT_INSPECT_PREFIX)) == 0;
}

enum err inspect_call(struct script_host *host, const struct script_call *call, struct buffer *out,
                      struct errmsg *errmsg)
{
    const char *method = call->topic + strlen(SCRIPT_INSPECT_PREFIX);
    struct reader params = reader_of(slice_bytes(call->payload));
    read_array(&params);
    read_skip(&params); /* member ID */
    if (strcmp(method, "app_tasks") == 0) {
        return list_tasks(host, &params, out, errmsg);
    }
    if (strcmp(method, "app_logs") == 0) {
        return list_logs(host, &params, out, errmsg);
    }
    if (strcmp(method, "app_trace") == 0) {
        return list_actions(host, &params, out, errmsg);
    }
    if (strcmp(method, "hooks") == 0) {
        status_publish(host);
        write_raw(out, slice_bytes(host->published_hooks));
        return ERR_OK;
    }
    if (strcmp(method, "cleanups_clear") == 0) {
        if (reader_end(&params) != ERR_OK) {
            return err_format(errmsg, ERR_INVALID, "cleanups_clear takes member id");
        }
        write_u64(out, cleanup_problems_clear(host));
        status_publish(host);
        return ERR_OK;
    }
    if (strcmp(method, "log_level") == 0 && host->options.log != NULL) {
        return change_log_level(host->options.log, &params, out, errmsg);
    }
    /* The main chunk of the app manager registers the handlers of the remaining methods. */
    if (host->manager != NULL && !host->manager->app->main_ended) {
        return err_format(errmsg, ERR_BUSY, "%s is still starting; try again", host->node_id);
    }
    /* The app manager has a handler for this method unless event_history is disabled. */
    if (strcmp(method, "events") == 0) {
        return err_format(errmsg, ERR_NOT_FOUND,
                          "cannot list events: event_history is disabled on %s; use another node",
                          host->node_id);
    }
    return err_format(errmsg, ERR_NOT_FOUND, "the target node does not support %s", method);
}
