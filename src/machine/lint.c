/* Detects uses of globals and library fields that the state machine sandbox does not provide.
 *
 * To test whether a name is used as a global, the linter prepends a local constant with that name
 * and recompiles. The bytecode changes only if the source references the global. */
#include <lauxlib.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/min.h"
#include "base/user_text.h"
#include "machine/internal.h"
#include "machine/sandbox/freeze.h"

enum { NAME_BYTES_MAX = 64, WORDS_MAX = 1024, LISTED_NAMES_MAX = 64 };
enum { GROUP_WORDS = 50 }; /* number of words that one compilation can rule out */

/* An identifier and optional field, e.g. "math", "random". */
struct word {
    char name[NAME_BYTES_MAX];
    char field[NAME_BYTES_MAX]; /* "": none */
    size_t at;                  /* source offset of the first occurrence; see also find_use() */
};

struct lint {
    struct machines *machines; /* provides the sandbox */
    struct bytes source;
    struct buffer code;           /* bytecode of the unmodified source */
    struct word words[WORDS_MAX]; /* unique names missing from the sandbox */
    size_t count;
    const struct word *found; /* first missing name actually used */
    struct buffer known;      /* available names, for the error message */
};

static bool is_name_byte(uint8_t c)
{
    return (c >= 'a' && c <= 'z') || (c >= 'A' && c <= 'Z') || (c >= '0' && c <= '9') || c == '_';
}

/* Returns true if the name at this offset follows "." or ":", but not the token ".." or "::". */
static bool is_field_at(struct bytes source, size_t at)
{
    if (at == 0 || (source.data[at - 1] != '.' && source.data[at - 1] != ':')) {
        return false;
    }
    return at == 1 || source.data[at - 2] != source.data[at - 1];
}

/* Advances past the letters, digits and underscores at *at. Copies them and returns true if they
 * form an identifier that fits in out. */
static bool read_identifier(struct bytes source, size_t *at, char out[NAME_BYTES_MAX])
{
    size_t start = *at;
    while (*at < source.size && is_name_byte(source.data[*at])) {
        (*at)++;
    }
    size_t size = *at - start;
    if (size == 0 || size >= NAME_BYTES_MAX ||
        (source.data[start] >= '0' && source.data[start] <= '9')) {
        return false;
    }
    memcpy(out, source.data + start, size);
    out[size] = 0;
    return true;
}

static void add_word(struct lint *lint, const struct word *word)
{
    for (size_t i = 0; i < lint->count; i++) {
        if (strcmp(lint->words[i].name, word->name) == 0 &&
            strcmp(lint->words[i].field, word->field) == 0) {
            return;
        }
    }
    if (lint->count < WORDS_MAX) {
        lint->words[lint->count++] = *word;
    }
}

/* Pushes the sandbox global or field named by word. Stack: [-0, +1]. */
static void push_sandbox_value(lua_State *L, int environment, const struct word *word)
{
    lua_getfield(L, environment, word->name);
    if (word->field[0] == 0) {
        return;
    }
    if (lua_istable(L, -1)) {
        machine_contents_push(L, -1);
        lua_getfield(L, -1, word->field);
        lua_replace(L, -3);
        lua_pop(L, 1);
    } else {
        lua_pop(L, 1);
        lua_pushboolean(L, 1); /* not a library, so the field cannot be checked */
    }
}

static void add_if_undefined(lua_State *L, int environment, struct lint *lint,
                             const struct word *word)
{
    push_sandbox_value(L, environment, word);
    if (lua_isnil(L, -1)) {
        add_word(lint, word);
    }
    lua_pop(L, 1);
}

/* Collects all identifiers that the sandbox does not define. These are only candidates, since they
 * include local variables, keywords, and the words of comments and strings. */
