#include "machine/sandbox/operands.h"

#include <string.h>

#include "machine/sandbox/source.h"

enum token_kind {
    TOKEN_OTHER,
    TOKEN_NAME,
    TOKEN_LITERAL, /* a number, nil, true, false or `...` */
    TOKEN_STRING,
    TOKEN_CONCAT,
    TOKEN_TIGHT,   /* binds more tightly than `..` */
    TOKEN_BITWISE, /* &, | or ~, but not a shift */
    TOKEN_COMPARISON,
    TOKEN_BRACKET, /* opens a level */
    TOKEN_BLOCK,   /* a keyword that opens a level */
    TOKEN_CLOSER,  /* a bracket or keyword that closes a level */
};

static enum token_kind classify_word(struct bytes word)
{
    /* Indexed by length. Each row ends with an empty entry, so row 0 matches nothing. */
    static const struct keyword {
        const char *text;
        enum token_kind kind;
    } keywords[][6] = {
        [2] = {{"do", TOKEN_BLOCK}, {"if", TOKEN_BLOCK}, {"in", TOKEN_OTHER}, {"or", TOKEN_OTHER}},
        [3] = {{"and", TOKEN_OTHER},
               {"end", TOKEN_CLOSER},
               {"for", TOKEN_OTHER},
               {"nil", TOKEN_LITERAL},
               {"not", TOKEN_OTHER}},
        [4] = {{"else", TOKEN_OTHER},
               {"goto", TOKEN_OTHER},
               {"then", TOKEN_OTHER},
               {"true", TOKEN_LITERAL}},
        [5] = {{"break", TOKEN_OTHER},
               {"false", TOKEN_LITERAL},
               {"local", TOKEN_OTHER},
               {"until", TOKEN_CLOSER},
               {"while", TOKEN_OTHER}},
        [6] = {{"elseif", TOKEN_OTHER}, {"repeat", TOKEN_BLOCK}, {"return", TOKEN_OTHER}},
        [8] = {{"function", TOKEN_BLOCK}},
    };
    size_t row = word.size < sizeof keywords / sizeof *keywords ? word.size : 0;
    for (const struct keyword *k = keywords[row]; k->text != NULL; k++) {
        if ((uint8_t)k->text[0] == word.data[0] && memcmp(k->text, word.data, word.size) == 0) {
            return k->kind;
        }
    }
    return TOKEN_NAME;
}

/* The scanner in source.c delivers whole tokens, so the first two bytes and the size suffice to
 * classify a symbol. */
static enum token_kind classify(struct bytes token)
{
    static const enum token_kind symbols[UINT8_MAX + 1] = {
        ['('] = TOKEN_BRACKET, ['['] = TOKEN_BRACKET,    ['{'] = TOKEN_BRACKET,
        [')'] = TOKEN_CLOSER,  [']'] = TOKEN_CLOSER,     ['}'] = TOKEN_CLOSER,
        ['.'] = TOKEN_TIGHT,   [':'] = TOKEN_TIGHT,      ['+'] = TOKEN_TIGHT,
        ['-'] = TOKEN_TIGHT,   ['*'] = TOKEN_TIGHT,      ['/'] = TOKEN_TIGHT,
        ['%'] = TOKEN_TIGHT,   ['&'] = TOKEN_BITWISE,    ['|'] = TOKEN_BITWISE,
        ['~'] = TOKEN_BITWISE, ['<'] = TOKEN_COMPARISON, ['>'] = TOKEN_COMPARISON,
    };
    const uint8_t c = token.size > 0 ? token.data[0] : 0;
    if (c == '_' || (c >= 'a' && c <= 'z') || (c >= 'A' && c <= 'Z')) {
        return classify_word(token);
    }
    if (c >= '0' && c <= '9') {
        return TOKEN_LITERAL;
    }
    if (token.size <= 1 || c == '/') { /* Floor division is of the same kind as division. */
        return symbols[c];
    }
    if (c == '"' || c == '\'' || c == '[') { /* Only a long string has more bytes after `[`. */
        return TOKEN_STRING;
    }
    if (c == '.') { /* The others are `...` and numbers such as `.5`. */
        return bytes_is(token, "..") ? TOKEN_CONCAT : TOKEN_LITERAL;
    }
    /* This separates ==, ~=, <= and >= from <<, >>, :: and the replacement of `#`. */
    return token.data[1] == '=' ? TOKEN_COMPARISON : TOKEN_OTHER;
}

/* Inserts text at or before the end of the last token, and moves o->end accordingly. */
static void insert(struct operands *o, size_t offset, const char *text, struct buffer *out)
{
    struct bytes added = bytes_of_string(text);
    buffer_reserve(out, added.size);
    memmove(out->data + offset + added.size, out->data + offset, out->size - offset);
    memcpy(out->data + offset, added.data, added.size);
    out->size += added.size;
    o->end += added.size;
}

