#include "machine/machine.h"

#include <inttypes.h>
#include <lauxlib.h>
#include <stdio.h>
#include <string.h>

#include "base/assert.h"
#include "base/min.h"
#include "lua/value.h"
#include "machine/inspect.h"
#include "machine/internal.h"
#include "machine/maintenance.h"
#include "wire/map.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum {
    RESULT_BYTES_MAX = 4 * 1024 * 1024,
    /* About 1 ms. The leader polls every state machine after each batch of entries. */
    WAKE_INSTRUCTIONS_MAX = 100000,
    UNTRUSTED_TXN_INSTRUCTIONS_MAX = 400000, /* about 20 ms */
    /* Large arguments receive extra budget to cover decoding and storing them. The allowance of an
     * untrusted transaction is just enough to store the largest value. */
    ARGUMENT_BYTES_PER_INSTRUCTION = 2,
    UNTRUSTED_TXN_BYTES_PER_INSTRUCTION = 3,
    SHOWN_NAME_BYTES_MAX = 64,         /* longer names are cut in error messages */
    MACHINE_ERROR_CLUSTER_VERSION = 4, /* distinguishes ERR_MACHINE_ERROR from ERR_REJECTED */
    QUOTA_BYTES_CLUSTER_VERSION = 5,   /* adds meta.quota_bytes */
};

/* Execution state of a command or query. */
struct invocation {
    struct machines *m;
    struct machine *machine;
    int functions_ref; /* the machine's apply_ref or query_ref */
    const char *kind;  /* "command" or "query" */
    struct bytes name;
    struct reader arguments;
    uint64_t instructions_max; /* 0: the replicated limit plus an allowance for the arguments */
    bool is_bounded;           /* see struct machine_call */
    struct buffer *result;
    struct errmsg *errmsg;
    /* Set only for commands. */
    size_t result_start;   /* size of `result` before the command */
    uint64_t before_bytes; /* state_charged_bytes() before the command */
};

/* Pushes the table of functions, and above it the requested one. Errors: NOT_FOUND. */
static enum err push_function(lua_State *L, const struct invocation *in)
{
    lua_rawgeti(L, LUA_REGISTRYINDEX, in->functions_ref);
    lua_pushlstring(L, (const char *)in->name.data, in->name.size);
    if (!lua_istable(L, -2) || lua_rawget(L, -2) != LUA_TFUNCTION) {
        return err_format(in->errmsg, ERR_NOT_FOUND, "state machine %s has no %s \"%.*s\"",
                          in->machine->info.name, in->kind,
                          (int)min_u64(in->name.size, SHOWN_NAME_BYTES_MAX),
                          (const char *)in->name.data);
    }
    return ERR_OK;
}

static enum err push_arguments(lua_State *L, struct invocation *in)
{
    struct value_limits limits = machine_argument_limits(&in->m->run);
    if (reader_left(&in->arguments) == 0) {
        lua_pushnil(L);
        return ERR_OK;
    }
    machine_charge_bytes(L, reader_left(&in->arguments));
    size_t memory_bytes = 0;
    enum err e = value_read(L, &in->arguments, &limits, &memory_bytes);
    if (e == ERR_TOO_LARGE) {
        return err_format(
            in->errmsg, e,
            "arguments exceed the memory limit or have too many colliding numeric keys");
    }
    if (e != ERR_OK || reader_end(&in->arguments) != ERR_OK) {
        return err_format(in->errmsg, ERR_INVALID, "the arguments are malformed");
    }
    return ERR_OK;
}

static enum err write_result(lua_State *L, const struct invocation *in)
{
    struct errmsg reason = {.text = ""};
    struct value_writer w = {
        .L = L,
        .out = in->result,
        .end_bytes_max = in->result->size + RESULT_BYTES_MAX,
        .errmsg = &reason,
        .meter = &in->m->run.meter,
        .userdata = st_write,
    };
    enum err e = value_write(&w, -1);
    if (e == ERR_OK) {
        return ERR_OK;
    }
    return err_format(in->errmsg, ERR_REJECTED, "invalid %s result: %s%s%s%s", in->kind,
                      reason.text, w.where[0] != 0 ? " (at " : "", w.where,
                      w.where[0] != 0 ? ")" : "");
}