static enum err find_words(lua_State *L, void *ctx)
{
    struct lint *lint = ctx;
    lua_rawgeti(L, LUA_REGISTRYINDEX, lint->machines->environment_ref);
    machine_contents_push(L, -1);
    int environment = lua_gettop(L);
    struct bytes source = lint->source;
    for (size_t at = 0; at < source.size; at++) {
        struct word word = {.at = at};
        if (!read_identifier(source, &at, word.name) || is_field_at(source, word.at)) {
            continue;
        }
        size_t field_at = at + 1;
        if (field_at < source.size && source.data[at] == '.') {
            read_identifier(source, &field_at, word.field);
        }
        /* Check the name with its field, if any, and then the name alone. */
        add_if_undefined(L, environment, lint, &word);
        word.field[0] = 0;
        add_if_undefined(L, environment, lint, &word);
    }
    return ERR_OK;
}

/* ---- recompilation tests --------------------------------------------------------------------- */

static int add_to_buffer(lua_State *L, const void *data, size_t size, void *ctx)
{
    (void)L;
    buffer_add(ctx, data, size);
    return 0;
}

/* Compiles text to stripped bytecode and closes text. Returns an empty buffer on error. */
static struct buffer compile_take(lua_State *L, struct buffer *text)
{
    struct buffer code = {0};
    if (luaL_loadbufferx(L, (const char *)text->data, text->size, "=lint", "t") == LUA_OK) {
        lua_dump(L, add_to_buffer, &code, 1);
    }
    lua_pop(L, 1);
    buffer_close(text);
    return code;
}

enum effect { NO_EFFECT, CODE_CHANGED, COMPILE_ERROR };

/* Reports how inserting text at this source offset affects the bytecode. */
static enum effect test_insertion(lua_State *L, const struct lint *lint, size_t at,
                                  const char *text)
{
    struct buffer changed = {0};
    buffer_add(&changed, lint->source.data, at);
    buffer_add_bytes(&changed, bytes_of_string(text));
    buffer_add(&changed, lint->source.data + at, lint->source.size - at);
    struct buffer code = compile_take(L, &changed);
    enum effect effect = CODE_CHANGED;
    if (code.size == 0) {
        effect = COMPILE_ERROR;
    } else if (bytes_equal(buffer_bytes(&code), buffer_bytes(&lint->code))) {
        effect = NO_EFFECT;
    }
    buffer_close(&code);
    return effect;
}

/* Reports how prepending a constant for each word affects the bytecode. */
static enum effect test_shadowing(lua_State *L, const struct lint *lint, const struct word *words,
                                  size_t count)
{
    struct buffer text = {0};
    for (size_t i = 0; i < count; i++) {
        buffer_add_format(&text, "local %s <const> = 1 ", words[i].name);
    }
    enum effect effect = test_insertion(L, lint, 0, buffer_text(&text));
    buffer_close(&text);
    return effect;
}

/* Returns true if the word occurs as a complete name at this offset. */
static bool occurs_at(const struct lint *lint, const struct word *word, size_t at)
{
    char text[2 * NAME_BYTES_MAX + 1];
    int size = snprintf(text, sizeof text, "%s%s%s", word->name, word->field[0] != 0 ? "." : "",
                        word->field);
    const uint8_t *data = lint->source.data;
    size_t end = at + (size_t)size;
    if (end > lint->source.size || memcmp(data + at, text, (size_t)size) != 0) {
        return false;
    }
    bool extends_left = at > 0 && is_name_byte(data[at - 1]);
    bool extends_right = end < lint->source.size && is_name_byte(data[end]);
    return !extends_left && !extends_right && !is_field_at(lint->source, at);
}

/* Moves word->at to a place where the word is used as code, or returns false. At such a place,
 * renaming the word changes the bytecode (ruling out comments), but inserting a space does not
 * (ruling out strings). */
static bool find_use(lua_State *L, const struct lint *lint, struct word *word)
{
    if (test_shadowing(L, lint, word, 1) != CODE_CHANGED) {
        return false;
    }
    /* In "math.random", the part to rename is the one after the dot. */
    size_t part_offset = word->field[0] != 0 ? strlen(word->name) + 1 : 0;
    for (size_t at = word->at; at < lint->source.size; at++) {
        if (occurs_at(lint, word, at) &&
            test_insertion(L, lint, at + part_offset, "no_") == CODE_CHANGED &&
            test_insertion(L, lint, at + part_offset, " ") == NO_EFFECT) {
            word->at = at;
            return true;
        }
    }
    return false;
}

