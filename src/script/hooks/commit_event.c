#include "script/hooks/commit_event.h"

#include <lauxlib.h>
#include <string.h>

#include "lua/value.h"
#include "script/core/host.h"
#include "script/core/thread.h"
#include "wire/entry.h"
#include "wire/reader.h"

enum field {
    FIELD_NAME,
    FIELD_SEQ,
    FIELD_TERM,
    FIELD_INDEX,
    FIELD_ENTRY_TERM,
    FIELD_SIZE,
    FIELD_ID,
    FIELD_KIND,
    FIELD_CLUSTER_TIME_MS,
    FIELD_WALL_MS,
    FIELD_TIME_MS,
    FIELD_MACHINE,
    FIELD_USER,
    FIELD_CMD,
    FIELD_ARGS,
    FIELD_APPLIED,
    FIELD_ERR,
    FIELDS_COUNT
};

static const char *const field_names[FIELDS_COUNT] = {
    [FIELD_NAME] = "name",
    [FIELD_SEQ] = "seq",
    [FIELD_TERM] = "term",
    [FIELD_INDEX] = "index",
    [FIELD_ENTRY_TERM] = "entry_term",
    [FIELD_SIZE] = "size",
    [FIELD_ID] = "id",
    [FIELD_KIND] = "kind",
    [FIELD_CLUSTER_TIME_MS] = "cluster_time_ms",
    [FIELD_WALL_MS] = "wall_ms",
    [FIELD_TIME_MS] = "time_ms",
    [FIELD_MACHINE] = "machine",
    [FIELD_USER] = "user",
    [FIELD_CMD] = "cmd",
    [FIELD_ARGS] = "args",
    [FIELD_APPLIED] = "applied",
    [FIELD_ERR] = "err",
};

commit_fields commit_event_check_fields(lua_State *L, int index)
{
    commit_fields fields = 0;
    for (lua_pushnil(L); lua_next(L, index) != 0; lua_pop(L, 1)) {
        const char *name =
            lua_type(L, -1) == LUA_TSTRING ? lua_tostring(L, -1) : luaL_typename(L, -1);
        unsigned field = 0;
        while (field < FIELDS_COUNT && strcmp(field_names[field], name) != 0) {
            field++;
        }
        if (field == FIELDS_COUNT) {
            luaL_error(L, "option fields must list fields of mk.CommitEvent, not '%s'", name);
        }
        fields |= 1u << field;
    }
    return fields;
}

/* Pushes the app's array of field names, which avoids interning the names for every event.
 * Stack: [-0, +1]. */
static void push_names(lua_State *L)
{
    struct app *app = thread_app(L);
    if (app->commit_names_ref == 0) {
        lua_createtable(L, FIELDS_COUNT, 0);
        for (int i = 0; i < FIELDS_COUNT; i++) {
            lua_pushstring(L, field_names[i]);
            lua_rawseti(L, -2, i + 1);
        }
        app->commit_names_ref = luaL_ref(L, LUA_REGISTRYINDEX);
    }
    lua_rawgeti(L, LUA_REGISTRYINDEX, app->commit_names_ref);
}

/* An event under construction. Positive stack indexes are the fastest for Lua to resolve. */
struct builder {
    lua_State *L;
    commit_fields fields;
    int names_index;
    int event_index;
};

static bool wants(const struct builder *b, enum field field)
{
    return (b->fields >> field & 1) != 0;
}

/* Pushes the name of the field and returns true if the event includes it. */
static inline bool begin_field(const struct builder *b, enum field field)
{
    if (wants(b, field)) {
        lua_rawgeti(b->L, b->names_index, (lua_Integer)field + 1);
    }
    return wants(b, field);
}

/* Pops the name and the value of a field. */
static void end_field(const struct builder *b)
{
    lua_rawset(b->L, b->event_index);
}

static inline void set_u64(const struct builder *b, enum field field, uint64_t value)
{
    if (begin_field(b, field)) {
        lua_pushinteger(b->L, (lua_Integer)value);
        end_field(b);
    }
}

static inline void set_bytes(const struct builder *b, enum field field, struct bytes value)
{
    if (begin_field(b, field)) {
        lua_pushlstring(b->L, (const char *)value.data, value.size);
        end_field(b);
    }
}

static inline void set_text(const struct builder *b, enum field field, const char *value)
{
    if (begin_field(b, field)) {
        lua_pushstring(b->L, value);
        end_field(b);
    }
}

