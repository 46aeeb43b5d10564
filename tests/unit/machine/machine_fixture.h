/* Fixture that runs state machines on a standalone state. Arguments are given as Lua expressions,
 * and results are formatted as text. */
#ifndef MK_TESTS_MACHINE_FIXTURE_H
#define MK_TESTS_MACHINE_FIXTURE_H

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include <cmocka.h>
#include <lauxlib.h>
#include <lualib.h>

#include "base/alloc.h"
#include "base/bytes.h"
#include "lua/value.h"
#include "machine/internal.h"
#include "machine/machine.h"
#include "state/state.h"
#include "wire/reader.h"
#include "wire/writer.h"

struct host {
    struct state *state;
    struct machines *machines;
    uint64_t index;    /* Index of the last entry. */
    uint64_t term;     /* Term of the next entry. */
    int64_t passed_ms; /* Time added to the default of 1 ms per entry. */
    int64_t wall_ms;
    uint64_t fence;                    /* leadership token of commands, or 0 */
    struct bytes user;                 /* sender of commands and queries; empty: an administrator */
    const struct machine_quota *quota; /* NULL: unlimited */
    lua_State *L;                      /* Separate Lua state for evaluating arguments. */
    struct buffer result;
    struct buffer shown;
    struct errmsg errmsg;
};

static inline void show_value(struct reader *r, struct buffer *out)
{
    switch (reader_peek(r)) {
    case WIRE_NIL:
        read_nil(r);
        buffer_add_format(out, "nil");
        return;
    case WIRE_BOOL:
        buffer_add_format(out, "%s", read_bool(r) ? "true" : "false");
        return;
    case WIRE_UINT:
    case WIRE_INT:
        buffer_add_format(out, "%lld", (long long)read_i64(r));
        return;
    case WIRE_FLOAT:
        buffer_add_format(out, "%gf", read_f64(r));
        return;
    case WIRE_STR:
    case WIRE_BIN: {
        struct bytes text = read_str_or_bin(r, SIZE_MAX);
        buffer_add_format(out, "\"%.*s\"", (int)text.size, (const char *)text.data);
        return;
    }
    case WIRE_ARRAY: {
        buffer_add_format(out, "[");
        for (uint32_t i = 0, n = read_array(r); i < n; i++) {
            buffer_add_format(out, i > 0 ? "," : "");
            show_value(r, out);
        }
        buffer_add_format(out, "]");
        return;
    }
    case WIRE_MAP: {
        buffer_add_format(out, "{");
        for (uint32_t i = 0, n = read_map(r); i < n; i++) {
            buffer_add_format(out, i > 0 ? "," : "");
            struct value_key key;
            assert_true(value_key_read(r, &key));
            if (key.kind == VALUE_KEY_STRING) {
                buffer_add_format(out, "%.*s=", (int)key.string.size,
                                  (const char *)key.string.data);
            } else {
                buffer_add_format(
                    out, "[%g]=", key.kind == VALUE_KEY_FLOAT ? key.number : (double)key.integer);
            }
            show_value(r, out);
        }
        buffer_add_format(out, "}");
        return;
    }
    default:
        fail_msg("not a MessagePack value");
    }
}

/* Formats a MessagePack value. The result is valid until the next call. */
static inline const char *show(struct host *h, struct bytes value)
{
    struct reader r = reader_of(value);
    buffer_clear(&h->shown);
    show_value(&r, &h->shown);
    assert_int_equal(reader_end(&r), ERR_OK);
    return buffer_text(&h->shown);
}

/* Evaluates a Lua expression and appends its encoded value. */
static inline void add_expression(struct host *h, const char *expression, struct buffer *out)
{
    struct errmsg errmsg = {.text = ""};
    lua_pushfstring(h->L, "return %s", expression);
    if (luaL_dostring(h->L, lua_tostring(h->L, -1)) != LUA_OK) {
        fail_msg("%s", lua_tostring(h->L, -1));
    }
    if (value_encode(h->L, -1, SIZE_MAX, out, &errmsg) != ERR_OK) {
        fail_msg("%s: %s", expression, errmsg.text);
    }
    lua_settop(h->L, 0);
}

static inline lua_State *new_argument_state(void)
{
    lua_State *L = luaL_newstate();
    value_open(L);
    luaL_openlibs(L);
    lua_newtable(L);
    value_push_null(L);
    lua_setfield(L, -2, "null");
    lua_pushcfunction(L, value_array);
    lua_setfield(L, -2, "array");
    lua_setglobal(L, "mk");
    return L;
}

static inline struct host *host_new_limited(uint64_t instructions_max, size_t memory_bytes_max)
{
    struct host *h = NEW(struct host);
    h->term = 1;
    h->state = state_new();
    struct machines_options options = {
        .state = h->state,
        .instructions_max = instructions_max,
        .memory_bytes_max = memory_bytes_max,
    };
    h->machines = machines_new(&options, &h->errmsg);
    if (h->machines == NULL) {
        fail_msg("%s", h->errmsg.text);
    }
    machines_set_cluster_version(h->machines, MACHINES_CLUSTER_VERSION);
    h->L = new_argument_state();
    return h;
}

/* Makes the installed state machines see st through views, as the bundled ones do. */
static inline void use_views(struct host *h)
{
    for (size_t i = 0; i < h->machines->count; i++) {
        h->machines->list[i]->is_bundled = true;
    }
}

static inline struct host *host_new(void)
{
    return host_new_limited(0, 0);
}

static inline void host_free(struct host *h)
{
    machines_free(h->machines);
    state_check(h->state);
    state_free(h->state);
    lua_close(h->L);
    buffer_close(&h->result);
    buffer_close(&h->shown);
    free(h);
}