static enum err invoke(lua_State *L, void *ctx)
{
    struct invocation *in = ctx;
    enum err e = push_function(L, in);
    if (e != ERR_OK) {
        return e;
    }
    machine_push_st(L, in->machine);
    e = push_arguments(L, in);
    if (e != ERR_OK) {
        return e;
    }
    lua_rawgeti(L, LUA_REGISTRYINDEX, in->m->meta_ref);
    machine_call_function(L, 3);
    return write_result(L, in);
}

/* Returns true if an invocation that ended with ERR_REJECTED must report ERR_MACHINE_ERROR instead;
 * see machines_apply(). */
static bool has_failed_by_mistake(const struct invocation *in)
{
    const struct machine_run *run = &in->m->run;
    const bool is_deliberate = run->is_rejecting && !run->meter.exhausted;
    return !in->machine->is_bundled && !is_deliberate &&
           machines_cluster_version(in->m->state) >= MACHINE_ERROR_CLUSTER_VERSION;
}

/* Calls the Lua function and appends exactly one value: its result, its error table, or nil. */
static enum err run_function(struct invocation *in)
{
    size_t start = in->result->size;
    uint64_t instructions_max = in->instructions_max;
    if (instructions_max == 0) {
        instructions_max =
            in->m->instructions_max + reader_left(&in->arguments) / ARGUMENT_BYTES_PER_INSTRUCTION;
    }
    struct machine_call call = {.body = invoke,
                                .ctx = in,
                                .instructions_max = instructions_max,
                                .is_bounded = in->is_bounded,
                                .result = in->result,
                                .errmsg = in->errmsg};
    enum err e = machine_run(in->m, in->machine, &call);
    if (e != ERR_OK && in->result->size == start) {
        write_nil(in->result);
    }
    return e == ERR_REJECTED && has_failed_by_mistake(in) ? ERR_MACHINE_ERROR : e;
}

/* Parses a command, which is [name] or [name, arguments]. Errors: INVALID. */
static enum err read_payload(struct invocation *in, struct bytes payload)
{
    struct reader r = reader_of(payload);
    uint32_t count = read_array(&r);
    in->name = read_str(&r, SIZE_MAX);
    bool has_arguments = reader_left(&r) > 0;
    if (r.err != ERR_OK || count != (has_arguments ? 2 : 1)) {
        return err_format(in->errmsg, ERR_INVALID,
                          "command must be a MessagePack array [name, arguments]");
    }
    in->arguments = r;
    return ERR_OK;
}

/* Sets in->machine. Errors: NOT_FOUND. */
static enum err find_machine(struct invocation *in, struct bytes name)
{
    in->machine = machine_find(in->m, name);
    if (in->machine == NULL) {
        return err_format(in->errmsg, ERR_NOT_FOUND, "unknown state machine \"%.*s\"",
                          (int)min_u64(name.size, SHOWN_NAME_BYTES_MAX), (const char *)name.data);
    }
    return ERR_OK;
}

static struct machine_kv_call make_kv_call(const struct invocation *in, uint64_t index)
{
    const struct reader *r = &in->arguments;
    return (struct machine_kv_call){.state = in->m->state,
                                    .subscriptions = &in->m->subscriptions,
                                    .index = index,
                                    .name = in->name,
                                    .args = bytes_of(r->at, reader_left(r))};
}

uint64_t machines_refused_bytes(const struct machines *m)
{
    return m->refused_bytes;
}

void machines_forget_refusal(struct machines *m)
{
    m->refused_bytes = 0;
}

enum err machine_check_quota(struct machines *m, const struct machine_quota *quota,
                             uint64_t before_bytes, struct errmsg *errmsg)
{
    uint64_t after_bytes = state_charged_bytes(m->state);
    if (quota == NULL || after_bytes <= before_bytes || m->run.quota_class == QUOTA_EXEMPT) {
        return ERR_OK;
    }
    bool uses_reserve = m->run.quota_class == QUOTA_RESERVE;
    if (after_bytes <= (uses_reserve ? quota->reserve_limit_bytes : quota->limit_bytes)) {
        return ERR_OK;
    }
    m->refused_bytes = after_bytes - before_bytes;
    return err_format(errmsg, ERR_QUOTA_EXCEEDED,
                      "cannot grow the state: the quota of %" PRIu64 " bytes is exhausted. "
                      "Delete data or run \"moonkeeper quota set SIZE\"",
                      quota->limit_bytes);
}

