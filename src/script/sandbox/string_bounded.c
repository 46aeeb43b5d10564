/* Bounded string.find, match, gmatch, gsub, format and rep for apps. The standard matcher cannot be
 * interrupted, so it is used only when the worst case is cheap. Patterns that may backtrack
 * excessively use a matcher with a step limit. */
#include <lauxlib.h>
#include <string.h>

#include "lua/string_pattern.h"
#include "script/core/host.h"
#include "script/core/thread.h"
#include "script/sandbox/sandbox.h"
#include "script/tasks/preempt.h"

/* STEPS_FAST_MAX limits the standard matcher to a few ms. The bounded matcher gets the work that
 * preempt_call_units() allows one call, whatever the size of the subject. A "unit" in this file is
 * the unit of that function. */
enum { STEPS_FAST_MAX = 1000000, STEPS_PER_UNIT = 2 };
/* Each byte of a subject can be a match, and replacing it costs much more than a step. */
enum { GSUB_FAST_BYTES_MAX = 32 << 10 };
/* Cost of one control character for %q, which calls snprintf(). */
enum { ESCAPE_UNITS = 10 };

/* Estimates whether the standard matcher could be slow. It can compare the whole pattern at every
 * position, even in a plain search. Each repetition multiplies the cost by the
 * subject length, and each `?` doubles it. Escaped characters and sets are counted too; a false
 * positive merely selects the bounded matcher. */
static bool may_be_slow(size_t subject_size, const char *pattern, size_t pattern_size)
{
    size_t positions = subject_size + 1;
    size_t steps = positions;
    if (positions * (pattern_size + 1) > STEPS_FAST_MAX) {
        return true;
    }
    for (size_t i = 0; i < pattern_size && steps <= STEPS_FAST_MAX; i++) {
        switch (pattern[i]) {
        case '*':
        case '+':
        case '-':
        case 'b': /* %b scans for the closing delimiter */
            steps *= positions;
            break;
        case '?':
            steps *= 2;
            break;
        default:
            break;
        }
    }
    return steps > STEPS_FAST_MAX;
}

static struct meter *reset_meter(lua_State *L)
{
    struct meter *meter = &thread_app(L)->host->string_meter;
    meter_fill(meter, preempt_call_units(L) * STEPS_PER_UNIT);
    return meter;
}

static void on_exhausted(lua_State *L)
{
    luaL_error(L, "pattern match exceeded the step limit");
}

/* The result is built outside the Lua heap and then copied into a Lua string. */
static size_t string_bytes_max(lua_State *L)
{
    const struct memory *memory = &thread_app(L)->memory;
    return memory->limit_bytes - memory->used_bytes;
}

static const struct string_budget budget = {.meter = reset_meter,
                                            .exhausted = on_exhausted,
                                            .string_bytes_max = string_bytes_max,
                                            .skips = true,
                                            .template_units = 4,
                                            .lookup_units = 24};

/* Selects the standard or bounded matcher. Upvalue: the original function, which reports argument
 * errors. */
static int dispatch_matcher(lua_State *L,
                            int (*bounded)(lua_State *L, const struct string_budget *budget))
{
    if (lua_isstring(L, 1) && lua_isstring(L, 2)) {
        size_t subject_size;
        size_t pattern_size;
        lua_tolstring(L, 1, &subject_size);
        const char *pattern = lua_tolstring(L, 2, &pattern_size);
        if (may_be_slow(subject_size, pattern, pattern_size)) {
            return bounded(L, &budget);
        }
    }
    return lua_tocfunction(L, lua_upvalueindex(1))(L);
}

static int find(lua_State *L)
{
    return dispatch_matcher(L, string_pattern_find);
}

static int match(lua_State *L)
{
    return dispatch_matcher(L, string_pattern_match);
}

static int gmatch(lua_State *L)
{
    return dispatch_matcher(L, string_pattern_gmatch);
}

static int gsub(lua_State *L)
{
    if (lua_type(L, 1) == LUA_TSTRING && lua_rawlen(L, 1) > GSUB_FAST_BYTES_MAX) {
        return string_pattern_gsub(L, &budget);
    }
    return dispatch_matcher(L, string_pattern_gsub);
}

static uint64_t count_control_bytes(lua_State *L, int index)
{
    size_t size = 0;
    const char *text = lua_type(L, index) == LUA_TSTRING ? lua_tolstring(L, index, &size) : NULL;
    uint64_t count = 0;
    for (size_t i = 0; i < size; i++) {
        count += (uint8_t)text[i] < ' ' || text[i] == 0x7f;
    }
    return count;
}

/* Returns the number of control characters in the arguments that %q consumes. */
static uint64_t count_quoted_control_bytes(lua_State *L)
{
    size_t size;
    const char *at = luaL_checklstring(L, 1, &size), *end = at + size;
    uint64_t count = 0;
    int argument = 1;
    /* Every conversion except %% takes one argument, and %q has no modifiers. */
    for (; at < end; at += 2) {
        at = memchr(at, '%', (size_t)(end - at));
        if (at == NULL) {
            break;
        }
        if (at + 1 == end) {
            break; /* The standard function reports the error. */
        }
        if (at[1] == '%') {
            continue;
        }
        argument++;
        if (argument > lua_gettop(L)) {
            break; /* Likewise. */
        }
        if (at[1] == 'q') {
            count += count_control_bytes(L, argument);
        }
    }
    return count;
}

static int format(lua_State *L)
{
    uint64_t escapes = count_quoted_control_bytes(L);
    if (escapes > 0 && escapes * ESCAPE_UNITS > preempt_call_units(L)) {
        return luaL_error(L, "too many control characters for '%%q'; quote the string in parts");
    }
    return lua_tocfunction(L, lua_upvalueindex(1))(L);
}

/* rep(text, count, separator?). Returns an empty result at once, because the standard version would
 * still loop count times. */
static int rep(lua_State *L)
{
    const bool is_text_empty = lua_type(L, 1) == LUA_TSTRING && lua_rawlen(L, 1) == 0;
    /* The raw length of a number is 0, but as a separator it is converted to its digits. */
    if (is_text_empty && lua_rawlen(L, 3) == 0 && lua_type(L, 3) != LUA_TNUMBER) {
        lua_settop(L, 1);
        return 1;
    }
    return lua_tocfunction(L, lua_upvalueindex(1))(L);
}

void string_bounded_open(lua_State *L)
{
    static const luaL_Reg functions[] = {{"find", find}, {"match", match}, {"gmatch", gmatch},
                                         {"gsub", gsub}, {"rep", rep},     {"format", format},
                                         {NULL, NULL}};
    sandbox_wrap(L, functions);
}
