/* moonkeeper.core: script-defined metrics, exported at /metrics. */
#include <lauxlib.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "script/api/api.h"
#include "script/core/metric.h"
#include "script/core/report.h"
#include "script/core/thread.h"
#include "script/tasks/task.h"

static const char *const types[] = {[METRICS_COUNTER] = "moonkeeper.counter",
                                    [METRICS_GAUGE] = "moonkeeper.gauge",
                                    [METRICS_HISTOGRAM] = "moonkeeper.histogram"};

/* Default histogram buckets, suitable for durations in seconds. */
static const double default_bounds[] = {0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10};

/* ---- argument parsing ------------------------------------------------------------------------ */

static int compare_labels(const void *a, const void *b)
{
    return strcmp(((const struct metrics_label *)a)->name, ((const struct metrics_label *)b)->name);
}

/* Returns the string at index. Raises an error if it contains a NUL byte. */
static const char *label_text(lua_State *L, int index)
{
    size_t size;
    const char *text = lua_tolstring(L, index, &size);
    if (strlen(text) != size) {
        luaL_error(L, "label must not contain NUL bytes");
    }
    return text;
}

/* Reads the optional label table at index. Values are converted to strings and left on the stack to
 * keep them alive. */
static uint32_t push_labels(lua_State *L, int index, struct metrics_label *out)
{
    uint32_t count = 0;
    if (lua_isnoneornil(L, index)) {
        return 0;
    }
    luaL_checktype(L, index, LUA_TTABLE);
    luaL_checkstack(L, METRIC_LABELS_MAX + 4, NULL);
    lua_pushnil(L);
    while (lua_next(L, index) != 0) {
        int type = lua_type(L, -1);
        luaL_argcheck(L, lua_type(L, -2) == LUA_TSTRING, index,
                      "labels must be a table { name = value }");
        luaL_argcheck(L, type == LUA_TSTRING || type == LUA_TNUMBER || type == LUA_TBOOLEAN, index,
                      "label value must be a string, number or boolean");
        luaL_argcheck(L, count < METRIC_LABELS_MAX, index,
                      lua_pushfstring(L, "too many labels (limit is %d)", METRIC_LABELS_MAX));
        luaL_tolstring(L, -1, NULL);
        out[count++] =
            (struct metrics_label){.name = label_text(L, -3), .value = label_text(L, -1)};
        /* Drop the value, and leave its text below the key, which lua_next() needs on top. */
        lua_replace(L, -2); /* key, text */
        lua_pushvalue(L, -2);
        lua_remove(L, -3); /* text, key */
    }
    qsort(out, count, sizeof *out, compare_labels);
    return count;
}

/* Reads the buckets option from the table at index. */
static uint32_t read_bounds(lua_State *L, int index, double *out)
{
    if (!lua_istable(L, index) || lua_getfield(L, index, "buckets") == LUA_TNIL) {
        memcpy(out, default_bounds, sizeof default_bounds);
        return sizeof default_bounds / sizeof default_bounds[0];
    }
    luaL_argcheck(L, lua_istable(L, -1), index, "option buckets must be a list of numbers");
    lua_Integer count = luaL_len(L, -1);
    luaL_argcheck(
        L, count >= 1 && count <= METRIC_BOUNDS_MAX, index,
        lua_pushfstring(L, "option buckets must contain 1 to %d numbers", METRIC_BOUNDS_MAX));
    for (lua_Integer i = 0; i < count; i++) {
        lua_rawgeti(L, -1, i + 1);
        int is_number;
        out[i] = lua_tonumberx(L, -1, &is_number);
        luaL_argcheck(L, is_number && isfinite(out[i]) && (i == 0 || out[i] > out[i - 1]), index,
                      "option buckets must be a list of ascending numbers");
        lua_pop(L, 1);
    }
    return (uint32_t)count;
}

