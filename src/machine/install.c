/* Installing and upgrading state machines, and reloading them from the replicated state. */
#include <lauxlib.h>
#include <stdlib.h>
#include <string.h>
#include <xxhash.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "machine/internal.h"
#include "machine/maintenance.h"

enum {
    LOADED_UNITS_MAX = 10000000, /* total for all state machines; about 200 MB */
    /* Budgets of init and migrate, which run once per version and may scan all data. The second
     * applies if machine_tracks_tables(). */
    SETUP_INSTRUCTIONS_MAX = 10000000,
    TRACKED_SETUP_INSTRUCTIONS_MAX = 30000000,
};

void machine_source_key(struct buffer *out, const char *name)
{
    buffer_add_u8(out, MACHINES_KEY_SYSTEM);
    buffer_add_u8(out, MACHINES_KEY_SOURCES);
    buffer_add_bytes(out, bytes_of_string(name));
}

void machine_data_prefix(struct buffer *out, const char *name)
{
    buffer_add_u8(out, MACHINES_KEY_DATA);
    buffer_add_bytes(out, bytes_of_string(name));
    buffer_add_u8(out, 0);
}

struct machines *machines_new(const struct machines_options *options, struct errmsg *errmsg)
{
    ASSERT(options->state != NULL);
    return machine_host_new(options, errmsg);
}

/* ---- state machine list ---------------------------------------------------------------------- */

static void list_add(struct machines *m, struct machine *machine)
{
    size_t at = 0;
    while (at < m->count && strcmp(m->list[at]->info.name, machine->info.name) < 0) {
        at++;
    }
    m->list = alloc_resize(m->list, m->count + 1, sizeof *m->list);
    memmove(m->list + at + 1, m->list + at, (m->count - at) * sizeof *m->list);
    m->list[at] = machine;
    m->count++;
}

static void list_remove(struct machines *m, const struct machine *machine)
{
    size_t at = 0;
    while (m->list[at] != machine) {
        at++;
        ASSERT(at < m->count);
    }
    m->count--;
    memmove(m->list + at, m->list + at + 1, (m->count - at) * sizeof *m->list);
}

/* Like machine_unload(), for a state machine whose st may be attached. */
static void discard(struct machines *m, struct machine *machine)
{
    if (machine->st != NULL) {
        st_detach(m->L, machine->st);
    }
    machine_unload(m, machine);
}

void machine_uninstall(struct machines *m, struct machine *machine)
{
    struct buffer key = {0};
    machine_source_key(&key, machine->info.name);
    state_delete(m->state, buffer_bytes(&key));
    buffer_close(&key);
    list_remove(m, machine);
    discard(m, machine);
}

/* ---- installing ---------------------------------------------------------------------------- */

static struct st *new_st(struct machines *m, const char *name)
{
    struct buffer prefix = {0};
    machine_data_prefix(&prefix, name);
    struct st *st = st_new(m->state, &m->run.meter, buffer_bytes(&prefix));
    buffer_close(&prefix);
    return st;
}

/* Arguments for the init or migrate call. */
struct setup {
    struct machines *m;
    struct machine *machine;
    const struct machine *installed; /* previous version, or NULL */
};

/* Calls init(st, meta) for a new state machine, or migrate(st, from, meta) for an upgrade. */
static enum err run_setup(lua_State *L, void *ctx)
{
    const struct setup *s = ctx;
    bool is_new = s->installed == NULL;
    if (is_new) {
        st_attach(L, s->machine->st);
    }
    int function = is_new ? s->machine->init_ref : s->machine->migrate_ref;
    /* A version that takes over a failed migration only continues its steps. */
    bool takes_over = !is_new && s->installed->activity == MACHINE_MIGRATING;
    if (function == LUA_NOREF || takes_over) {
        return ERR_OK;
    }
    lua_rawgeti(L, LUA_REGISTRYINDEX, function);
    machine_push_st(L, s->machine);
    if (!is_new) {
        lua_pushinteger(L, (lua_Integer)s->installed->info.version);
    }
    lua_rawgeti(L, LUA_REGISTRYINDEX, s->m->meta_ref);
    machine_call_function(L, is_new ? 2 : 3);
    return ERR_OK;
}

static enum err store_source(struct machines *m, const char *name, struct bytes source)
{
    struct buffer key = {0};
    machine_source_key(&key, name);
    enum err e = state_set(m->state, buffer_bytes(&key), source);
    buffer_close(&key);
    return e;
}

/* Stores the source and runs init, or migrate and the first migrate_step, in one transaction.
 * Errors: REJECTED, whichever code the state machine has raised; IO. */