/* Subscriptions apply to any state machine with this name. The fast path also requires that its
 * source be the built-in one (is_builtin_kv). */
static bool is_kv(const struct machine *machine)
{
    return strcmp(machine->info.name, "kv") == 0;
}

/* Checks the quota and records the changes of a successful command for subscribers. On failure,
 * replaces the command's result with nil. Errors: QUOTA_EXCEEDED (the caller must roll back). */
static enum err finish_command(const struct invocation *in, const struct machine_command *command)
{
    struct machines *m = in->m;
    enum err e = machine_check_quota(m, command->quota, in->before_bytes, in->errmsg);
    if (e == ERR_OK && is_kv(in->machine)) {
        const struct subscriptions_write write = {
            .command = command,
            .uses_reserve = m->run.quota_class != QUOTA_NORMAL,
            .before_bytes = in->before_bytes,
            .refused_bytes = &m->refused_bytes,
        };
        e = subscriptions_capture(&m->subscriptions, &write, in->errmsg);
    }
    if (e != ERR_OK) {
        in->result->size = in->result_start;
        write_nil(in->result);
    }
    return e;
}

/* Applies a kv command in C. Returns false, with no effect, if it must run in Lua. */
static bool try_fast_path(const struct invocation *in, const struct machine_command *command,
                          enum err *outcome)
{
    struct machines *m = in->m;
    struct machine_kv_call call = make_kv_call(in, command->at.index);
    call.limit_bytes = command->quota != NULL ? command->quota->limit_bytes : UINT64_MAX;
    call.version = in->machine->info.version;
    call.cluster_time_ms = command->at.cluster_time_ms;
    call.user = command->user;
    struct machine_kv_effects effects;
    if (!in->machine->is_builtin_kv || !machine_kv_apply(&m->kv, &call, in->result, &effects)) {
        return false;
    }
    m->spent = 0;
    *outcome = ERR_OK;
    if (effects.is_subscribed) {
        m->run.quota_class = effects.uses_reserve ? QUOTA_RESERVE : QUOTA_NORMAL;
        *outcome = finish_command(in, command);
        if (*outcome != ERR_OK) {
            state_rollback(m->state);
            return true;
        }
        state_commit(m->state);
    }
    in->machine->dumped_index = 0;
    return true;
}

void machine_begin_changes(struct machines *m, const struct machine *machine)
{
    m->run.quota_class = QUOTA_NORMAL;
    st_set_writable(machine->st, true);
    state_begin(m->state);
}

void machine_end_changes(struct machines *m, struct machine *machine, enum err outcome)
{
    if (outcome == ERR_OK) {
        state_commit(m->state);
        machine->dumped_index = 0;
    } else {
        state_rollback(m->state);
    }
    st_set_writable(machine->st, false);
    st_end_command(m->L, machine->st, outcome != ERR_OK);
}

/* Sets the fields of `meta` for a command. */
static void set_command_meta(struct machines *m, const struct machine_command *command,
                             uint64_t used_bytes)
{
    m->run.at = command->at;
    m->run.fence = command->fence;
    m->run.user = command->user;
    m->run.admin = command->admin;
    if (command->quota != NULL && command->quota->limit_bytes > 0) {
        m->run.quota_percent = used_bytes * 100 / command->quota->limit_bytes;
        if (machines_cluster_version(m->state) >= QUOTA_BYTES_CLUSTER_VERSION) {
            m->run.quota_bytes = command->quota->limit_bytes;
        }
    }
}

/* Clears the fields that only commands set, so that other kinds of call do not inherit them. */
static void clear_command_meta(struct machines *m)
{
    m->run.admin = (struct bytes){0};
    m->run.quota_percent = 0;
    m->run.quota_bytes = 0;
}