/* Checks the names of the options at index, and returns the help text. Stack: [-0, +0 or +1]. */
static const char *read_help(lua_State *L, int index)
{
    static const char *const known[] = {"help", "buckets", NULL};
    api_check_options(L, index, known);
    if (lua_isnoneornil(L, index) || lua_getfield(L, index, "help") == LUA_TNIL) {
        return "Script-defined metric.";
    }
    luaL_argcheck(L, lua_type(L, -1) == LUA_TSTRING, index, "option help must be a string");
    return lua_tostring(L, -1);
}

/* ---- opening --------------------------------------------------------------------------------- */

/* Returns the holder of the gauges that the current task opens: the leadership or the singleton whose
 * end makes them lapse. A task that becomes a holder is marked as having gauges. */
static uint64_t choose_holder(lua_State *L)
{
    for (struct task *task = thread_app(L)->host->current; task != NULL; task = task->parent) {
        if (task->lead != NULL) {
            return METRIC_LEADER;
        }
        if (task->holds_gauges) {
            task->has_gauges = true;
            return task->id;
        }
    }
    return METRIC_NO_HOLDER;
}

static int open_metric(lua_State *L, enum metrics_kind kind, uint64_t holder)
{
    struct metrics_label labels[METRIC_LABELS_MAX];
    double bounds[METRIC_BOUNDS_MAX];
    struct metric_spec spec = {.kind = kind,
                               .name = luaL_checkstring(L, 1),
                               .labels = labels,
                               .bounds = bounds,
                               .holder = holder};
    lua_settop(L, 3);
    spec.help = read_help(L, 3);
    if (kind == METRICS_HISTOGRAM) {
        spec.bounds_count = read_bounds(L, 3, bounds);
    }
    spec.labels_count = push_labels(L, 2, labels);
    struct metric **handle = lua_newuserdatauv(L, sizeof(struct metric *), 0);
    *handle = NULL;
    luaL_setmetatable(L, types[kind]);
    struct errmsg errmsg = {""};
    if (metric_open(thread_app(L), &spec, handle, &errmsg) != ERR_OK) {
        return report_usage_error(L, errmsg.text);
    }
    return 1;
}

/* metrics.counter(name, labels?, {help}?) -> Counter */
static int core_counter(lua_State *L)
{
    return open_metric(L, METRICS_COUNTER, METRIC_NO_HOLDER);
}

/* metrics.gauge(name, labels?, {help}?) -> Gauge */
static int core_gauge(lua_State *L)
{
    return open_metric(L, METRICS_GAUGE, choose_holder(L));
}

/* app_gauge(name, labels?, {help}?) -> a Gauge that outlasts the work of the current task */
static int core_app_gauge(lua_State *L)
{
    return open_metric(L, METRICS_GAUGE, METRIC_NO_HOLDER);
}

/* hold_gauges(): makes the current task the holder of the gauges that it or its descendants open */
static int core_hold_gauges(lua_State *L)
{
    thread_app(L)->host->current->holds_gauges = true;
    return 0;
}

/* metrics.histogram(name, labels?, {help, buckets}?) -> Histogram */
static int core_histogram(lua_State *L)
{
    return open_metric(L, METRICS_HISTOGRAM, METRIC_NO_HOLDER);
}

/* ---- values ---------------------------------------------------------------------------------- */

static struct metric *check_metric(lua_State *L, enum metrics_kind kind)
{
    struct metric **handle = luaL_checkudata(L, 1, types[kind]);
    luaL_argcheck(L, *handle != NULL, 1, "metric is not initialized");
    return *handle;
}

/* Returns the series of a gauge for an update. A series lapses when its holder ends, but the script
 * may keep the handle for its next tenure. An update under a new holder therefore opens it again. */
