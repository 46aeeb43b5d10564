/* mk.msgpack, and the decoders for the records that the node returns. */
#include <lauxlib.h>

#include "lua/value.h"
#include "script/api/api.h"
#include "script/core/report.h"
#include "script/core/thread.h"
#include "script/tasks/preempt.h"

/* msgpack.encode(value) -> bytes. Stack: [-1, +1]. Raises: unserializable value. */
static int msgpack_encode(lua_State *L)
{
    luaL_checkany(L, 1);
    struct errmsg errmsg = {.text = ""};
    struct buffer *value = value_buffer_push(L);
    /* The collector does not see the size of the buffer, so free it when this call ends. */
    lua_toclose(L, -1);
    if (value_encode_large(L, 1, thread_app(L)->memory.limit_bytes, value, &errmsg) != ERR_OK) {
        return report_usage_error(L, errmsg.text);
    }
    lua_pushlstring(L, (const char *)value->data, value->size);
    return 1;
}

/* Decodes argument 1 without preemption. Pushes the value, with mk.null for nil, or nil, err. */
static int decode_at_once(lua_State *L, const struct value_limits *limits)
{
    size_t size;
    const char *text = luaL_checklstring(L, 1, &size);
    struct errmsg errmsg = {.text = ""};
    enum err e = value_decode(L, bytes_of(text, size), limits, &errmsg);
    if (e != ERR_OK) {
        return report_fail(L, e, errmsg.text);
    }
    if (lua_isnil(L, -1)) {
        value_push_null(L);
    }
    return 1;
}

/* The state of a call of msgpack.decode(), which can be preempted between steps. */
struct decoding {
    struct preempt_steps steps; /* must be first; see decode_step() */
    struct value_builder builder;
};

int api_build_value(lua_State *L, struct value_builder *builder)
{
    struct errmsg errmsg;
    bool is_done;
    enum err e = value_builder_step(L, builder, API_STEP_BYTES, &is_done, &errmsg);
    if (e != ERR_OK) {
        return report_fail(L, e, errmsg.text);
    }
    return is_done ? 1 : PREEMPT_AGAIN;
}

static int decode_step(lua_State *L, struct preempt_steps *steps)
{
    return api_build_value(L, &((struct decoding *)steps)->builder);
}

/* msgpack.decode(bytes) -> value | nil, err. nil decodes to mk.null. Stack: [-1, +1 or +2]. */
static int msgpack_decode(lua_State *L)
{
    size_t size;
    const char *text = luaL_checklstring(L, 1, &size);
    struct decoding *d = lua_newuserdatauv(L, sizeof *d, 0);
    *d = (struct decoding){.steps.step = decode_step,
                           .builder.reader = reader_of(bytes_of(text, size))};
    return preempt_run_steps(L, &d->steps);
}

int api_decode_records(lua_State *L)
{
    return decode_at_once(L, &(struct value_limits){.keeps_values_encoded = true});
}

int api_decode_stored(lua_State *L)
{
    return decode_at_once(L, NULL);
}

int api_msgpack_open(lua_State *L)
{
    static const luaL_Reg functions[] = {
        {"encode", msgpack_encode}, {"decode", msgpack_decode}, {NULL, NULL}};
    luaL_newlib(L, functions);
    return 1;
}
