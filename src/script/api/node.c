/* moonkeeper.core: node requests, status, clocks, configuration and the callbacks of a generation.
 * This file also assembles the module from the bindings of the other files. */
#include <lauxlib.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/min.h"
#include "base/text.h"
#include "lua/value.h"
#include "script/api/api.h"
#include "script/core/app.h"
#include "script/core/report.h"
#include "script/core/thread.h"
#include "script/debug/task_info.h"
#include "script/outage.h"
#include "script/sandbox/sandbox.h"
#include "script/tasks/failure.h"
#include "script/tasks/request.h"
#include "script/tasks/task.h"
#include "wire/writer.h"

/* Registry key: the app's configuration. */
static const char config_key;
/* Registry keys: the previous generation's saved value and the lifecycle callbacks. */
static const char saved_key;
static const char on_reload_key;
static const char on_reconfigure_key;
static const char on_end_key;

/* ---- requests -------------------------------------------------------------------------------- */

/* Encodes all arguments after the first as an array. Errors: see value_encode(). */
static enum err write_params(lua_State *L, struct buffer *params, struct errmsg *errmsg)
{
    int count = lua_gettop(L);
    write_array(params, (uint32_t)count - 1);
    for (int i = 2; i <= count; i++) {
        enum err err = value_encode(L, i, VALUE_BYTES_MAX, params, errmsg);
        if (err != ERR_OK) {
            return err;
        }
    }
    return ERR_OK;
}

/* Sends the request that the arguments describe, and waits for the reply. Parameters that are too
 * large are an expected failure, whereas those that cannot be encoded are a usage error. */
static int call_method(lua_State *L, bool keeps_values_encoded)
{
    const char *method = luaL_checkstring(L, 1);
    task_require_waitable(L);
    struct buffer params = {0};
    struct errmsg errmsg = {0};
    enum err err = write_params(L, &params, &errmsg);
    if (err == ERR_OK) {
        return keeps_values_encoded ? request_wait_records(L, method, &params)
                                    : request_wait(L, method, &params);
    }
    buffer_close(&params);
    return err == ERR_TOO_LARGE ? report_fail(L, err, errmsg.text)
                                : report_usage_error(L, errmsg.text);
}

/* request(method, ...) -> result | nil, err. Calls an RPC method on the local node. */
static int core_request(lua_State *L)
{
    return call_method(L, false);
}

/* request_records(method, ...): like request(), but decodes the result as decode_records() does. */
static int core_request_records(lua_State *L)
{
    return call_method(L, true);
}

/* runs_as_user() -> true if the task's requests are checked against a user's permissions */
static int core_runs_as_user(lua_State *L)
{
    const struct task *task = thread_app(L)->host->current;
    lua_pushboolean(L, task != NULL && task->principal.size > 0);
    return 1;
}

/* runs_for_operator() -> true in eval, a console, an operator command or a task that runs as a user */
static int core_runs_for_operator(lua_State *L)
{
    const struct app *app = thread_app(L);
    const struct task *task = app->host->current;
    bool is_for_operator =
        task != NULL && (task->client == CLIENT_CONSOLE || task->client == CLIENT_COMMAND ||
                         task->principal.size > 0);
    lua_pushboolean(L, is_for_operator || app->kind == SCRIPT_APP_EVAL);
    return 1;
}

/* users_generation() -> a counter that changes whenever users may have changed */
static int core_users_generation(lua_State *L)
{
    lua_pushinteger(L, (lua_Integer)atomic_load(&thread_app(L)->host->users_generation));
    return 1;
}

/* notify(method, ...) -> request ID. Sends a request without waiting for the reply. */
static int core_notify(lua_State *L)
{
    const char *method = luaL_checkstring(L, 1);
    struct buffer params = {0};
    struct errmsg errmsg = {0};
    if (write_params(L, &params, &errmsg) != ERR_OK) {
        buffer_close(&params);
        return luaL_error(L, "%s", errmsg.text);
    }
    lua_pushinteger(L, (lua_Integer)request_send(thread_app(L)->host, method, &params));
    return 1;
}

/* emit_on_failure(request_id, event, fields): emits the event if a request of notify() fails. The
 * task must not have yielded since that call. */
static int core_emit_on_failure(lua_State *L)
{
    const uint64_t request_id = (uint64_t)luaL_checkinteger(L, 1);
    const char *event = luaL_checkstring(L, 2);
    luaL_checktype(L, 3, LUA_TTABLE);
    struct buffer fields = {0};
    struct errmsg errmsg = {0};
    const enum err err = value_encode(L, 3, VALUE_BYTES_MAX, &fields, &errmsg);
    if (err == ERR_OK) {
        failure_events_add(thread_app(L)->host, request_id, event, buffer_bytes(&fields));
    }
    buffer_close(&fields);
    return err == ERR_OK ? 0 : luaL_error(L, "%s", errmsg.text);
}