static enum err activate(struct machines *m, struct setup *s, struct bytes source,
                         struct errmsg *errmsg)
{
    struct machine_call call = {.body = run_setup,
                                .ctx = s,
                                .instructions_max = machine_tracks_tables(s->machine)
                                                        ? TRACKED_SETUP_INSTRUCTIONS_MAX
                                                        : SETUP_INSTRUCTIONS_MAX,
                                .errmsg = errmsg};
    machine_begin_changes(m, s->machine);
    enum err e = store_source(m, s->machine->info.name, source);
    if (e == ERR_OK) {
        e = machine_run(m, s->machine, &call);
    }
    if (e == ERR_OK && s->installed != NULL && s->machine->migrate_step_ref != LUA_NOREF) {
        e = maintenance_migrate(m, s->machine, s->installed->info.version, NULL, errmsg);
    }
    machine_end_changes(m, s->machine, e);
    maintenance_load(m, s->machine);
    if (e != ERR_OK && e != ERR_IO) {
        return ERR_REJECTED;
    }
    return e;
}

static bool has_stored_source(const struct machines *m, const char *name, struct bytes source)
{
    struct buffer key = {0};
    struct bytes stored;
    machine_source_key(&key, name);
    bool is_equal = state_get(m->state, buffer_bytes(&key), &stored) && bytes_equal(stored, source);
    buffer_close(&key);
    return is_equal;
}

/* Returns the installed state machine with identical source, or NULL. */
static const struct machine *find_source(const struct machines *m, struct bytes source)
{
    uint64_t hash = XXH3_64bits(source.data, source.size);
    for (size_t i = 0; i < m->count; i++) {
        const struct machine *machine = m->list[i];
        if (machine->info.hash == hash && has_stored_source(m, machine->info.name, source)) {
            return machine;
        }
    }
    return NULL;
}

/* Appends the text with LF in place of CRLF. */
static void add_with_line_feeds(struct bytes text, struct buffer *out)
{
    for (size_t i = 0; i < text.size; i++) {
        if (text.data[i] != '\r' || i + 1 == text.size || text.data[i + 1] != '\n') {
            buffer_add_u8(out, text.data[i]);
        }
    }
}

static bool has_stored_lines(const struct machines *m, const char *name, struct bytes source)
{
    struct buffer key = {0}, stored_lines = {0}, lines = {0};
    struct bytes stored = {0};
    machine_source_key(&key, name);
    const bool is_stored = state_get(m->state, buffer_bytes(&key), &stored);
    add_with_line_feeds(stored, &stored_lines);
    add_with_line_feeds(source, &lines);
    const bool is_equal =
        is_stored && bytes_equal(buffer_bytes(&stored_lines), buffer_bytes(&lines));
    buffer_close(&key);
    buffer_close(&stored_lines);
    buffer_close(&lines);
    return is_equal;
}

enum err machines_check_proposal(const struct machines *m, struct bytes source,
                                 struct errmsg *errmsg)
{
    if (find_source(m, source) != NULL) {
        return ERR_OK;
    }
    struct machine_info info;
    const enum err e = machines_check(source, &info, errmsg);
    if (e != ERR_OK || !has_stored_lines(m, info.name, source)) {
        return e;
    }
    /* machines_install() would reject the entry too, but the text of its error is replicated. */
    return err_format(errmsg, ERR_CONFLICT,
                      "version %llu of state machine %s is already installed with different "
                      "source; only the line ends differ, so convert them between CRLF and LF",
                      (unsigned long long)info.version, info.name);
}

/* Installs machine. If `installed` is not NULL, it is the version to replace. Takes ownership of
 * machine even on failure. */
static enum err replace_take(struct machines *m, struct machine *machine, struct machine *installed,
                             struct bytes source, struct errmsg *errmsg)
{
    machine->st = installed != NULL ? installed->st : new_st(m, machine->info.name);
    struct setup setup = {.m = m, .machine = machine, .installed = installed};
    enum err e = activate(m, &setup, source, errmsg);
    if (e != ERR_OK) {
        if (installed != NULL) {
            machine->st = NULL; /* The installed version still owns it. */
        }
        discard(m, machine);
        return e;
    }
    if (installed != NULL) {
        list_remove(m, installed);
        installed->st = NULL; /* The new version owns it now. */
        discard(m, installed);
    }
    list_add(m, machine);
    return ERR_OK;
}

/* Sums the load cost of all state machines except one, as a deterministic estimate of their memory
 * use. */
static uint64_t loaded_units(const struct machines *m, const struct machine *excluded)
{
    uint64_t units = 0;
    for (size_t i = 0; i < m->count; i++) {
        if (m->list[i] != excluded) {
            units += m->list[i]->load_units;
        }
    }
    return units;
}