static inline int64_t cluster_time_ms(const struct host *h)
{
    return 1000000 + (int64_t)h->index + h->passed_ms;
}

static inline struct machine_position next_entry(struct host *h)
{
    h->index++;
    return (struct machine_position){
        .index = h->index,
        .term = h->term,
        .cluster_time_ms = cluster_time_ms(h),
        .wall_ms = h->wall_ms,
    };
}

static inline enum err install(struct host *h, const char *source)
{
    struct machine_position at = next_entry(h);
    h->errmsg.text[0] = 0;
    enum err e = machines_install(h->machines, &at, bytes_of_string(source), NULL, &h->errmsg);
    assert_false(state_in_transaction(h->state));
    return e;
}

static inline void install_ok(struct host *h, const char *source)
{
    if (install(h, source) != ERR_OK) {
        fail_msg("%s", h->errmsg.text);
    }
}

/* Installs a state machine "m" with the given fields, such as "init = ..., apply = {...}". */
static inline void install_m(struct host *h, const char *fields)
{
    struct buffer source = {0};
    buffer_add_format(&source, "return { name = 'm', version = 1, %s }", fields);
    install_ok(h, buffer_text(&source));
    buffer_close(&source);
}

static inline enum err apply(struct host *h, const char *machine, const char *command,
                             const char *arguments)
{
    struct buffer payload = {0};
    write_array(&payload, 2);
    write_text(&payload, command);
    add_expression(h, arguments, &payload);
    struct machine_command c = {
        .machine = bytes_of_string(machine),
        .payload = buffer_bytes(&payload),
        .at = next_entry(h),
        .user = h->user,
        .quota = h->quota,
        .fence = h->fence,
    };
    buffer_clear(&h->result);
    h->errmsg.text[0] = 0;
    enum err e = machines_apply(h->machines, &c, &h->result, &h->errmsg);
    assert_false(state_in_transaction(h->state));
    buffer_close(&payload);
    return e;
}

static inline enum err query(struct host *h, const char *machine, const char *name,
                             const char *arguments)
{
    struct buffer args = {0};
    add_expression(h, arguments, &args);
    struct machine_query q = {
        .machine = bytes_of_string(machine),
        .name = bytes_of_string(name),
        .args = buffer_bytes(&args),
        .user = h->user,
        .at = {.index = h->index,
               .term = h->term,
               .cluster_time_ms = cluster_time_ms(h),
               .wall_ms = h->wall_ms},
    };
    struct state_hash before = state_hash(h->state);
    buffer_clear(&h->result);
    h->errmsg.text[0] = 0;
    enum err e = machines_query(h->machines, &q, &h->result, &h->errmsg);
    assert_true(state_hash_equal(before, state_hash(h->state)));
    buffer_close(&args);
    return e;
}

#define assert_applies(h, machine, command, arguments, expected)                \
    do {                                                                        \
        if (apply((h), (machine), (command), (arguments)) != ERR_OK) {          \
            fail_msg("%s", (h)->errmsg.text);                                   \
        }                                                                       \
        assert_string_equal(show((h), buffer_bytes(&(h)->result)), (expected)); \
    } while (0)

#define assert_replies(h, machine, name, arguments, expected)                   \
    do {                                                                        \
        if (query((h), (machine), (name), (arguments)) != ERR_OK) {             \
            fail_msg("%s", (h)->errmsg.text);                                   \
        }                                                                       \
        assert_string_equal(show((h), buffer_bytes(&(h)->result)), (expected)); \
    } while (0)

/* Asserts that the command fails with `error`, that the message contains `words`, and that the
 * state is unchanged. */
#define assert_rejected(h, machine, command, arguments, error, words)              \
    do {                                                                           \
        struct state_hash hash_before_ = state_hash((h)->state);                   \
        enum err refused_ = apply((h), (machine), (command), (arguments));         \
        if (strstr((h)->errmsg.text, (words)) == NULL) {                           \
            fail_msg("\"%s\" does not contain \"%s\"", (h)->errmsg.text, (words)); \
        }                                                                          \
        assert_string_equal(err_name(refused_), err_name(error));                  \
        assert_true(state_hash_equal(hash_before_, state_hash((h)->state)));       \
    } while (0)

/* Asserts the value and version of a kv key. A NULL value means that the key must not exist. */
static inline void assert_value(struct host *h, const char *key, const char *value,
                                uint64_t version)
{
    char arguments[64], expected[256];
    snprintf(arguments, sizeof arguments, "{key='%s'}", key);
    assert_int_equal(query(h, "kv", "get", arguments), ERR_OK);
    const char *shown = show(h, buffer_bytes(&h->result));
    if (value == NULL) {
        snprintf(expected, sizeof expected, "{index=%llu}", (unsigned long long)h->index);
        assert_string_equal(shown, expected);
    } else {
        snprintf(expected, sizeof expected, "value=%s,version=%llu}", value,
                 (unsigned long long)version);
        if (strstr(shown, expected) == NULL) {
            fail_msg("%s is not %s", shown, expected);
        }
    }
}

/* Reads a file relative to the source directory. The caller must free the result. */
static inline char *read_text_file(const char *path)
{
    FILE *f = fopen(path, "rb");
    assert_non_null(f);
    struct buffer text = {0};
    size_t got;
    do {
        uint8_t *at = buffer_reserve(&text, 4096);
        got = fread(at, 1, 4096, f);
        text.size += got;
    } while (got > 0);
    fclose(f);
    char *copy = alloc_string(buffer_text(&text));
    buffer_close(&text);
    return copy;
}

static inline void install_kv(struct host *h)
{
    char *source = read_text_file("lua/moonkeeper/machines/kv.sm.lua");
    install_ok(h, source);
    free(source);
}

#endif
