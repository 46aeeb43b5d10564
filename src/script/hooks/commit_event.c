#include "script/hooks/commit_event.h"

#include <lauxlib.h>
#include <string.h>

#include "lua/value.h"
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

/* Registry key of the array of field names, which avoids interning the names for every event. */
static const char names_key;

/* Pushes the array of field names. Stack: [-0, +1]. */
static void push_names(lua_State *L)
{
    if (lua_rawgetp(L, LUA_REGISTRYINDEX, &names_key) != LUA_TNIL) {
        return;
    }
    lua_pop(L, 1);
    lua_createtable(L, FIELDS_COUNT, 0);
    for (int i = 0; i < FIELDS_COUNT; i++) {
        lua_pushstring(L, field_names[i]);
        lua_rawseti(L, -2, i + 1);
    }
    lua_pushvalue(L, -1);
    lua_rawsetp(L, LUA_REGISTRYINDEX, &names_key);
}

/* An event under construction. The array of names and then the event are on top of the stack. */
struct builder {
    lua_State *L;
    commit_fields fields;
};

static bool wants(const struct builder *b, enum field field)
{
    return (b->fields >> field & 1) != 0;
}

/* Pushes the name of the field and returns true if the event includes it. */
static bool begin_field(const struct builder *b, enum field field)
{
    if (wants(b, field)) {
        lua_rawgeti(b->L, -2, (lua_Integer)field + 1);
    }
    return wants(b, field);
}

static void set_u64(const struct builder *b, enum field field, uint64_t value)
{
    if (begin_field(b, field)) {
        lua_pushinteger(b->L, (lua_Integer)value);
        lua_rawset(b->L, -3);
    }
}

/* Omits the field if the value is empty. */
static void set_bytes(const struct builder *b, enum field field, struct bytes value)
{
    if (value.size > 0 && begin_field(b, field)) {
        lua_pushlstring(b->L, (const char *)value.data, value.size);
        lua_rawset(b->L, -3);
    }
}

static void set_text(const struct builder *b, enum field field, const char *value)
{
    if (begin_field(b, field)) {
        lua_pushstring(b->L, value);
        lua_rawset(b->L, -3);
    }
}

/* Omits the field if the input is empty or malformed. Log contents are untrusted. */
static void set_decoded(const struct builder *b, enum field field, struct bytes input)
{
    if (input.size > 0 && begin_field(b, field)) {
        if (value_decode(b->L, input, NULL, NULL) != ERR_OK) {
            lua_pushnil(b->L);
        }
        lua_rawset(b->L, -3);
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

/* Sets user, cmd and args from a command, which is encoded as [name, arguments]. */
static void set_command(const struct builder *b, const struct entry *entry)
{
    struct entry_origin origin;
    struct reader r = reader_of(entry_command(entry->payload, &origin));
    set_bytes(b, FIELD_USER, origin.user);
    uint32_t count = read_array(&r);
    struct reader name = r; /* The name is read a second time, as a string. */
    if (count > 0) {
        set_decoded(b, FIELD_CMD, read_raw(&r));
    }
    if (!wants(b, FIELD_ARGS)) {
        return;
    }
    const bool has_map = count > 1 && reader_peek(&r) == WIRE_MAP;
    const bool is_wake = bytes_is(read_str_or_bin(&name, SIZE_MAX), "wake");
    if (bytes_is(entry->machine, "kv") && (is_wake || !has_map)) {
        /* The arguments of a kv command are always presented as a table. A client can send "wake"
         * with any arguments, because that command does not validate them. A hook that uses
         * ev.args.key would otherwise pass its tests, and then be stuck in production. */
        begin_field(b, FIELD_ARGS);
        lua_newtable(b->L);
        lua_rawset(b->L, -3);
    } else if (count > 1) {
        set_decoded(b, FIELD_ARGS, read_raw(&r));
    }
}

static void set_entry(const struct builder *b, const struct entry *entry)
{
    set_text(b, FIELD_KIND, entry_kind_name(entry->kind));
    set_u64(b, FIELD_CLUSTER_TIME_MS, (uint64_t)entry->cluster_time_ms);
    set_u64(b, FIELD_WALL_MS, (uint64_t)entry->wall_ms);
    set_u64(b, FIELD_TIME_MS, (uint64_t)entry->wall_ms); /* common to all events */
    set_bytes(b, FIELD_MACHINE, entry->machine);
    if (entry->kind == ENTRY_COMMAND) {
        set_command(b, entry);
    }
}

static void set_outcome(const struct builder *b, const struct feed_item *item)
{
    const enum err err = (enum err)(item->outcome & ~COMMIT_DUPLICATE);
    if (begin_field(b, FIELD_APPLIED)) {
        lua_pushboolean(b->L, item->outcome == 0);
        lua_rawset(b->L, -3);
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
    luaL_checkstack(L, 6, NULL);
    push_names(L);
    int count = __builtin_popcount(fields);
    lua_createtable(L, 0, count < USUAL_FIELDS ? count : USUAL_FIELDS);
    const struct builder *b = &(struct builder){.L = L, .fields = fields};
    set_text(b, FIELD_NAME, "commit");
    set_u64(b, FIELD_SEQ, item->first);
    set_u64(b, FIELD_TERM, term);
    set_u64(b, FIELD_INDEX, item->first);
    set_u64(b, FIELD_ENTRY_TERM, item->term);
    set_u64(b, FIELD_SIZE, item->entry.size);
    if (wants(b, FIELD_ID)) {
        set_id(b, item);
    }
    struct entry entry;
    if (entry_decode(item->entry, &entry) != ERR_OK) {
        set_text(b, FIELD_KIND, "unknown");
    } else {
        set_entry(b, &entry);
    }
    set_outcome(b, item);
    lua_remove(L, -2);
}