/* Sets lint->found to the first candidate that the code uses. Argument: the struct lint. */
static int find_undefined_use(lua_State *L)
{
    struct lint *lint = lua_touserdata(L, 1);
    struct buffer source = {0};
    buffer_add_bytes(&source, lint->source);
    lint->code = compile_take(L, &source);
    for (size_t i = 0; i < lint->count; i += GROUP_WORDS) {
        size_t count = min_u64(lint->count - i, GROUP_WORDS);
        if (test_shadowing(L, lint, &lint->words[i], count) == NO_EFFECT) {
            continue;
        }
        for (size_t j = i; j < i + count; j++) {
            if (find_use(L, lint, &lint->words[j])) {
                lint->found = &lint->words[j];
                return 0;
            }
        }
    }
    return 0;
}

/* ---- error reporting ------------------------------------------------------------------------- */

/* Inserts a name into a sorted array of count names, which has room for it. */
static void insert_sorted(const char **names, size_t count, const char *name)
{
    size_t at = count;
    for (; at > 0 && strcmp(names[at - 1], name) > 0; at--) {
        names[at] = names[at - 1];
    }
    names[at] = name;
}

/* Sets lint->known to the alternatives to lint->found in sorted order, e.g. "abs, ceil, ...". Omits
 * internal names, which begin with an underscore. */
static enum err list_known(lua_State *L, void *ctx)
{
    struct lint *lint = ctx;
    lua_rawgeti(L, LUA_REGISTRYINDEX, lint->machines->environment_ref);
    machine_contents_push(L, -1);
    if (lint->found->field[0] != 0) {
        lua_getfield(L, -1, lint->found->name);
        machine_contents_push(L, -1);
    }
    const char *names[LISTED_NAMES_MAX];
    size_t count = 0;
    lua_pushnil(L);
    while (lua_next(L, -2) && count < LISTED_NAMES_MAX) {
        lua_pop(L, 1);
        if (lua_type(L, -1) == LUA_TSTRING && lua_tostring(L, -1)[0] != '_') {
            insert_sorted(names, count, lua_tostring(L, -1));
            count++;
        }
    }
    for (size_t i = 0; i < count; i++) {
        buffer_add_format(&lint->known, "%s%s", i > 0 ? ", " : "", names[i]);
    }
    return ERR_OK;
}

static unsigned line_of(struct bytes source, size_t at)
{
    unsigned line = 1;
    for (size_t i = 0; i < at; i++) {
        if (source.data[i] == '\n') {
            line++;
        }
    }
    return line;
}

static enum err run_lint(struct lint *lint, struct errmsg *errmsg)
{
    struct machine_call call = {.body = find_words, .ctx = lint, .errmsg = errmsg};
    if (machine_call(lint->machines, &call) != ERR_OK) {
        return ERR_IO;
    }
    lua_State *L = luaL_newstate(); /* Unlike the sandbox, it has no budget to exhaust. */
    if (L == NULL) {
        return ERR_IO;
    }
    lua_pushcfunction(L, find_undefined_use);
    lua_pushlightuserdata(L, lint);
    lua_pcall(L, 1, 0, 0); /* fails only when out of memory */
    lua_close(L);
    const struct word *word = lint->found;
    if (word == NULL) {
        return ERR_OK;
    }
    call.body = list_known;
    machine_call(lint->machines, &call);
    return err_format(errmsg, ERR_INVALID,
                      "line %u: %s%s%s is not available in state machines; available: %s",
                      line_of(lint->source, word->at), word->name, word->field[0] != 0 ? "." : "",
                      word->field, buffer_text(&lint->known));
}

enum err machines_lint(struct bytes source, struct machine_info *info, struct errmsg *errmsg)
{
    enum err e = machines_check(source, info, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    struct lint *lint = NEW(struct lint);
    lint->source = user_text_skip_mark(source);
    lint->machines = machine_host_new(&(struct machines_options){.state = NULL}, errmsg);
    e = lint->machines != NULL ? run_lint(lint, errmsg) : ERR_IO;
    machines_free(lint->machines);
    buffer_close(&lint->code);
    buffer_close(&lint->known);
    free(lint);
    return e;
}