/* Writes value in decimal, ending just before end. Returns a pointer to the first digit. */
static char *put_digits(char *end, uint64_t value)
{
    do {
        *--end = (char)('0' + value % 10);
        value /= 10;
    } while (value > 0);
    return end;
}

/* Sets the ID to "TERM-INDEX". Avoids printf, which would add about 10% to the cost of a call. */
static void set_id(const struct builder *b, const struct feed_item *item)
{
    enum { U64_DIGITS_MAX = 20 };
    char text[2 * U64_DIGITS_MAX + 1];
    char *end = text + sizeof text;
    char *at = put_digits(end, item->first);
    *--at = '-';
    at = put_digits(at, item->term);
    set_bytes(b, FIELD_ID, bytes_of(at, (size_t)(end - at)));
}

/* Pushes nil if the arguments are missing or malformed. Stack: [-0, +1]. */
static void push_arguments(lua_State *L, const struct commit_entry *entry)
{
    struct reader r = reader_of(entry->arguments);
    size_t memory_bytes = 0;
    const bool is_kv = bytes_is(entry->fields.machine, "kv");
    if (is_kv && (bytes_is(entry->command, "wake") || reader_peek(&r) != WIRE_MAP)) {
        /* The arguments of a kv command are always presented as a table. A client can send "wake"
         * with any arguments, because that command does not validate them. A hook that uses
         * ev.args.key would otherwise pass its tests, and then be stuck in production. */
        lua_newtable(L);
    } else if (value_read(L, &r, nullptr, &memory_bytes) != ERR_OK) {
        lua_pushnil(L);
    }
}

static void set_entry(const struct builder *b, const struct commit_entry *entry)
{
    const struct entry *fields = &entry->fields;
    set_text(b, FIELD_KIND, entry_kind_name(fields->kind));
    set_u64(b, FIELD_CLUSTER_TIME_MS, (uint64_t)fields->cluster_time_ms);
    set_u64(b, FIELD_WALL_MS, (uint64_t)fields->wall_ms);
    set_u64(b, FIELD_TIME_MS, (uint64_t)fields->wall_ms); /* common to all events */
    if (fields->machine.size > 0) {
        set_bytes(b, FIELD_MACHINE, fields->machine);
    }
    if (entry->user.size > 0) {
        set_bytes(b, FIELD_USER, entry->user);
    }
    if (entry->command.data != nullptr) {
        set_bytes(b, FIELD_CMD, entry->command);
    }
    if (fields->kind == ENTRY_COMMAND && begin_field(b, FIELD_ARGS)) {
        push_arguments(b->L, entry);
        end_field(b);
    }
}

static void set_outcome(const struct builder *b, const struct feed_item *item)
{
    const enum err err = (enum err)(item->outcome & ~COMMIT_DUPLICATE);
    if (begin_field(b, FIELD_APPLIED)) {
        lua_pushboolean(b->L, item->outcome == 0);
        end_field(b);
    }
    if (err != ERR_OK) {
        set_text(b, FIELD_ERR, err_name(err));
    }
}

void commit_event_push(lua_State *L, const struct feed_item *item, uint64_t term,
                       commit_fields fields)
{
    /* Lua rounds the capacity up to a power of two, and most events have no user and no error. */
    enum { USUAL_FIELDS = 16 };
    push_names(L);
    const int count = fields == COMMIT_FIELDS_ALL ? USUAL_FIELDS : __builtin_popcount(fields);
    lua_createtable(L, 0, count < USUAL_FIELDS ? count : USUAL_FIELDS);
    const int top = lua_gettop(L);
    const struct builder *b =
        &(struct builder){.L = L, .fields = fields, .names_index = top - 1, .event_index = top};
    set_text(b, FIELD_NAME, "commit");
    set_u64(b, FIELD_SEQ, item->first);
    set_u64(b, FIELD_TERM, term);
    set_u64(b, FIELD_INDEX, item->first);
    set_u64(b, FIELD_ENTRY_TERM, item->term);
    set_u64(b, FIELD_SIZE, item->entry.size_bytes);
    if (wants(b, FIELD_ID)) {
        set_id(b, item);
    }
    if (item->entry.is_valid) {
        set_entry(b, &item->entry);
    } else {
        set_text(b, FIELD_KIND, "unknown");
    }
    set_outcome(b, item);
    lua_replace(L, b->names_index);
}
