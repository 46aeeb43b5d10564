/* The C part of mk.json; see lua/moonkeeper/api/json.lua. */
#include <lauxlib.h>

#include "lua/json.h"
#include "lua/value.h"
#include "script/api/api.h"
#include "script/core/host.h"
#include "script/core/report.h"
#include "script/core/thread.h"
#include "script/protobuf/text_buffer.h"
#include "script/tasks/preempt.h"
#include "script/tasks/task.h"

/* The upvalues of converter_step(). */
enum { UPVALUE_INPUT = 1, UPVALUE_WRITER, UPVALUE_BUFFER, UPVALUES_COUNT = UPVALUE_BUFFER };

/* The closure step() -> the buffer after the last step, otherwise nothing; or nil, err if the
 * client's budget is exhausted. Raises: unrepresentable value. */
static int converter_step(lua_State *L)
{
    struct json_writer *writer = lua_touserdata(L, lua_upvalueindex(UPVALUE_WRITER));
    struct text_buffer *buffer = lua_touserdata(L, lua_upvalueindex(UPVALUE_BUFFER));
    struct errmsg errmsg = {.text = ""};
    bool is_done;
    if (json_writer_step(writer, API_STEP_BYTES, &buffer->text, &is_done, &errmsg) != ERR_OK) {
        text_buffer_clear(buffer);
        return luaL_error(L, "%s", errmsg.text);
    }
    if (text_buffer_charge(buffer) != ERR_OK) {
        return report_fail(L, ERR_BUSY, BUDGET_EXCEEDED);
    }
    if (!is_done) {
        return 0;
    }
    lua_pushvalue(L, lua_upvalueindex(UPVALUE_BUFFER));
    return 1;
}

/* json.converter(msgpack) -> step, buffer. Converts leniently. The text stays in the buffer
 * (text_buffer.h) and is charged to the client of the task. Stack: [-1, +2]. */
static int json_converter(lua_State *L)
{
    size_t size;
    const char *value = luaL_checklstring(L, 1, &size);
    lua_settop(L, 1); /* The closure keeps the input alive. */
    struct json_writer *writer = lua_newuserdatauv(L, sizeof *writer, 0);
    *writer =
        (struct json_writer){.reader = reader_of(bytes_of(value, size)), .style.lenient = true};
    const struct task *task = thread_app(L)->host->current;
    text_buffer_push(L, task != NULL ? task->account : NULL);
    lua_pushcclosure(L, converter_step, UPVALUES_COUNT);
    lua_getupvalue(L, -1, UPVALUE_BUFFER);
    return 2;
}

/* A conversion in either direction. Both pass through MessagePack, outside the Lua heap. */
struct conversion {
    struct preempt_steps steps; /* comes first, so that a step can cast it to the conversion */
    struct buffer packed;       /* the MessagePack */
    struct buffer text;         /* the result of encoding */
    struct json_parser parser;  /* decoding: from the text to packed */
    union {
        struct value_builder builder; /* decoding: from packed to a Lua value */
        struct json_writer writer;    /* encoding: from packed to text */
    };
};

static int close_conversion(lua_State *L)
{
    struct conversion *c = lua_touserdata(L, 1);
    buffer_close(&c->packed);
    buffer_close(&c->text);
    json_parser_close(&c->parser);
    return 0;
}

/* The conversion is closed when the calling function ends in any way. Stack: [-0, +1]. */
static struct conversion *push_conversion(lua_State *L)
{
    struct conversion *c = lua_newuserdatauv(L, sizeof *c, 0);
    *c = (struct conversion){0};
    value_set_finalizer(L, "moonkeeper.conversion", close_conversion);
    lua_toclose(L, -1);
    return c;
}

static int write_step(lua_State *L, struct preempt_steps *steps)
{
    struct conversion *c = (struct conversion *)steps;
    struct errmsg errmsg;
    bool is_done;
    if (json_writer_step(&c->writer, API_STEP_BYTES, &c->text, &is_done, &errmsg) != ERR_OK) {
        return report_usage_error(L, errmsg.text);
    }
    if (c->text.size > thread_app(L)->memory.limit_bytes) {
        return report_usage_error(L, "the value is too large");
    }
    if (!is_done) {
        return PREEMPT_AGAIN;
    }
    lua_pushlstring(L, (const char *)c->text.data, c->text.size);
    return 1;
}