/* observe_lease(name, is_held, key?, token?): see script_observer */
static int core_observe_lease(lua_State *L)
{
    const struct script_observer *observer = &thread_app(L)->host->options.observer;
    const char *name = luaL_checkstring(L, 1);
    const bool is_held = lua_toboolean(L, 2);
    if (observer->lease != NULL) {
        observer->lease(observer->ctx, name, is_held);
    }
    if (observer->run_started != NULL && is_held) {
        observer->run_started(observer->ctx, luaL_checkstring(L, 3), true,
                              (uint64_t)luaL_checkinteger(L, 4));
    }
    return 0;
}

/* ---- status ---------------------------------------------------------------------------------- */

/* Sets a field of the table on top of the stack, unless the text is NULL or empty. */
static void set_text(lua_State *L, const char *key, const char *value)
{
    if (value != NULL && value[0] != 0) {
        lua_pushstring(L, value);
        lua_setfield(L, -2, key);
    }
}

static void set_u64(lua_State *L, const char *key, uint64_t value)
{
    lua_pushinteger(L, (lua_Integer)value);
    lua_setfield(L, -2, key);
}

static void set_bool(lua_State *L, const char *key, bool value)
{
    lua_pushboolean(L, value);
    lua_setfield(L, -2, key);
}

static void push_peers(lua_State *L, const struct script_view *view)
{
    uint32_t count = view->peers_count < SCRIPT_PEERS_MAX ? view->peers_count : SCRIPT_PEERS_MAX;
    lua_createtable(L, (int)count, 0);
    for (uint32_t i = 0; i < count; i++) {
        const struct script_peer *peer = &view->peers[i];
        lua_createtable(L, 0, 6);
        set_text(L, "id", peer->id);
        set_text(L, "addr", peer->addr);
        set_bool(L, "voter", peer->voter);
        set_bool(L, "online", peer->online);
        if (view->role == SCRIPT_LEADER) {
            set_u64(L, "match", peer->match);
            if (peer->rtt_us > 0) { /* 0 until measured */
                set_u64(L, "rtt_us", peer->rtt_us);
            }
        }
        lua_rawseti(L, -2, (lua_Integer)i + 1);
    }
    value_mark_array(L, -1);
}

/* status() -> {role, term, leader_id, ...} */
static int core_status(lua_State *L)
{
    struct script_view view;
    inbox_view(&thread_app(L)->host->inbox, &view);
    lua_createtable(L, 0, 12);
    set_text(L, "role", script_role_name(view.role));
    set_u64(L, "term", view.term);
    set_text(L, "leader_id", view.leader_id);
    set_text(L, "leader_addr", view.leader_addr);
    set_u64(L, "commit_index", view.commit_index);
    set_u64(L, "last_applied", view.last_applied);
    set_u64(L, "last_index", view.last_index);
    set_u64(L, "quorum", view.quorum);
    set_bool(L, "leader_ready", view.leader_ready);
    push_peers(L, &view);
    lua_setfield(L, -2, "peers");
    return 1;
}

/* position() -> the term and last_applied fields of status(), without creating a table */
static int core_position(lua_State *L)
{
    struct script_view view;
    inbox_view(&thread_app(L)->host->inbox, &view);
    lua_pushinteger(L, (lua_Integer)view.term);
    lua_pushinteger(L, (lua_Integer)view.last_applied);
    return 2;
}

/* is_leader() -> true if this node is a ready leader with a valid lease */
static int core_is_leader(lua_State *L)
{
    struct script_host *host = thread_app(L)->host;
    struct script_view view;
    inbox_view(&host->inbox, &view);
    lua_pushboolean(L, view.role == SCRIPT_LEADER && view.leader_ready &&
                           view.lease_until_us > host_now_us(host));
    return 1;
}

/* is_node_stopping() -> true from the start of a graceful shutdown */
static int core_is_node_stopping(lua_State *L)
{
    struct script_view view;
    inbox_view(&thread_app(L)->host->inbox, &view);
    lua_pushboolean(L, view.is_stopping);
    return 1;
}

/* outage_ms() -> the time without renewals that a default lease must outlast */
static int core_outage_ms(lua_State *L)
{
    const struct script_node *node = &thread_app(L)->host->options.node;
    const struct outage_settings settings = {.stall_tolerance_ms = node->stall_tolerance_ms,
                                             .election_ms = node->election_ms};
    lua_pushinteger(L, (lua_Integer)outage_max_ms(settings));
    return 1;
}

