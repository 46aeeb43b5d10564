#include "scenario/search.h"

#include <lauxlib.h>
#include <lualib.h>
#include <stdlib.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "lua/embed.h"
#include "lua/value.h"
#include "scenario/jobs.h"

/* The runs of one seed; see branches.h. */
struct trunk {
    struct scenario_run run;
    struct branches branches; /* in the order of the batch */
};

/* Runs that execute in parallel. Their schedules are borrowed from a Lua table. A run is either a
 * branch of the trunk for its seed, or a "single", which has its own process from the start. Each
 * array has room for `count` elements. */
struct batch {
    const struct search_options *options;
    uint64_t count;
    struct scenario_run *runs;
    struct scenario_result *results;
    bool *has_result; /* false for the runs that an interrupt has ended or prevented */
    struct trunk *trunks;
    uint64_t trunks_count;
    uint64_t *singles; /* indexes into runs */
    uint64_t singles_count;
};

/* ---- batches --------------------------------------------------------------------------------- */

static int run_single(void *ctx, uint64_t number, int pipe_end)
{
    const struct batch *b = ctx;
    return scenario_run_as_job(&b->runs[b->singles[number]], pipe_end);
}

static bool on_single_finished(void *ctx, const struct jobs_result *end)
{
    if (end->is_interrupted) {
        return false;
    }
    struct batch *b = ctx;
    const uint64_t i = b->singles[end->number];
    b->has_result[i] = true;
    scenario_result_of_job(&b->runs[i], end, b->options->limit_ms, &b->results[i]);
    b->options->on_run(b->options->ctx, &b->results[i], end->duration_us);
    return true;
}

/* Adds a run to the trunk for its seed or, if there is none, to the first unused trunk. */
static void add_to_trunk(struct batch *b, const struct scenario_run *run)
{
    struct trunk *t = b->trunks;
    while (t->branches.count > 0 && t->run.seed != run->seed) {
        t++;
    }
    if (t->branches.count == 0) {
        b->trunks_count++;
    }
    t->run = *run;
    t->run.branches = &t->branches;
    branches_add(&t->branches, run->schedule);
    /* The trunks share the jobs in proportion to their branches, rounded up. */
    t->branches.children_max =
        (uint32_t)(((uint64_t)t->branches.count * b->options->jobs + b->count - 1) / b->count);
}

static int run_trunk(void *ctx, uint64_t number, int pipe_end)
{
    struct trunk *t = &((struct batch *)ctx)->trunks[number];
    t->branches.result_pipe = pipe_end;
    int exit_code = scenario_run_as_job(&t->run, pipe_end);
    branches_wait(&t->branches);
    return exit_code;
}

/* A run has no result if its faults were never due, or if a process crashed or timed out. Repeating
 * it alone yields the result or the diagnosis. */
static bool on_trunk_finished(void *ctx, const struct jobs_result *end)
{
    struct batch *b = ctx;
    const struct trunk *t = &b->trunks[end->number];
    /* The children are not timed, so each is assigned an equal share of the trunk's processes. */
    const uint64_t duration_us = end->duration_us * t->branches.children_max / t->branches.count;
    struct buffer encoded = {0};
    for (uint32_t i = 0, branch = 0; i < b->count; i++) {
        if (b->runs[i].seed != t->run.seed) {
            continue;
        }
        buffer_clear(&encoded);
        branches_read_result(&t->branches, branch++, &encoded);
        /* The exit status of the child is unknown. After a crash, its output fails to decode. */
        const struct jobs_result child = {.result = buffer_bytes(&encoded)};
        b->has_result[i] = scenario_result_of_job(&b->runs[i], &child, 0, &b->results[i]);
        if (b->has_result[i]) {
            b->options->on_run(b->options->ctx, &b->results[i], duration_us);
        } else {
            scenario_result_close(&b->results[i]);
            b->singles[b->singles_count++] = i;
        }
    }
    buffer_close(&encoded);
    return true;
}

/* How the runs of a batch are executed. */
enum batch_mode {
    BATCH_SINGLES,
    BATCH_BRANCHES, /* the runs of each seed branch from one trunk */
};