/* Adds the pending suffixes, unless the next token continues the complete operand before it. */
static void finish_operand(struct operands *o, struct bytes next, enum token_kind kind,
                           struct buffer *out)
{
    struct operand_level *level = &o->levels[o->depth];
    /* A parenthesis after an operand normally calls it. A literal cannot be called, so in
     * `x = a .. 1 (f)()` the parenthesis starts the next statement. */
    bool starts_statement = o->state == OPERAND_VALUE && bytes_is(next, "(");
    bool is_call_or_index = kind == TOKEN_STRING || (kind == TOKEN_BRACKET && !starts_statement);
    if (kind == TOKEN_CONCAT || kind == TOKEN_TIGHT || is_call_or_index) {
        return;
    }
    if (level->needs_concat) {
        insert(o, o->end, " .. -" MACHINE_LENGTH_NAME " ", out);
    }
    if (level->needs_shift) {
        insert(o, o->end, ">>0 ", out);
    }
    if (level->needs_concat && starts_statement) {
        insert(o, o->end, ";", out); /* The parenthesis must not become a call of _LEN. */
    }
    level->needs_concat = level->needs_shift = false;
}

/* Returns the state after a string or a table, which is a call if it follows a prefix. */
static enum operand_state state_after_argument(const struct operands *o)
{
    return o->state == OPERAND_PREFIX ? OPERAND_PREFIX : OPERAND_VALUE;
}

static void open_level(struct operands *o, struct bytes token, enum token_kind kind)
{
    enum operand_state closed = OPERAND_PREFIX;
    if (kind == TOKEN_BLOCK) {
        closed = bytes_is(token, "function") ? OPERAND_VALUE : OPERAND_EXPECTED;
    } else if (token.data[0] == '{') {
        closed = state_after_argument(o);
    }
    o->levels[++o->depth] =
        (struct operand_level){.opener = token.data[0], .start = o->end, .closed_state = closed};
}

/* Leaves the innermost level, rewrites it if it is a key with a comparison, and returns the state
 * after its closing token. */
static enum operand_state close_level(struct operands *o, struct buffer *out)
{
    if (o->depth == 0) {
        return OPERAND_EXPECTED; /* The compiler reports the error. */
    }
    const struct operand_level *level = &o->levels[o->depth--];
    if (level->has_comparison && level->opener == '[') {
        insert(o, level->start, "nil and true or ", out);
    } else if (level->has_comparison && level->opener == '(') {
        /* Parentheses generate no code, so t[(a == b)] needs the same rewrite as t[a == b]. */
        o->levels[o->depth].has_comparison = true;
    }
    return level->closed_state;
}

bool operands_add_token(struct operands *o, struct bytes token, struct buffer *out)
{
    struct operand_level *level = &o->levels[o->depth];
    const enum token_kind kind = classify(token);
    const bool follows_operand = o->state == OPERAND_VALUE || o->state == OPERAND_PREFIX;
    if (follows_operand && (level->needs_concat || level->needs_shift)) {
        finish_operand(o, token, kind, out);
    }
    /* The faulty jump (operands.h) comes from an `and` or `or` in the right operand. Both bind more
     * loosely than a bitwise operator, so they must be in parentheses, possibly after a `not`. */
    if (o->state == OPERAND_BITWISE && (bytes_is(token, "(") || bytes_is(token, "not"))) {
        level->needs_shift = true;
    }
    buffer_add_bytes(out, token);
    o->end = out->size;

    enum operand_state state = OPERAND_EXPECTED;
    switch (kind) {
    case TOKEN_NAME:
        state = OPERAND_PREFIX;
        break;
    case TOKEN_LITERAL:
        state = OPERAND_VALUE;
        break;
    case TOKEN_STRING:
        state = state_after_argument(o);
        break;
    case TOKEN_CONCAT:
        level->needs_concat = true;
        break;
    case TOKEN_BITWISE:
        state = follows_operand ? OPERAND_BITWISE : OPERAND_EXPECTED;
        break;
    case TOKEN_COMPARISON:
        level->has_comparison = true;
        break;
    case TOKEN_BRACKET:
    case TOKEN_BLOCK:
        if (o->depth + 1 == OPERANDS_NESTED_MAX) {
            return false;
        }
        open_level(o, token, kind);
        break;
    case TOKEN_CLOSER:
        state = close_level(o, out);
        break;
    case TOKEN_TIGHT:
    case TOKEN_OTHER:
        break;
    }
    o->state = state;
    return true;
}