/* Runs a command in Lua, within a transaction. */
static enum err run_command(struct invocation *in, const struct machine_command *command)
{
    struct machines *m = in->m;
    const bool is_untrusted = command->user.size > 0;
    if (is_untrusted && in->machine->is_builtin_kv && bytes_is(in->name, "txn")) {
        in->instructions_max = UNTRUSTED_TXN_INSTRUCTIONS_MAX +
                               command->payload.size / UNTRUSTED_TXN_BYTES_PER_INSTRUCTION;
    }
    in->is_bounded =
        in->machine->is_builtin_kv && machine_kv_is_bounded(in->name, in->machine->info.version);
    in->functions_ref = in->machine->apply_ref;
    set_command_meta(m, command, in->before_bytes);
    machine_begin_changes(m, in->machine);
    enum err e = run_function(in);
    if (e == ERR_OK) {
        e = finish_command(in, command);
    }
    clear_command_meta(m);
    machine_end_changes(m, in->machine, e);
    if (e == ERR_IO) {
        in->result->size = in->result_start;
    }
    return e;
}

enum err machines_apply(struct machines *m, const struct machine_command *command,
                        struct buffer *result, struct errmsg *errmsg)
{
    ASSERT(!state_in_transaction(m->state));
    struct invocation in = {
        .m = m,
        .kind = "command",
        .result = result,
        .errmsg = errmsg,
        .result_start = result->size,
        .before_bytes = state_charged_bytes(m->state),
    };
    enum err e = find_machine(&in, command->machine);
    if (e == ERR_OK) {
        e = read_payload(&in, command->payload);
    }
    if (e != ERR_OK) {
        write_nil(result);
        return e;
    }
    /* A bundled state machine is never in maintenance, so the fast path can come first. */
    if (try_fast_path(&in, command, &e)) {
        return e;
    }
    if (maintenance_handles(in.machine, in.name)) {
        m->spent = 0;
        e = maintenance_apply(m, in.machine, in.name, command, errmsg);
        if (e != ERR_IO) {
            write_nil(result);
        }
        return e;
    }
    const struct subscriptions_request request = {
        .name = in.name,
        .args = bytes_of(in.arguments.at, reader_left(&in.arguments)),
        .at = command->at,
        .fence = command->fence};
    if (is_kv(in.machine) && subscriptions_can_handle(&request)) {
        m->spent = 0;
        return subscriptions_handle(&m->subscriptions, &request, result, errmsg);
    }
    return run_command(&in, command);
}

bool machines_is_in_maintenance(const struct machines *m, struct bytes machine)
{
    const struct machine *found = machine_find(m, machine);
    return found != NULL && found->activity != MACHINE_READY;
}

const struct subscriptions *machines_subscriptions(const struct machines *m)
{
    return &m->subscriptions;
}

void machines_locate_error(const struct machines *m, struct bytes machine, struct errmsg *errmsg)
{
    const struct errmsg cause = *errmsg;
    const bool has_line = strncmp(cause.text, (const char *)machine.data, machine.size) == 0 &&
                          cause.text[machine.size] == ':';
    if (!has_line && m->run.line > 0) {
        err_format(errmsg, ERR_MACHINE_ERROR, "%.*s:%d: %s", (int)machine.size,
                   (const char *)machine.data, m->run.line, cause.text);
    }
}

uint64_t machines_last_cost(const struct machines *m)
{
    return m->spent;
}

enum err machines_query(struct machines *m, const struct machine_query *query,
                        struct buffer *result, struct errmsg *errmsg)
{
    struct invocation in = {
        .m = m,
        .kind = "query",
        .name = query->name,
        .arguments = reader_of(query->args),
        .result = result,
        .errmsg = errmsg,
    };
    enum err e = find_machine(&in, query->machine);
    if (e != ERR_OK) {
        write_nil(result);
        return e;
    }
    const struct machine_kv_call fast_call = make_kv_call(&in, query->at.index);
    if (in.machine->is_builtin_kv && machine_kv_query(&m->kv, &fast_call, result)) {
        return ERR_OK;
    }
    /* Inspection precedes the check for readiness, because it also works during a migration. */
    if (inspect_handles(query->name)) {
        e = inspect_query(m, in.machine, query, result, errmsg);
        if (e != ERR_OK) {
            write_nil(result);
        }
        return e;
    }
    if (in.machine->activity != MACHINE_READY) {
        write_nil(result);
        return maintenance_reject(in.machine, errmsg);
    }
    const struct subscriptions_request request = {
        .is_query = true, .name = query->name, .args = query->args, .at = query->at};
    if (is_kv(in.machine) && subscriptions_can_handle(&request)) {
        return subscriptions_handle(&m->subscriptions, &request, result, errmsg);
    }
    if (query->is_untrusted && in.machine->is_builtin_kv && bytes_is(query->name, "txn")) {
        in.instructions_max = UNTRUSTED_TXN_INSTRUCTIONS_MAX;
    }
    m->run.at = query->at;
    m->run.fence = 0;
    m->run.user = query->user;
    in.functions_ref = in.machine->query_ref;
    e = run_function(&in);
    st_end_command(m->L, in.machine->st, false);
    return e;
}