static enum err run_batch(struct batch *b, enum batch_mode mode, struct errmsg *errmsg)
{
    for (uint64_t i = 0; i < b->count; i++) {
        if (mode == BATCH_BRANCHES) {
            add_to_trunk(b, &b->runs[i]);
        } else {
            b->singles[b->singles_count++] = i;
        }
    }
    struct jobs_options jobs = {.jobs = b->options->jobs,
                                .count = b->trunks_count,
                                .limit_ms = b->options->limit_ms,
                                .work = run_trunk,
                                .on_finish = on_trunk_finished,
                                .ctx = b};
    enum err err = jobs_run(&jobs, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    /* The singles come last, because on_trunk_finished() adds to them. */
    jobs.count = b->singles_count;
    jobs.work = run_single;
    jobs.on_finish = on_single_finished;
    return jobs_run(&jobs, errmsg);
}

static void batch_close(struct batch *b)
{
    for (uint64_t i = 0; i < b->count; i++) {
        scenario_result_close(&b->results[i]);
        branches_close(&b->trunks[i].branches);
    }
    free(b->singles);
    free(b->trunks);
    free(b->has_result);
    free(b->results);
    free(b->runs);
}

/* Initializes a batch from the list of {seed, schedule} at an absolute index. [-0, +0, m] */
static void read_batch(lua_State *L, int list, const struct search_options *o, struct batch *out)
{
    *out = (struct batch){.options = o, .count = lua_rawlen(L, list)};
    /* The extra element avoids allocations of size 0 for an empty list. */
    out->runs = alloc_zeroed(out->count + 1, sizeof *out->runs);
    out->results = alloc_zeroed(out->count + 1, sizeof *out->results);
    out->has_result = alloc_zeroed(out->count + 1, sizeof *out->has_result);
    out->trunks = alloc_zeroed(out->count + 1, sizeof *out->trunks);
    out->singles = alloc_zeroed(out->count + 1, sizeof *out->singles);
    for (uint64_t i = 0; i < out->count; i++) {
        out->runs[i] = o->run;
        out->runs[i].is_search = true;
        lua_rawgeti(L, list, (lua_Integer)i + 1);
        lua_getfield(L, -1, "seed");
        out->runs[i].seed = (uint64_t)lua_tointeger(L, -1);
        lua_getfield(L, -2, "schedule");
        out->runs[i].schedule = lua_tostring(L, -1);
        lua_pop(L, 3);
    }
}

/* Executes the list of {seed, schedule} at an absolute index. The caller must close *out. On
 * failure, pushes a message and returns false instead. [-0, +0 or +1, m] */
static bool execute_batch(lua_State *L, int list, enum batch_mode mode,
                          const struct search_options *o, struct batch *out)
{
    read_batch(L, list, o, out);
    struct errmsg errmsg = {""};
    if (run_batch(out, mode, &errmsg) != ERR_OK) {
        batch_close(out);
        lua_pushstring(L, errmsg.text);
        return false;
    }
    return true;
}

/* ---- the runner table of explore/search.lua -------------------------------------------------- */

static const struct search_options *get_options(lua_State *L)
{
    return lua_touserdata(L, lua_upvalueindex(1));
}

/* Sets the field `report` of the table on top, unless the test never explored. [-0, +0, m] */
static void set_report_field(lua_State *L, struct bytes report)
{
    struct errmsg ignored;
    if (report.size > 0 && value_decode(L, report, NULL, &ignored) == ERR_OK) {
        lua_setfield(L, -2, "report");
    }
}

/* [-0, +1, m] */
static void push_result(lua_State *L, struct scenario_result *result)
{
    lua_newtable(L);
    lua_pushboolean(L, result->outcome == SCENARIO_FAILED);
    lua_setfield(L, -2, "has_failed");
    lua_pushstring(L, buffer_text(&result->where));
    lua_setfield(L, -2, "where");
    lua_pushstring(L, buffer_text(&result->message));
    lua_setfield(L, -2, "message");
    lua_pushstring(L, buffer_text(&result->faults));
    lua_setfield(L, -2, "faults");
    set_report_field(L, buffer_bytes(&result->exploration));
}

/* execute(requests, shares_prefix) -> results */
static int runner_execute(lua_State *L)
{
    struct batch batch;
    const enum batch_mode mode = lua_toboolean(L, 2) ? BATCH_BRANCHES : BATCH_SINGLES;
    if (!execute_batch(L, 1, mode, get_options(L), &batch)) {
        return lua_error(L);
    }
    lua_newtable(L);
    for (uint64_t i = 0; i < batch.count; i++) {
        if (batch.has_result[i]) {
            push_result(L, &batch.results[i]);
            lua_rawseti(L, -2, (lua_Integer)i + 1);
        }
    }
    batch_close(&batch);
    return 1;
}

/* progress(text) */
static int runner_progress(lua_State *L)
{
    get_options(L)->on_progress(get_options(L)->ctx, luaL_checkstring(L, 1));
    return 0;
}

/* Pushes the runner table. options is the index of a light userdata. [-0, +1, m] */
static void push_runner(lua_State *L, int options)
{
    static const luaL_Reg functions[] = {
        {"execute", runner_execute}, {"progress", runner_progress}, {NULL, NULL}};
    const struct search_options *o = lua_touserdata(L, options);
    lua_newtable(L);
    lua_pushvalue(L, options);
    luaL_setfuncs(L, functions, 1);
    lua_pushinteger(L, (lua_Integer)o->run.seed);
    lua_setfield(L, -2, "first_seed");
    lua_pushinteger(L, (lua_Integer)o->seeds);
    lua_setfield(L, -2, "seeds");
    lua_pushinteger(L, (lua_Integer)o->scale);
    lua_setfield(L, -2, "scale");
    if (o->runs_max > 0) {
        lua_pushinteger(L, (lua_Integer)o->runs_max);
        lua_setfield(L, -2, "runs_max");
    }
    set_report_field(L, o->report);
}

/* ---- the search ------------------------------------------------------------------------------ */

/* Replaces `require`. The modules of the search have no state, so they need not be cached. */
static int require_embedded(lua_State *L)
{
    const char *name =
        lua_pushfstring(L, "@%s.lua", luaL_gsub(L, luaL_checkstring(L, 1), ".", "/"));
    struct bytes source = embed_find(name + 1); /* The "@" belongs only to the chunk name. */
    ASSERT(source.data != NULL);
    if (luaL_loadbuffer(L, (const char *)source.data, source.size, name) != LUA_OK) {
        return lua_error(L);
    }
    lua_call(L, 0, 1);
    return 1;
}

/* Appends a string field of the table on top. [-0, +0, m] */
static void copy_field(lua_State *L, const char *name, struct buffer *out)
{
    lua_getfield(L, -1, name);
    buffer_add_format(out, "%s", lua_tostring(L, -1));
    lua_pop(L, 1);
}

/* Fills in result i from its summary in the list of failures on top of the stack. [-0, +0, m] */
static void recall_failure(lua_State *L, struct batch *b, uint64_t i)
{
    struct scenario_result *result = &b->results[i];
    *result = (struct scenario_result){.outcome = SCENARIO_FAILED, .seed = b->runs[i].seed};
    lua_rawgeti(L, -1, (lua_Integer)i + 1);
    copy_field(L, "schedule", &result->schedule);
    lua_getfield(L, -1, "failure");
    copy_field(L, "where", &result->where);
    copy_field(L, "message", &result->message);
    copy_field(L, "faults", &result->faults);
    lua_pop(L, 2);
}

/* Reports the list of failures on top of the stack. The search keeps only a summary of each, so they
 * run again. They run alone, as they do for a user who replays them. [-0, +0, e] */
static void report_failures(lua_State *L, const struct search_options *o)
{
    struct batch batch;
    if (!execute_batch(L, lua_gettop(L), BATCH_SINGLES, o, &batch)) {
        lua_error(L);
        return;
    }
    for (uint64_t i = 0; i < batch.count; i++) {
        struct scenario_result *result = &batch.results[i];
        if (!batch.has_result[i]) { /* An interrupt has prevented the repetition. */
            recall_failure(L, &batch, i);
        } else if (result->outcome != SCENARIO_FAILED) {
            result->outcome = SCENARIO_FAILED;
            buffer_add_format(&result->message,
                              "this schedule failed once and then passed; a script or module may "
                              "have changed during the search, or the host may be overloaded");
        }
        o->on_failure(o->ctx, result);
        *result = (struct scenario_result){0}; /* The callback has taken the buffers. */
    }
    batch_close(&batch);
}

/* search(options) -> summary */
static int search(lua_State *L)
{
    const struct search_options *o = lua_touserdata(L, 1);
    luaL_openlibs(L);
    value_open(L);
    lua_register(L, "require", require_embedded);
    lua_pushcfunction(L, require_embedded);
    lua_pushliteral(L, "moonkeeper.test.explore.search");
    lua_call(L, 1, 1);
    push_runner(L, 1);
    lua_call(L, 1, 3); /* summary, failures, and a message if the search is inconclusive */
    if (!lua_isnil(L, -1)) {
        struct scenario_result inconclusive = {.outcome = SCENARIO_FAILED, .seed = o->run.seed};
        buffer_add_format(&inconclusive.message, "%s", lua_tostring(L, -1));
        o->on_failure(o->ctx, &inconclusive);
    }
    lua_pop(L, 1);

    report_failures(L, o);
    lua_pop(L, 1);
    return 1;
}

enum err search_run(const struct search_options *options, struct buffer *summary,
                    struct errmsg *errmsg)
{
    struct search_options o = *options;
    jobs_warm_caches(); /* The batches of a search can be small. */
    lua_State *L = luaL_newstate();
    ASSERT(L != NULL);
    lua_pushcfunction(L, search);
    lua_pushlightuserdata(L, &o);
    enum err err = ERR_OK;
    if (lua_pcall(L, 1, 1, 0) == LUA_OK) {
        buffer_add_format(summary, "%s", lua_tostring(L, -1));
    } else {
        err = err_format(errmsg, ERR_IO, "cannot explore: %s", lua_tostring(L, -1));
    }
    lua_close(L);
    return err;
}
