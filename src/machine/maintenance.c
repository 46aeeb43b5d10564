#include "machine/maintenance.h"

#include <lauxlib.h>

#include "base/assert.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum {
    PROGRESS_FIELDS = 5,
    RETRY_MS = 10000,
    CURSOR_BYTES_MAX = 64 * 1024,
    DELETIONS_PER_STEP = 8192,
    COST_PER_DELETION = 16,
};

/* ---- progress -------------------------------------------------------------------------------- */

/* Stored as a MessagePack array under the data prefix itself, which is not the path of any element.
 * A state machine that is ready has no such entry. */
struct progress {
    enum machine_activity activity;
    uint64_t from;       /* version that wrote the data */
    struct bytes cursor; /* MessagePack result of the last successful step; empty: none */
    struct bytes error;  /* message of the last step, if it failed */
    int64_t retry_ms;    /* cluster time at which to repeat a failed step */
};

/* The result is borrowed until the next write to the state. */
static struct progress read_progress(const struct machines *m, const struct machine *machine)
{
    struct progress p = {.activity = MACHINE_READY};
    struct bytes value;
    if (state_get(m->state, st_prefix(machine->st), &value)) {
        struct reader r = reader_of(value);
        read_array_of(&r, PROGRESS_FIELDS);
        p.activity = (enum machine_activity)read_u32_max(&r, MACHINE_REMOVING);
        p.from = read_u64(&r);
        p.cursor = read_str_or_bin(&r, SIZE_MAX);
        p.error = read_str_or_bin(&r, SIZE_MAX);
        p.retry_ms = read_i64(&r);
    }
    return p;
}

static void write_progress(struct machines *m, const struct machine *machine,
                           const struct progress *p)
{
    if (p->activity == MACHINE_READY) {
        state_delete(m->state, st_prefix(machine->st));
        return;
    }
    struct buffer value = {0};
    write_array(&value, PROGRESS_FIELDS);
    write_u64(&value, p->activity);
    write_u64(&value, p->from);
    write_bin(&value, p->cursor);
    write_bin(&value, p->error);
    write_i64(&value, p->retry_ms);
    enum err e = state_set(m->state, st_prefix(machine->st), buffer_bytes(&value));
    ASSERT(e == ERR_OK);
    buffer_close(&value);
}

void maintenance_load(struct machines *m, struct machine *machine)
{
    machine->activity = read_progress(m, machine).activity;
}

int64_t maintenance_delay_ms(const struct machines *m, const struct machine *machine,
                             int64_t cluster_time_ms)
{
    int64_t retry_ms = read_progress(m, machine).retry_ms;
    return retry_ms > cluster_time_ms ? retry_ms - cluster_time_ms : 0;
}

void maintenance_write_fields(const struct machines *m, const struct machine *machine,
                              struct buffer *out)
{
    static const char *const names[] = {[MACHINE_READY] = "ready",
                                        [MACHINE_MIGRATING] = "migrating",
                                        [MACHINE_REMOVING] = "removing"};
    struct progress p = read_progress(m, machine);
    write_text_field(out, "state", names[p.activity]);
    write_text(out, "error");
    if (p.error.size > 0) {
        /* The message may not be valid UTF-8, in which case this writes it as binary. */
        value_key_write(out, &(struct value_key){.kind = VALUE_KEY_STRING, .string = p.error});
    } else {
        write_nil(out);
    }
}

enum err maintenance_reject(const struct machine *machine, struct errmsg *errmsg)
{
    return err_format(errmsg, ERR_BUSY, "state machine %s is %s; see moonkeeper machines list",
                      machine->info.name,
                      machine->activity == MACHINE_MIGRATING ? "migrating its data"
                                                             : "being removed");
}

/* ---- migration ------------------------------------------------------------------------------- */

enum err maintenance_check_upgrade(struct machines *m, const struct machine *installed,
                                   const struct machine *next, struct errmsg *errmsg)
{
    if (installed->activity == MACHINE_READY) {
        return ERR_OK;
    }
    if (read_progress(m, installed).error.size == 0) {
        return maintenance_reject(installed, errmsg);
    }
    if (next->migrate_step_ref == LUA_NOREF) {
        return err_format(errmsg, ERR_INVALID,
                          "state machine %s has an unfinished migration, so the new version must "
                          "define migrate_step",
                          installed->info.name);
    }
    return ERR_OK;
}

/* One call of migrate_step(st, from, cursor, meta). The cursors are MessagePack. */
struct step {
    struct machines *m;
    const struct machine *machine;
    uint64_t from;
    struct buffer cursor;      /* empty in the first step */
    struct buffer next_cursor; /* empty if the migration is complete */
    struct errmsg *errmsg;
};