/* Lets the app's other tasks run between the steps of the conversion on top of the stack. */
static int write_yielding(lua_State *L, int status, lua_KContext ctx)
{
    (void)status;
    (void)ctx;
    task_require_waitable(L);
    int results = write_step(L, lua_touserdata(L, -1));
    return results == PREEMPT_AGAIN ? task_yield(L, write_yielding) : results;
}

/* json.encode(value, indent, is_lenient, yields?) -> text. Stack: [-4, +1].
 * Raises: unrepresentable value. */
static int json_encode(lua_State *L)
{
    const struct json_style style = {.indent = (unsigned)luaL_checkinteger(L, 2),
                                     .lenient = lua_toboolean(L, 3)};
    const bool yields = lua_toboolean(L, 4);
    struct conversion *c = push_conversion(L);
    struct errmsg errmsg;
    if (value_encode_large(L, 1, thread_app(L)->memory.limit_bytes, &c->packed, &errmsg) !=
        ERR_OK) {
        return report_usage_error(L, errmsg.text);
    }
    c->writer = (struct json_writer){.reader = reader_of(buffer_bytes(&c->packed)), .style = style};
    c->steps.step = write_step;
    return yields ? write_yielding(L, LUA_OK, 0) : preempt_run_steps(L, &c->steps);
}

static int build_step(lua_State *L, struct preempt_steps *steps)
{
    return api_build_value(L, &((struct conversion *)steps)->builder);
}

static int parse_step(lua_State *L, struct preempt_steps *steps)
{
    struct conversion *c = (struct conversion *)steps;
    struct errmsg errmsg;
    bool is_done;
    enum err e = json_parser_step(&c->parser, API_STEP_BYTES, &is_done, &errmsg);
    if (e != ERR_OK) {
        return report_fail(L, e, errmsg.text);
    }
    if (!is_done) {
        return PREEMPT_AGAIN;
    }
    c->builder = (struct value_builder){.reader = reader_of(buffer_bytes(&c->packed)),
                                        .rejects_duplicate_keys = c->parser.checked_keys_max > 0};
    steps->step = build_step;
    return build_step(L, steps);
}

/* Decodes the text in argument 1, which may have at most values_max values. */
static int decode_up_to(lua_State *L, size_t values_max, bool rejects_duplicate_keys)
{
    /* The parser reports the position of a duplicate key, but must sort the keys in one step. The
     * builder finds the duplicates in larger objects. */
    enum { SORTED_KEYS_MAX = 4096 };
    size_t size;
    const char *text = luaL_checklstring(L, 1, &size);
    struct conversion *c = push_conversion(L);
    json_parser_init(&c->parser, bytes_of(text, size), &c->packed);
    c->parser.values_max = values_max;
    c->parser.checked_keys_max = rejects_duplicate_keys ? SORTED_KEYS_MAX : 0;
    c->steps.step = parse_step;
    return preempt_run_steps(L, &c->steps);
}

/* json.decode(text) -> value | nil, err. null decodes to mk.null. Stack: [-1, +1 or +2]. */
static int json_decode(lua_State *L)
{
    return decode_up_to(L, INT32_MAX, true);
}

/* json.decode_lenient(text) -> value | nil, err. Like json.decode, but the last of several equal keys
 * wins. Stack: [-1, +1 or +2]. */
static int json_decode_lenient(lua_State *L)
{
    return decode_up_to(L, INT32_MAX, false);
}

/* json.decode_request(text) -> value | nil, err. Like json.decode, but limits the number of values,
 * so that one client cannot stall or exhaust an app that serves others. Stack: [-1, +1 or +2]. */
static int json_decode_request(lua_State *L)
{
    /* Enough for the 128 KiB of arguments of a task, and the rest of its submission. */
    enum { REQUEST_VALUES_MAX = (1 << 16) + 256 };
    return decode_up_to(L, REQUEST_VALUES_MAX, true);
}

int api_json_open(lua_State *L)
{
    static const luaL_Reg functions[] = {{"converter", json_converter},
                                         {"encode", json_encode},
                                         {"decode", json_decode},
                                         {"decode_lenient", json_decode_lenient},
                                         {"decode_request", json_decode_request},
                                         {NULL, NULL}};
    luaL_newlib(L, functions);
    return 1;
}