/* info() -> mk.Info */
static int core_info(lua_State *L)
{
    const struct app *app = thread_app(L);
    const struct script_host *host = app->host;
    lua_createtable(L, 0, 8);
    set_text(L, "id", host->node_id);
    set_text(L, "addr", host->node_addr);
    set_text(L, "version", host->node_version);
    set_text(L, "cluster", host->node_cluster);
    set_u64(L, "election_ms", host->options.node.election_ms);
    set_u64(L, "stall_tolerance_ms", host->options.node.stall_tolerance_ms);
    set_text(L, "app", app->name);
    set_u64(L, "generation", app->generation);
    if (app->kind == SCRIPT_APP_DEPLOYED) {
        set_u64(L, "app_version", app_newest_version(app)->number);
    }
    set_u64(L, "uptime_ms", (host_now_us(host) - host->started_us) / 1000);
    set_bool(L, "simulated", host->options.simulated);
    return 1;
}

/* is_root() -> true if the node runs as root */
static int core_is_root(lua_State *L)
{
    lua_pushboolean(L, thread_app(L)->host->options.node.is_root);
    return 1;
}

/* running_binary() -> path of the node's own binary, even after an upgrade, or nil in a simulation.
 * Only a program with the node's account and capabilities can execute it. */
static int core_running_binary(lua_State *L)
{
    lua_pushstring(L, thread_app(L)->host->options.running_binary);
    return 1;
}

/* ---- clocks ---------------------------------------------------------------------------------- */

/* now_ms() -> monotonic time */
static int core_now_ms(lua_State *L)
{
    lua_pushinteger(L, (lua_Integer)(host_now_us(thread_app(L)->host) / 1000));
    return 1;
}

/* clock_error_ms(wall_ms) -> its lead over the majority's time, or 0 if within a minute */
static int core_clock_error_ms(lua_State *L)
{
    struct script_host *host = thread_app(L)->host;
    lua_Integer wall_ms = luaL_checkinteger(L, 1);
    /* The range leaves room for the subtractions that follow. */
    luaL_argcheck(L, wall_ms > INT64_MIN / 2 && wall_ms < INT64_MAX / 2, 1, "time is out of range");
    /* Clocks are compared by their origin, which is their reading at monotonic time 0. */
    int64_t origin_ms = wall_ms - (int64_t)(host_now_us(host) / 1000);
    lua_pushinteger(L, majority_clock_error_ms(&host->view.majority_clock, origin_ms));
    return 1;
}

/* clock_dispute() -> the monotonic times in ms from and until which this leader delays scheduled work */
static int core_clock_dispute(lua_State *L)
{
    const struct clock_dispute *dispute = &thread_app(L)->host->view.clock_dispute;
    lua_pushinteger(L, (lua_Integer)(dispute->from_us / 1000));
    lua_pushinteger(L, (lua_Integer)(dispute->until_us / 1000));
    return 2;
}

/* wall_ms() -> Unix time */
static int core_wall_ms(lua_State *L)
{
    lua_pushinteger(L, task_info_read_wall_ms(L));
    return 1;
}

/* median_wall_ms() -> Unix time according to the median of the voters' clocks */
static int core_median_wall_ms(lua_State *L)
{
    struct script_host *host = thread_app(L)->host;
    if (!host->view.majority_clock.has_median) {
        return core_wall_ms(L);
    }
    /* median_ms is the reading of the median clock at monotonic time 0. */
    lua_pushinteger(L, host->view.majority_clock.median_ms + (int64_t)(host_now_us(host) / 1000));
    return 1;
}

/* cluster_time_ms() -> this node's estimate of cluster time */
static int core_cluster_time_ms(lua_State *L)
{
    struct script_host *host = thread_app(L)->host;
    struct script_view view;
    inbox_view(&host->inbox, &view);
    /* The last sample is extrapolated only while the lease lasts. */
    uint64_t to_us = min_u64(host_now_us(host), view.lease_until_us);
    uint64_t since_us = to_us > view.cluster_time_at_us ? to_us - view.cluster_time_at_us : 0;
    lua_pushinteger(L, (lua_Integer)((view.cluster_time_us + since_us) / 1000));
    return 1;
}

/* ---- configuration and declarations ---------------------------------------------------------- */

void api_push_config(lua_State *L, struct bytes config)
{
    struct errmsg errmsg = {0};
    if (config.size == 0) {
        lua_newtable(L);
    } else if (value_decode(L, config, NULL, &errmsg) != ERR_OK) {
        luaL_error(L, "configuration: %s", errmsg.text);
    }
}

