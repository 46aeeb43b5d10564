#include "lua/string_pattern.h"

#include <lauxlib.h>
#include <string.h>

#include "lua/pattern.h"
#include "lua/value.h"

/* Budget context for one call. */
struct call {
    lua_State *L;
    const struct string_budget *budget;
    struct meter *meter;
};

static struct call begin(lua_State *L, const struct string_budget *budget)
{
    return (struct call){.L = L, .budget = budget, .meter = budget->meter(L)};
}

static void spend_bytes(const struct call *c, size_t size_bytes)
{
    enum { BYTES_PER_UNIT = 16 };
    if (!meter_spend(c->meter, 1 + size_bytes / BYTES_PER_UNIT)) {
        c->budget->exhausted(c->L);
    }
}

static struct bytes check_bytes(const struct call *c, int index)
{
    if (c->budget->normalize != NULL) {
        c->budget->normalize(c->L, index);
    }
    size_t size;
    const char *text = luaL_checklstring(c->L, index, &size);
    return bytes_of(text, size);
}

/* Compiles a pattern into a new userdata, since it may be too large for the C stack. */
static struct pattern *push_pattern(const struct call *c, int index, bool with_anchor)
{
    struct bytes text = check_bytes(c, index);
    size_t size = pattern_size(text.size);
    spend_bytes(c, size);
    struct pattern *p = lua_newuserdatauv(c->L, size, 0);
    pattern_compile(p, text, with_anchor);
    p->skips = c->budget->skips;
    return p;
}

/* Like pattern_search(), but raises an error for a faulty pattern or an exhausted budget. */
static bool search(const struct call *c, const struct pattern *p, struct bytes subject,
                   const uint8_t *from, struct pattern_match *match)
{
    bool found = pattern_search(p, subject, from, c->meter, match);
    if (c->meter->exhausted) {
        c->budget->exhausted(c->L);
    } else if (match->fault != NULL) {
        luaL_error(c->L, "%s", match->fault);
    }
    return found;
}

/* Pushes capture i, or the whole match if the pattern has no captures. */
static void push_capture(const struct call *call, const struct pattern *p, struct bytes subject,
                         const struct pattern_match *match, uint32_t i)
{
    lua_State *L = call->L;
    struct pattern_capture c = {.start = match->start, .end = match->end};
    if (p->captures_count > 0) {
        c = match->captures[i];
    }
    if ((p->unfinished >> i & 1) != 0) {
        luaL_error(L, "unfinished capture");
    } else if (c.end == NULL) { /* a position capture */
        lua_pushinteger(L, c.start - subject.data + 1);
    } else {
        if (call->budget->charge_capture != NULL) {
            call->budget->charge_capture(L, (size_t)(c.end - c.start));
        }
        lua_pushlstring(L, (const char *)c.start, (size_t)(c.end - c.start));
    }
}

/* Pushes all captures. If there are none and whole is set, pushes the whole match. */
static int push_captures(const struct call *c, const struct pattern *p, struct bytes subject,
                         const struct pattern_match *match, bool whole)
{
    uint32_t count = p->captures_count == 0 && whole ? 1 : p->captures_count;
    luaL_checkstack(c->L, (int)count, "too many captures");
    for (uint32_t i = 0; i < count; i++) {
        push_capture(c, p, subject, match, i);
    }
    return (int)count;
}

/* Converts the init argument to a pointer. Returns NULL if it is past the end. */
static const uint8_t *check_init(lua_State *L, int index, struct bytes subject)
{
    lua_Integer size = (lua_Integer)subject.size;
    lua_Integer init = luaL_optinteger(L, index, 1);
    if (init < 0) {
        init = init < -size ? 1 : size + init + 1;
    } else if (init == 0) {
        init = 1;
    }
    return init > size + 1 ? NULL : subject.data + (init - 1);
}

/* Returns true if the pattern has no special characters. As in Lua, ")" does not count. */
static bool is_plain(struct bytes pattern)
{
    for (size_t i = 0; i < pattern.size; i++) {
        if (pattern.data[i] != 0 && strchr("^$*+?.([%-", pattern.data[i]) != NULL) {
            return false;
        }
    }
    return true;
}

static int find_plain(lua_State *L, struct bytes subject, const uint8_t *from, struct bytes text)
{
    size_t left = subject.size - (size_t)(from - subject.data);
    const uint8_t *found = text.size == 0 ? from : memmem(from, left, text.data, text.size);
    if (found == NULL) {
        lua_pushnil(L);
        return 1;
    }
    lua_pushinteger(L, found - subject.data + 1);
    lua_pushinteger(L, found - subject.data + (lua_Integer)text.size);
    return 2;
}