static struct metric *check_gauge(lua_State *L)
{
    struct metric *m = check_metric(L, METRICS_GAUGE);
    const uint64_t holder = metric_has_lapsed(m) ? choose_holder(L) : METRIC_NO_HOLDER;
    struct metric **handle = lua_touserdata(L, 1);
    struct errmsg errmsg = {""};
    if (holder != METRIC_NO_HOLDER &&
        metric_reopen(thread_app(L), holder, handle, &errmsg) != ERR_OK) {
        luaL_error(L, "%s", errmsg.text);
    }
    return *handle;
}

/* Counter:add(n?) */
static int counter_add(lua_State *L)
{
    struct metric *m = check_metric(L, METRICS_COUNTER);
    lua_Number n = luaL_optnumber(L, 2, 1);
    luaL_argcheck(L, n >= 0, 2, "counter increment must not be negative");
    metric_add(m, n);
    return 0;
}

/* Counter:set(total) */
static int counter_set(lua_State *L)
{
    struct metric *m = check_metric(L, METRICS_COUNTER);
    lua_Number total = luaL_checknumber(L, 2);
    luaL_argcheck(L, total >= 0, 2, "counter must not be negative");
    metric_set(m, total);
    return 0;
}

/* Gauge:add(n) */
static int gauge_add(lua_State *L)
{
    metric_add(check_gauge(L), luaL_checknumber(L, 2));
    return 0;
}

/* Gauge:set(n) */
static int gauge_set(lua_State *L)
{
    metric_set(check_gauge(L), luaL_checknumber(L, 2));
    return 0;
}

/* Histogram:observe(n) */
static int histogram_observe(lua_State *L)
{
    metric_observe(check_metric(L, METRICS_HISTOGRAM), luaL_checknumber(L, 2));
    return 0;
}

/* Metric:remove(). The upvalue is the metric's kind. */
static int remove_series(lua_State *L)
{
    const enum metrics_kind kind = (enum metrics_kind)lua_tointeger(L, lua_upvalueindex(1));
    metric_remove(thread_app(L), check_metric(L, kind));
    return 0;
}

static int metric_gc(lua_State *L)
{
    struct metric **handle = lua_touserdata(L, 1);
    if (*handle != NULL) {
        metric_release(*handle);
        *handle = NULL;
    }
    return 0;
}

/* ---- registration ---------------------------------------------------------------------------- */

void api_metrics_prepare(lua_State *L)
{
    /* Each row has room for a zeroed entry, which terminates it. */
    static const luaL_Reg methods[][3] = {
        [METRICS_COUNTER] = {{"add", counter_add}, {"set", counter_set}},
        [METRICS_GAUGE] = {{"add", gauge_add}, {"set", gauge_set}},
        [METRICS_HISTOGRAM] = {{"observe", histogram_observe}},
    };
    for (int kind = METRICS_COUNTER; kind <= METRICS_HISTOGRAM; kind++) {
        luaL_newmetatable(L, types[kind]);
        lua_pushcfunction(L, metric_gc);
        lua_setfield(L, -2, "__gc");
        lua_pushliteral(L, "metric");
        lua_setfield(L, -2, "__metatable");
        lua_newtable(L);
        luaL_setfuncs(L, methods[kind], 0);
        lua_pushinteger(L, kind);
        lua_pushcclosure(L, remove_series, 1);
        lua_setfield(L, -2, "remove");
        lua_setfield(L, -2, "__index");
        lua_pop(L, 1);
    }
}

void api_metrics_add(lua_State *L)
{
    static const luaL_Reg functions[] = {
        {"counter", core_counter},
        {"gauge", core_gauge},
        {"histogram", core_histogram},
        {NULL, NULL},
    };
    lua_newtable(L);
    luaL_setfuncs(L, functions, 0);
    lua_setfield(L, -2, "metrics");
    static const luaL_Reg private_functions[] = {
        {"app_gauge", core_app_gauge},
        {"hold_gauges", core_hold_gauges},
        {NULL, NULL},
    };
    luaL_setfuncs(L, private_functions, 0);
}