/* config() -> the app's initial configuration; the same table every time */
static int core_config(lua_State *L)
{
    lua_rawgetp(L, LUA_REGISTRYINDEX, &config_key);
    return 1;
}

/* mark_config_validated(valid): records the result of validating the configuration against a
 * schema */
static int core_mark_config_validated(lua_State *L)
{
    struct app *app = thread_app(L);
    /* The configuration is valid only if it matches every schema that the app has declared. */
    app->config_valid = (!app->declared || app->config_valid) && lua_toboolean(L, 1);
    app->declared = true;
    return 0;
}

/* mark_setting_missing(): records that the script accessed a missing setting */
static int core_mark_setting_missing(lua_State *L)
{
    thread_app(L)->missing_settings = true;
    return 0;
}

/* add_lint_warning(text): records a warning for `lint` and `apps deploy`; no effect on a node */
static int core_add_lint_warning(lua_State *L)
{
    struct app *app = thread_app(L);
    const char *text = luaL_checkstring(L, 1);
    if (app->lints_strictly) {
        buffer_add_format(&app->lint_warnings, "warning: %s\n", text);
    }
    return 0;
}

/* Returns the app's status field with this name, or else the first unused one, or NULL. */
static struct app_status_field *find_status_field(struct app *app, const char *name)
{
    for (size_t i = 0; i < APP_STATUS_FIELDS_MAX; i++) {
        struct app_status_field *field = &app->status_fields[i];
        if (field->name[0] == 0 || strcmp(field->name, name) == 0) {
            return field;
        }
    }
    return NULL;
}

/* publish_status(name, table): sets that field of the app in the node status */
static int core_publish_status(lua_State *L)
{
    const char *name = luaL_checkstring(L, 1);
    struct app_status_field *field = find_status_field(thread_app(L), name);
    luaL_argcheck(L, name[0] != 0 && strlen(name) < sizeof field->name, 1, "invalid name");
    if (field == NULL) {
        return luaL_argerror(L, 1, "too many fields");
    }
    struct buffer encoded = {0};
    struct errmsg errmsg = {0};
    luaL_checktype(L, 2, LUA_TTABLE);
    enum err err = value_encode(L, 2, VALUE_BYTES_MAX, &encoded, &errmsg);
    if (err == ERR_OK) {
        text_copy(field->name, sizeof field->name, name);
        slice_close(&field->value);
        field->value = slice_copy(buffer_bytes(&encoded));
    }
    buffer_close(&encoded);
    return err == ERR_OK ? 0 : luaL_error(L, "%s", errmsg.text);
}

/* declare_work(table): describes work of the app to a check of its main chunk. Does nothing in a
 * running node. */
static int core_declare_work(lua_State *L)
{
    struct script_declarations *work = thread_app(L)->host->options.work;
    luaL_checktype(L, 1, LUA_TTABLE);
    if (work == NULL || work->values.size > VALUE_BYTES_MAX) {
        return 0;
    }
    struct buffer encoded = {0};
    struct errmsg errmsg = {0};
    enum err err = value_encode(L, 1, VALUE_BYTES_MAX, &encoded, &errmsg);
    if (err == ERR_OK) {
        buffer_add_bytes(&work->values, buffer_bytes(&encoded));
        work->count++;
    }
    buffer_close(&encoded);
    return err == ERR_OK ? 0 : luaL_error(L, "%s", errmsg.text);
}

/* ---- generations ----------------------------------------------------------------------------- */

/* on_reload(fn | nil): the result of fn becomes mk.saved in the next generation */
static int core_on_reload(lua_State *L)
{
    if (!lua_isnil(L, 1)) {
        luaL_checktype(L, 1, LUA_TFUNCTION);
    }
    lua_settop(L, 1);
    lua_rawsetp(L, LUA_REGISTRYINDEX, &on_reload_key);
    return 0;
}

bool api_push_on_reload(lua_State *L)
{
    return lua_rawgetp(L, LUA_REGISTRYINDEX, &on_reload_key) == LUA_TFUNCTION;
}

/* on_reconfigure(fn, policy): fn(config) returns whether it applied the configuration, or raises
 * an error. policy is a string that describes fn to the app manager. */
static int core_on_reconfigure(lua_State *L)
{
    luaL_checktype(L, 1, LUA_TFUNCTION);
    size_t size;
    const char *policy = luaL_checklstring(L, 2, &size);
    struct app *app = thread_app(L);
    slice_close(&app->reconfigure_policy);
    app->reconfigure_policy = slice_copy(bytes_of(policy, size));
    lua_settop(L, 1);
    lua_rawsetp(L, LUA_REGISTRYINDEX, &on_reconfigure_key);
    return 0;
}