static int find_or_match(lua_State *L, const struct string_budget *budget, bool find)
{
    struct call c = begin(L, budget);
    struct bytes subject = check_bytes(&c, 1);
    struct bytes text = check_bytes(&c, 2);
    const uint8_t *from = check_init(L, 3, subject);
    if (from == NULL) {
        lua_pushnil(L);
        return 1;
    }
    if (find && (lua_toboolean(L, 4) || is_plain(text))) {
        spend_bytes(&c, subject.size + text.size);
        return find_plain(L, subject, from, text);
    }
    const struct pattern *p = push_pattern(&c, 2, true);
    struct pattern_match match;
    if (!search(&c, p, subject, from, &match)) {
        lua_pushnil(L);
        return 1;
    }
    if (!find) {
        return push_captures(&c, p, subject, &match, true);
    }
    lua_pushinteger(L, match.start - subject.data + 1);
    lua_pushinteger(L, match.end - subject.data);
    return 2 + push_captures(&c, p, subject, &match, false);
}

int string_pattern_find(lua_State *L, const struct string_budget *budget)
{
    return find_or_match(L, budget, true);
}

int string_pattern_match(lua_State *L, const struct string_budget *budget)
{
    return find_or_match(L, budget, false);
}

/* Upvalues of the gmatch iterator. Both offsets are 0-based. */
enum {
    UP_SUBJECT = 1,
    UP_PATTERN,
    UP_FROM,     /* offset at which the next search starts; past the end once exhausted */
    UP_LAST_END, /* offset of the end of the last match, or -1 */
    UP_BUDGET,
    UP_COUNT = UP_BUDGET,
};

static int next_match(lua_State *L)
{
    struct call c = begin(L, lua_touserdata(L, lua_upvalueindex(UP_BUDGET)));
    struct bytes subject = check_bytes(&c, lua_upvalueindex(UP_SUBJECT));
    const struct pattern *p = lua_touserdata(L, lua_upvalueindex(UP_PATTERN));
    const uint8_t *from = subject.data + lua_tointeger(L, lua_upvalueindex(UP_FROM));
    lua_Integer last_end = lua_tointeger(L, lua_upvalueindex(UP_LAST_END));
    struct pattern_match match;
    while (from <= subject.data + subject.size && search(&c, p, subject, from, &match)) {
        /* Skip an empty match adjacent to the previous match. */
        if (match.end - subject.data == last_end) {
            from = match.start + 1;
            continue;
        }
        lua_pushinteger(L, match.end - subject.data);
        lua_copy(L, -1, lua_upvalueindex(UP_FROM));
        lua_replace(L, lua_upvalueindex(UP_LAST_END));
        return push_captures(&c, p, subject, &match, true);
    }
    lua_pushinteger(L, (lua_Integer)subject.size + 1);
    lua_replace(L, lua_upvalueindex(UP_FROM));
    return 0;
}

int string_pattern_gmatch(lua_State *L, const struct string_budget *budget)
{
    struct call c = begin(L, budget);
    struct bytes subject = check_bytes(&c, 1);
    const uint8_t *from = check_init(L, 3, subject);
    lua_settop(L, 2);
    push_pattern(&c, 2, false);
    lua_remove(L, 2); /* The compiled pattern takes the place of its text, after the subject. */
    lua_pushinteger(L, from == NULL ? (lua_Integer)subject.size + 1 : from - subject.data);
    lua_pushinteger(L, -1);
    lua_pushlightuserdata(L, (void *)budget);
    lua_pushcclosure(L, next_match, UP_COUNT);
    return 1;
}

/* ---- gsub ---------------------------------------------------------------------------------- */

enum { REPLACEMENT_ARG = 3 };

struct substitution {
    struct call call;
    lua_State *L;
    const struct pattern *p;
    struct bytes subject;
    struct buffer *out;
    size_t bytes_max;
};

static void add_bytes(struct substitution *s, struct bytes bytes)
{
    spend_bytes(&s->call, bytes.size);
    if (bytes.size > s->bytes_max - s->out->size) {
        luaL_error(s->L, "the resulting string is too large");
    }
    buffer_add_bytes(s->out, bytes);
}

static void add_value(struct substitution *s, int index)
{
    add_bytes(s, check_bytes(&s->call, index));
}

