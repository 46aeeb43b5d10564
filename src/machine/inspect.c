#include "machine/inspect.h"

#include <inttypes.h>
#include <string.h>

#include "base/user_text.h"
#include "machine/maintenance.h"
#include "wire/map.h"
#include "wire/reader.h"
#include "wire/view.h"
#include "wire/writer.h"

/* A check of whether the installed version still supports the callers of an earlier one. */
struct comparison {
    const struct machine *installed;
    const struct machine *earlier;
    struct errmsg incompatibility; /* empty if there is none */
};

/* Returns a name that the earlier table of functions has and the installed one lacks, or NULL. Both
 * tables are registry references, which may be LUA_NOREF. Traversal order differs between nodes, so
 * the smallest name is chosen. It is valid as long as the earlier table. Clears the stack first. */
static const char *find_missing(lua_State *L, int earlier_ref, int installed_ref)
{
    enum { EARLIER = 1, INSTALLED, NAME }; /* stack indexes */
    const char *missing = NULL;
    lua_settop(L, 0);
    if (lua_rawgeti(L, LUA_REGISTRYINDEX, earlier_ref) != LUA_TTABLE) {
        return NULL;
    }
    lua_rawgeti(L, LUA_REGISTRYINDEX, installed_ref);
    for (lua_pushnil(L); lua_next(L, EARLIER); lua_settop(L, NAME)) {
        const char *name = lua_tostring(L, NAME);
        lua_pushvalue(L, NAME);
        bool exists = lua_istable(L, INSTALLED) && lua_rawget(L, INSTALLED) != LUA_TNIL;
        /* Only the leader calls the wake command, so no caller can miss it. */
        if (exists || strcmp(name, "wake") == 0) {
            continue;
        }
        if (missing == NULL || strcmp(name, missing) < 0) {
            missing = name;
        }
    }
    return missing;
}

static enum err compare(lua_State *L, void *ctx)
{
    struct comparison *c = ctx;
    const char *command = find_missing(L, c->earlier->apply_ref, c->installed->apply_ref);
    const char *query = find_missing(L, c->earlier->query_ref, c->installed->query_ref);
    if (c->earlier->info.version < c->installed->compatible_from) {
        err_format(&c->incompatibility, ERR_OK, "declares compatible_from = %" PRIu64,
                   c->installed->compatible_from);
    } else if (command != NULL) {
        err_format(&c->incompatibility, ERR_OK, "has no command \"%.64s\"", command);
    } else if (query != NULL) {
        err_format(&c->incompatibility, ERR_OK, "has no query \"%.64s\"", query);
    }
    return ERR_OK;
}

/* Loads the source and, if its version is older than the installed one, sets c->incompatibility. */
static enum err compare_source(struct machines *m, struct bytes source, struct comparison *c,
                               struct errmsg *errmsg)
{
    struct machine *earlier;
    enum err e = machine_load(m, source, &earlier, errmsg);
    if (e == ERR_OK && earlier->info.version < c->installed->info.version) {
        c->earlier = earlier;
        e = machine_call(m, &(struct machine_call){.body = compare, .ctx = c, .errmsg = errmsg});
    }
    machine_unload(m, earlier);
    return e;
}

struct lookup {
    const struct machine *machine;
    struct bytes name;
    bool is_found;
};

static enum err look_up_command(lua_State *L, void *ctx)
{
    struct lookup *lookup = ctx;
    lua_rawgeti(L, LUA_REGISTRYINDEX, lookup->machine->apply_ref);
    lua_pushlstring(L, (const char *)lookup->name.data, lookup->name.size);
    lookup->is_found = lua_istable(L, -2) && lua_rawget(L, -2) == LUA_TFUNCTION;
    return ERR_OK;
}

/* Includes the commands that the host executes on behalf of the state machine. */
static bool has_command(struct machines *m, const struct machine *machine, struct bytes name)
{
    const struct subscriptions_request request = {.name = name};
    if (bytes_is(name, "mk.remove") ||
        (strcmp(machine->info.name, "kv") == 0 && subscriptions_can_handle(&request))) {
        return true;
    }
    struct lookup lookup = {.machine = machine, .name = name};
    struct errmsg errmsg;
    const struct machine_call call = {.body = look_up_command, .ctx = &lookup, .errmsg = &errmsg};
    return machine_call(m, &call) == ERR_OK && lookup.is_found;
}

bool machines_source_has_command(struct bytes source, const char *name)
{
    struct errmsg errmsg;
    struct machines *m = machine_host_new(&(struct machines_options){.state = NULL}, &errmsg);
    struct machine *machine;
    bool is_found = false;
    if (m != NULL && machine_load(m, user_text_skip_mark(source), &machine, &errmsg) == ERR_OK) {
        is_found = has_command(m, machine, bytes_of_string(name));
        machine_unload(m, machine);
    }
    machines_free(m);
    return is_found;
}

/* Returns a string argument, or empty bytes if it is absent. */
static struct bytes string_argument(const struct machine_query *query, const char *name)
{
    struct reader r = reader_of(view_get(query->args, name));
    return read_str_or_bin(&r, SIZE_MAX);
}

static enum err write_status(struct machines *m, const struct machine *machine,
                             const struct machine_query *query, struct buffer *result,
                             struct errmsg *errmsg)
{
    const struct bytes source = user_text_skip_mark(string_argument(query, "source"));
    const struct bytes command = string_argument(query, "command");
    struct comparison c = {.installed = machine};
    enum err e = source.size > 0 ? compare_source(m, source, &c, errmsg) : ERR_OK;
    if (e != ERR_OK) {
        return e;
    }
    /* The value is not needed. A blocking query is woken when a key that it has read changes, so
     * reading the source lets an upgrade or removal wake it. */
    struct buffer key = {0};
    struct bytes stored;
    machine_source_key(&key, machine->info.name);
    state_get(m->state, buffer_bytes(&key), &stored);
    buffer_close(&key);

    struct open_map map = map_begin(result);
    write_u64_field(result, "version", machine->info.version);
    maintenance_write_fields(m, machine, result);
    if (c.incompatibility.text[0] != '\0') {
        write_text_field(result, "incompatibility", c.incompatibility.text);
    }
    if (command.size > 0) {
        write_bool_field(result, "has_command", has_command(m, machine, command));
    }
    map_end(map);
    return ERR_OK;
}

static enum err write_dump(struct machine *machine, const struct machine_query *query,
                           struct buffer *result, struct errmsg *errmsg)
{
    if (machine->activity == MACHINE_REMOVING) { /* Some of the data is already gone. */
        return maintenance_reject(machine, errmsg);
    }
    if (machine->dumped_index == 0) {
        machine->dumped_index = query->at.index;
    }
    write_map(result, 1 + ST_DUMP_FIELDS);
    write_u64_field(result, "index", machine->dumped_index);
    st_dump(machine->st, string_argument(query, "from"), result);
    return ERR_OK;
}

bool inspect_handles(struct bytes name)
{
    return bytes_is(name, "mk.status") || bytes_is(name, "mk.dump");
}

enum err inspect_query(struct machines *m, struct machine *machine,
                       const struct machine_query *query, struct buffer *result,
                       struct errmsg *errmsg)
{
    if (query->user.size > 0) {
        return err_format(errmsg, ERR_DENIED,
                          "inspecting a state machine requires the admin permission");
    }
    if (bytes_is(query->name, "mk.status")) {
        return write_status(m, machine, query, result, errmsg);
    }
    return write_dump(machine, query, result, errmsg);
}