struct wake_context {
    struct machine *machine;
    int meta_ref;
    bool wanted; /* wake returned a delay, which is in_ms */
    int64_t in_ms;
    struct errmsg *errmsg;
};

static enum err call_wake(lua_State *L, void *ctx)
{
    struct wake_context *w = ctx;
    lua_rawgeti(L, LUA_REGISTRYINDEX, w->machine->wake_ref);
    machine_push_st(L, w->machine);
    lua_rawgeti(L, LUA_REGISTRYINDEX, w->meta_ref);
    machine_call_function(L, 2);
    if (lua_isnil(L, -1)) {
        return ERR_OK;
    }
    int is_integer;
    w->in_ms = lua_tointegerx(L, -1, &is_integer);
    if (!is_integer || lua_type(L, -1) != LUA_TNUMBER) {
        return err_format(w->errmsg, ERR_INVALID, "wake must return a delay in ms or nil, got %s",
                          luaL_typename(L, -1));
    }
    w->wanted = true;
    return ERR_OK;
}

bool machines_wake(struct machines *m, size_t i, const struct machine_position *now, int64_t *in_ms,
                   struct errmsg *errmsg)
{
    errmsg->text[0] = '\0';
    if (m->list[i]->activity != MACHINE_READY) {
        *in_ms = maintenance_delay_ms(m, m->list[i], now->cluster_time_ms);
        return true;
    }
    if (m->list[i]->wake_ref == LUA_NOREF) {
        return false;
    }
    m->run.at = *now;
    m->run.fence = 0;
    m->run.user = (struct bytes){0};
    struct wake_context w = {.machine = m->list[i], .meta_ref = m->meta_ref, .errmsg = errmsg};
    struct machine_call call = {
        .body = call_wake, .ctx = &w, .instructions_max = WAKE_INSTRUCTIONS_MAX, .errmsg = errmsg};
    enum err e = machine_run(m, w.machine, &call);
    if (e == ERR_REJECTED && m->run.meter.exhausted) {
        err_format(errmsg, e,
                   "wake exceeded its instruction limit, which is lower than the command limit");
    }
    st_end_command(m->L, w.machine->st, false);
    *in_ms = w.in_ms;
    return e == ERR_OK && w.wanted;
}

bool machines_list(const struct machines *m, size_t i, struct machine_info *out)
{
    if (i >= m->count) {
        return false;
    }
    *out = m->list[i]->info;
    return true;
}

void machines_write_list(const struct machines *m, struct buffer *out)
{
    write_array(out, (uint32_t)m->count);
    for (size_t i = 0; i < m->count; i++) {
        const struct machine_info *info = &m->list[i]->info;
        char hash[17];
        snprintf(hash, sizeof hash, "%016" PRIx64, info->hash);
        struct open_map map = map_begin(out);
        write_text_field(out, "name", info->name);
        write_u64_field(out, "version", info->version);
        write_text_field(out, "hash", hash);
        maintenance_write_fields(m, m->list[i], out);
        map_end(map);
    }
}

struct machine *machine_find(const struct machines *m, struct bytes name)
{
    size_t low = 0;
    size_t high = m->count;
    while (low < high) {
        size_t middle = low + (high - low) / 2;
        int order = bytes_compare(bytes_of_string(m->list[middle]->info.name), name);
        if (order == 0) {
            return m->list[middle];
        }
        if (order < 0) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    return NULL;
}