/* Expands a replacement string: %0 to %9 are captures, and %% is a literal %. */
static void add_template(struct substitution *s, const struct pattern_match *match)
{
    lua_State *L = s->L;
    struct bytes text = check_bytes(&s->call, REPLACEMENT_ARG);
    for (size_t i = 0; i < text.size; i++) {
        const uint8_t *percent = memchr(text.data + i, '%', text.size - i);
        size_t plain = percent == NULL ? text.size - i : (size_t)(percent - text.data) - i;
        add_bytes(s, bytes_of(text.data + i, plain));
        i += plain + 1; /* the character after the '%' */
        if (percent == NULL) {
            return;
        }
        uint8_t c = i < text.size ? text.data[i] : 0;
        uint32_t number = (uint32_t)c - '1'; /* 0-based index, if c is a digit from 1 to 9 */
        if (c == '%') {
            add_bytes(s, bytes_of("%", 1));
        } else if (c == '0') {
            add_bytes(s, bytes_of(match->start, (size_t)(match->end - match->start)));
        } else if (c < '1' || c > '9') {
            luaL_error(L, "invalid use of '%%' in replacement string");
        } else if (number > 0 && number >= s->p->captures_count) {
            /* %1 is always valid, because it means the whole match if there are no captures. */
            luaL_error(L, "invalid capture index %%%d", (int)number + 1);
        } else {
            push_capture(&s->call, s->p, s->subject, match, number);
            add_value(s, -1);
            lua_pop(L, 1);
        }
    }
}

/* Applies a table or function replacement. false and nil keep the original match. */
static void add_replacement(struct substitution *s, const struct pattern_match *match)
{
    lua_State *L = s->L;
    struct bytes whole = bytes_of(match->start, (size_t)(match->end - match->start));
    int top = lua_gettop(L);
    if (lua_type(L, REPLACEMENT_ARG) == LUA_TFUNCTION) {
        lua_pushvalue(L, REPLACEMENT_ARG);
        lua_call(L, push_captures(&s->call, s->p, s->subject, match, true), 1);
    } else {
        push_capture(&s->call, s->p, s->subject, match, 0);
        lua_gettable(L, REPLACEMENT_ARG);
    }
    if (!lua_toboolean(L, -1)) {
        add_bytes(s, whole);
    } else if (lua_isstring(L, -1)) {
        add_value(s, -1);
    } else {
        luaL_error(L, "invalid replacement value (a %s)", luaL_typename(L, -1));
    }
    lua_settop(L, top);
}

int string_pattern_gsub(lua_State *L, const struct string_budget *budget)
{
    struct call c = begin(L, budget);
    int type = lua_type(L, REPLACEMENT_ARG);
    bool is_table =
        type == LUA_TTABLE || (budget->is_table != NULL && budget->is_table(L, REPLACEMENT_ARG));
    bool is_template = type == LUA_TSTRING || type == LUA_TNUMBER;
    luaL_argexpected(L, is_template || type == LUA_TFUNCTION || is_table, REPLACEMENT_ARG,
                     "string/function/table");
    struct bytes subject = check_bytes(&c, 1);
    lua_Integer times_max = luaL_optinteger(L, 4, (lua_Integer)subject.size + 1);
    struct substitution s = {
        .call = c, .L = L, .subject = subject, .bytes_max = budget->string_bytes_max(L)};
    s.p = push_pattern(&c, 2, true);
    s.out = value_buffer_push(L);
    const uint8_t *end = subject.data + subject.size;
    const uint8_t *copied = subject.data; /* end of the input already written to out */
    const uint8_t *from = subject.data;
    const uint8_t *last_end = NULL;
    lua_Integer times = 0;
    struct pattern_match match;
    while (times < times_max && from <= end && search(&c, s.p, subject, from, &match)) {
        if (match.end == last_end) { /* Skip an empty match adjacent to the previous match. */
            from = match.start + 1;
        } else {
            add_bytes(&s, bytes_of(copied, (size_t)(match.start - copied)));
            if (is_template) {
                meter_spend(c.meter, budget->template_units); /* add_bytes() checks the meter. */
                add_template(&s, &match);
            } else {
                meter_spend(c.meter, budget->lookup_units);
                add_replacement(&s, &match);
            }
            times++;
            copied = from = last_end = match.end;
        }
        if (s.p->anchored) {
            break;
        }
    }
    add_bytes(&s, bytes_of(copied, (size_t)(end - copied)));
    lua_pushlstring(L, (const char *)s.out->data, s.out->size);
    buffer_close(s.out);
    lua_pushinteger(L, times);
    return 2;
}