bool api_push_on_reconfigure(lua_State *L)
{
    return lua_rawgetp(L, LUA_REGISTRYINDEX, &on_reconfigure_key) == LUA_TFUNCTION;
}

/* on_end(fn): registers fn(cause) to run as a task when this generation ends; see api/lifecycle.lua */
static int core_on_end(lua_State *L)
{
    luaL_checktype(L, 1, LUA_TFUNCTION);
    lua_settop(L, 1);
    lua_rawsetp(L, LUA_REGISTRYINDEX, &on_end_key);
    return 0;
}

bool api_push_on_end(lua_State *L)
{
    return lua_rawgetp(L, LUA_REGISTRYINDEX, &on_end_key) == LUA_TFUNCTION;
}

/* saved() -> value saved by the previous generation, or nil */
static int core_saved(lua_State *L)
{
    lua_rawgetp(L, LUA_REGISTRYINDEX, &saved_key);
    return 1;
}

void api_set_saved(lua_State *L, struct bytes saved)
{
    struct errmsg errmsg = {0};
    if (value_decode(L, saved, NULL, &errmsg) != ERR_OK) {
        luaL_error(L, "%s", errmsg.text);
    }
    lua_rawsetp(L, LUA_REGISTRYINDEX, &saved_key);
}

/* ---- registration ---------------------------------------------------------------------------- */

void api_prepare(lua_State *L, struct bytes config)
{
    api_task_prepare(L);
    api_hook_prepare(L);
    api_lead_prepare(L);
    api_metrics_prepare(L);
    api_cluster_prepare(L);
    api_cron_prepare(L);
    api_exec_prepare(L);
    api_http_prepare(L);
    api_push_config(L, config);
    lua_rawsetp(L, LUA_REGISTRYINDEX, &config_key);
}

/* array(table?) -> table: see value_array() */
static int core_array(lua_State *L)
{
    return value_array(L);
}

void api_node_add(lua_State *L)
{
    static const luaL_Reg functions[] = {
        {"request", core_request},
        {"request_records", core_request_records},
        {"decode_records", api_decode_records},
        {"decode_stored", api_decode_stored},
        {"runs_as_user", core_runs_as_user},
        {"runs_for_operator", core_runs_for_operator},
        {"notify", core_notify},
        {"emit_on_failure", core_emit_on_failure},
        {"observe_lease", core_observe_lease},
        {"users_generation", core_users_generation},
        {"status", core_status},
        {"position", core_position},
        {"is_leader", core_is_leader},
        {"is_node_stopping", core_is_node_stopping},
        {"info", core_info},
        {"is_root", core_is_root},
        {"running_binary", core_running_binary},
        {"outage_ms", core_outage_ms},
        {"now_ms", core_now_ms},
        {"wall_ms", core_wall_ms},
        {"clock_error_ms", core_clock_error_ms},
        {"clock_dispute", core_clock_dispute},
        {"median_wall_ms", core_median_wall_ms},
        {"cluster_time_ms", core_cluster_time_ms},
        {"config", core_config},
        {"mark_config_validated", core_mark_config_validated},
        {"mark_setting_missing", core_mark_setting_missing},
        {"add_lint_warning", core_add_lint_warning},
        {"on_reload", core_on_reload},
        {"declare_work", core_declare_work},
        {"on_reconfigure", core_on_reconfigure},
        {"publish_status", core_publish_status},
        {"on_end", core_on_end},
        {"saved", core_saved},
        {"array", core_array},
        {NULL, NULL},
    };
    luaL_setfuncs(L, functions, 0);
    value_push_null(L);
    lua_setfield(L, -2, "null");
}

int api_core_open(lua_State *L)
{
    lua_newtable(L);
    api_spawn_add(L);
    api_task_add(L);
    api_task_observer_add(L);
    api_changes_add(L);
    api_hook_add(L);
    api_lead_add(L);
    api_metrics_add(L);
    modules_add_bindings(L);
    api_node_add(L);
    api_log_add(L);
    api_cluster_add(L);
    api_cron_add(L);
    api_crypto_add(L);
    api_encoding_add(L);
    api_exec_add(L);
    api_fs_add(L);
    api_http_add(L);
    api_net_add(L);
    api_span_add(L);
    api_health_open(L);
    lua_setfield(L, -2, "health");
    api_json_open(L);
    lua_setfield(L, -2, "json");
    api_msgpack_open(L);
    lua_setfield(L, -2, "msgpack");
    return 1;
}