static enum err call_step(lua_State *L, void *ctx)
{
    struct step *s = ctx;
    lua_rawgeti(L, LUA_REGISTRYINDEX, s->machine->migrate_step_ref);
    machine_push_st(L, s->machine);
    lua_pushinteger(L, (lua_Integer)s->from);
    if (s->cursor.size == 0) {
        lua_pushnil(L);
    } else if (value_decode(L, buffer_bytes(&s->cursor), NULL, s->errmsg) != ERR_OK) {
        return ERR_REJECTED;
    }
    lua_rawgeti(L, LUA_REGISTRYINDEX, s->m->meta_ref);
    machine_call_function(L, 4);
    struct errmsg reason = {.text = ""};
    struct value_writer w = {.L = L,
                             .out = &s->next_cursor,
                             .end_bytes_max = CURSOR_BYTES_MAX,
                             .errmsg = &reason,
                             .meter = &s->m->run.meter,
                             .userdata = st_write};
    if (lua_toboolean(L, -1) && value_write(&w, -1) != ERR_OK) {
        return err_format(s->errmsg, ERR_REJECTED, "migrate_step returned an invalid cursor: %s",
                          reason.text);
    }
    return ERR_OK;
}

enum err maintenance_migrate(struct machines *m, const struct machine *machine, uint64_t from,
                             const struct machine_quota *quota, struct errmsg *errmsg)
{
    struct progress p = read_progress(m, machine);
    struct step s = {.m = m,
                     .machine = machine,
                     .from = p.activity == MACHINE_MIGRATING ? p.from : from,
                     .errmsg = errmsg};
    buffer_add_bytes(&s.cursor, p.cursor); /* The step's writes invalidate p. */
    struct state_hash before = state_hash(m->state);
    uint64_t before_bytes = state_charged_bytes(m->state);
    struct machine_call call = {.body = call_step, .ctx = &s, .errmsg = errmsg};
    enum err e = machine_run(m, machine, &call);
    struct bytes next = buffer_bytes(&s.next_cursor);
    /* A step that changes nothing would probably be repeated forever. */
    bool has_same_cursor = next.size > 0 && bytes_equal(next, buffer_bytes(&s.cursor));
    if (e == ERR_OK && has_same_cursor && state_hash_equal(before, state_hash(m->state))) {
        e = err_format(errmsg, ERR_REJECTED, "migrate_step changed neither its cursor nor st");
    }
    /* This precedes the update of the progress, so that a longer cursor does not count as growth. */
    if (e == ERR_OK) {
        e = machine_check_quota(m, quota, before_bytes, errmsg);
    }
    if (e == ERR_OK) {
        p = (struct progress){.activity = next.size > 0 ? MACHINE_MIGRATING : MACHINE_READY,
                              .from = s.from,
                              .cursor = next};
        write_progress(m, machine, &p);
    }
    buffer_close(&s.cursor);
    buffer_close(&s.next_cursor);
    return e;
}

/* Runs the next step. A failed step is rolled back, and its error and retry time are stored. */
static enum err continue_migration(struct machines *m, struct machine *machine,
                                   const struct machine_command *command, struct errmsg *errmsg)
{
    /* Every step sees the same meta fields as the first, regardless of its proposer. */
    m->run.at = command->at;
    m->run.fence = 0;
    m->run.user = (struct bytes){0};
    machine_begin_changes(m, machine);
    const uint64_t unused_from = 0; /* The stored progress has the version. */
    enum err e = maintenance_migrate(m, machine, unused_from, command->quota, errmsg);
    machine_end_changes(m, machine, e);
    if (e != ERR_OK && e != ERR_IO) {
        struct progress p = read_progress(m, machine);
        /* An empty error would mean that the step has not failed. */
        p.error = bytes_of_string(errmsg->text[0] != '\0' ? errmsg->text : err_message(e));
        p.retry_ms = command->at.cluster_time_ms + RETRY_MS;
        write_progress(m, machine, &p);
    }
    maintenance_load(m, machine);
    return e;
}

/* ---- removal --------------------------------------------------------------------------------- */

/* Deletes one batch of entries. After the last one, uninstalls and frees the state machine. */
static void continue_removal(struct machines *m, struct machine *machine)
{
    size_t deleted = st_delete_entries(machine->st, DELETIONS_PER_STEP);
    m->spent = deleted * COST_PER_DELETION;
    if (deleted < DELETIONS_PER_STEP) {
        state_delete(m->state, st_prefix(machine->st)); /* the progress */
        machine_uninstall(m, machine);
        return;
    }
    write_progress(m, machine, &(struct progress){.activity = MACHINE_REMOVING});
    maintenance_load(m, machine);
}

/* ---- commands -------------------------------------------------------------------------------- */

bool maintenance_handles(const struct machine *machine, struct bytes name)
{
    return machine->activity != MACHINE_READY || bytes_is(name, "mk.remove");
}

enum err maintenance_apply(struct machines *m, struct machine *machine, struct bytes name,
                           const struct machine_command *command, struct errmsg *errmsg)
{
    bool removes = bytes_is(name, "mk.remove");
    if (removes && command->user.size > 0) {
        return err_format(errmsg, ERR_DENIED,
                          "removing a state machine requires the admin permission");
    }
    if (removes && machine->is_bundled) {
        return err_format(errmsg, ERR_INVALID,
                          "cannot remove state machine %s: it is part of moonkeeper",
                          machine->info.name);
    }
    if (!removes && !bytes_is(name, "wake")) {
        return maintenance_reject(machine, errmsg);
    }
    if (removes || machine->activity == MACHINE_REMOVING) {
        continue_removal(m, machine);
        return ERR_OK;
    }
    return continue_migration(m, machine, command, errmsg);
}