/* Checks the rules for maintenance. installed may be NULL. Errors: BUSY, INVALID. */
static enum err check_installable(struct machines *m, const struct machine *machine,
                                  const struct machine *installed, struct errmsg *errmsg)
{
    /* Bundled state machines cannot use these fields. The message gives an obsolete reason, but it
     * is part of the entry's replicated outcome and so cannot be changed. */
    bool uses_upgrade_fields =
        machine->migrate_step_ref != LUA_NOREF || machine->compatible_from != 0;
    if (uses_upgrade_fields && machine->is_bundled) {
        return err_format(errmsg, ERR_INVALID,
                          "migrate_step and compatible_from are available only after all members "
                          "have been upgraded to release 0.3");
    }
    if (installed != NULL && installed->activity == MACHINE_REMOVING) {
        return maintenance_reject(installed, errmsg);
    }
    bool is_upgrade = installed != NULL && machine->info.version > installed->info.version;
    return is_upgrade ? maintenance_check_upgrade(m, installed, machine, errmsg) : ERR_OK;
}

enum err machines_install(struct machines *m, const struct machine_position *at,
                          struct bytes source, struct machine_info *info, struct errmsg *errmsg)
{
    ASSERT(!state_in_transaction(m->state));
    const struct machine *same = find_source(m, source);
    if (same != NULL && same->activity != MACHINE_REMOVING) {
        if (info != NULL) {
            *info = same->info;
        }
        return ERR_OK;
    }
    m->run.at = *at;
    m->run.fence = 0;
    m->run.user = (struct bytes){0};
    struct machine *machine;
    enum err e = machine_load(m, source, &machine, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    if (info != NULL) {
        *info = machine->info;
    }
    struct machine *installed = machine_find(m, bytes_of_string(machine->info.name));
    e = check_installable(m, machine, installed, errmsg);
    if (e != ERR_OK) {
        discard(m, machine);
        return e;
    }
    if (installed != NULL && machine->info.version < installed->info.version) {
        if (info != NULL) {
            *info = installed->info; /* the installed version is kept */
        }
        discard(m, machine);
        return ERR_OK;
    }
    if (installed != NULL && machine->info.version == installed->info.version) {
        discard(m, machine);
        return err_format(errmsg, ERR_CONFLICT,
                          "version %llu of state machine %s is already installed with different "
                          "source; increment the version",
                          (unsigned long long)installed->info.version, installed->info.name);
    }
    if (loaded_units(m, installed) + machine->load_units > LOADED_UNITS_MAX) {
        discard(m, machine);
        return err_format(errmsg, ERR_INVALID,
                          "loaded state machines hold too much data outside st");
    }
    return replace_take(m, machine, installed, source, errmsg);
}

/* ---- reloading ----------------------------------------------------------------------------- */

static enum err attach(lua_State *L, void *ctx)
{
    st_attach(L, ctx);
    return ERR_OK;
}

/* Loads the source that is stored under a name. Errors: CORRUPT; see also machine_load(). */
static enum err load_stored(struct machines *m, struct bytes name, struct bytes source,
                            struct machine **out, struct errmsg *errmsg)
{
    enum err e = machine_load(m, source, out, errmsg);
    if (e == ERR_OK && !bytes_is(name, (*out)->info.name)) {
        discard(m, *out);
        err_format(errmsg, ERR_CORRUPT, "source declares a different name");
        return ERR_CORRUPT;
    }
    return e;
}

static enum err reload_one(struct machines *m, struct bytes name, struct bytes source,
                           struct errmsg *errmsg)
{
    struct errmsg reason = {.text = ""};
    struct machine *machine;
    enum err e = load_stored(m, name, source, &machine, &reason);
    if (e == ERR_OK) {
        machine->st = new_st(m, machine->info.name);
        struct machine_call call = {.body = attach, .ctx = machine->st, .errmsg = &reason};
        e = machine_call(m, &call);
        maintenance_load(m, machine);
        list_add(m, machine); /* also on failure, so that it is freed with the list */
    }
    if (e == ERR_OK) {
        return ERR_OK;
    }
    return err_format(errmsg, e == ERR_IO ? ERR_IO : ERR_CORRUPT,
                      "cannot load stored state machine \"%.*s\": %s", (int)name.size,
                      (const char *)name.data, reason.text);
}

enum err machines_reload(struct machines *m, struct errmsg *errmsg)
{
    ASSERT(!state_in_transaction(m->state));
    while (m->count > 0) {
        struct machine *last = m->list[m->count - 1];
        list_remove(m, last);
        discard(m, last);
    }
    subscriptions_load(&m->subscriptions);
    const uint8_t prefix[] = {MACHINES_KEY_SYSTEM, MACHINES_KEY_SOURCES};
    struct state_cursor c;
    for (bool on = state_seek(&c, m->state, bytes_of(prefix, sizeof prefix)); on;
         on = state_next(&c)) {
        if (c.key.size <= sizeof prefix || memcmp(c.key.data, prefix, sizeof prefix) != 0) {
            break;
        }
        struct bytes name = bytes_of(c.key.data + sizeof prefix, c.key.size - sizeof prefix);
        enum err e = reload_one(m, name, c.value, errmsg);
        if (e != ERR_OK) {
            return e;
        }
    }
    return ERR_OK;
}
