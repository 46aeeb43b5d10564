#include "machine/sandbox/source.h"

#include <stdbool.h>
#include <string.h>

#include "base/match.h"
#include "machine/sandbox/operands.h"

/* The compiler scans a list for each jump and all enclosing functions for each name. These limits
 * keep worst-case compilation at about 100 ms. */
enum { JUMPS_MAX = 4096, FUNCTIONS_NESTED_MAX = 16, BLOCKS_NESTED_MAX = 200 };

/* Scanner state. Strings and comments are skipped whole, because they may contain '#'. */
struct scan {
    const uint8_t *at;
    const uint8_t *end;
    unsigned line;
    unsigned jumps;
    unsigned functions;                  /* current function nesting depth */
    unsigned blocks;                     /* current block nesting depth, including functions */
    bool is_function[BLOCKS_NESTED_MAX]; /* for each open block */
};

static bool is_name_byte(uint8_t c)
{
    return (c >= 'a' && c <= 'z') || (c >= 'A' && c <= 'Z') || (c >= '0' && c <= '9') || c == '_';
}

/* Advances by one byte and counts lines. */
static void step(struct scan *s)
{
    if (*s->at == '\n') {
        s->line++;
    }
    s->at++;
}

/* Returns the level of the long bracket at the current '[', or -1 if it is not a long bracket. */
static int long_bracket_level(const struct scan *s)
{
    const uint8_t *at = s->at + 1;
    int level = 0;
    while (at < s->end && *at == '=') {
        level++;
        at++;
    }
    return at < s->end && *at == '[' ? level : -1;
}

static void skip_long_bracket(struct scan *s, int level)
{
    s->at += level + 2; /* the equal signs and the two brackets around them */
    for (; s->at < s->end; step(s)) {
        if (*s->at != ']') {
            continue;
        }
        const uint8_t *close = s->at + 1;
        int equals = 0;
        while (close < s->end && *close == '=' && equals < level) {
            close++;
            equals++;
        }
        if (equals == level && close < s->end && *close == ']') {
            s->at = close + 1;
            return;
        }
    }
}

static void skip_comment(struct scan *s)
{
    s->at += 2;
    if (s->at < s->end && *s->at == '[') {
        int level = long_bracket_level(s);
        if (level >= 0) {
            skip_long_bracket(s, level);
            return;
        }
    }
    while (s->at < s->end && *s->at != '\n' && *s->at != '\r') {
        s->at++;
    }
}

static void skip_string(struct scan *s)
{
    uint8_t quote = *s->at++;
    while (s->at < s->end && *s->at != quote) {
        if (*s->at == '\\' && s->end - s->at > 1) {
            s->at++; /* skip the escaped character */
        }
        step(s);
    }
    if (s->at < s->end) {
        s->at++;
    }
}

static struct bytes scan_name(struct scan *s)
{
    const uint8_t *start = s->at;
    while (s->at < s->end && is_name_byte(*s->at)) {
        s->at++;
    }
    return bytes_of(start, (size_t)(s->at - start));
}

static bool is_digit(uint8_t c)
{
    return c >= '0' && c <= '9';
}

/* Stops at the sign of an exponent, so 1e-5 yields three tokens. That is harmless, because
 * operands.c never ends an operand at + or -. */
static void skip_numeral(struct scan *s)
{
    while (s->at < s->end && (is_name_byte(*s->at) || *s->at == '.')) {
        s->at++;
    }
}

/* Skips an operator, or any other single byte. */
static void skip_symbol(struct scan *s)
{
    uint8_t c = *s->at++;
    uint8_t following = s->at < s->end ? *s->at : 0;
    bool is_comparison = following == '=' && (c == '=' || c == '~' || c == '<' || c == '>');
    bool is_doubled = following == c && (c == '<' || c == '>' || c == '/');
    if (c == '.' && following == '.') {
        bool is_ellipsis = s->end - s->at > 1 && s->at[1] == '.';
        s->at += is_ellipsis ? 2 : 1;
    } else if (is_comparison || is_doubled) {
        s->at++;
    }
}

/* Skips white space and comments. */
static void skip_blanks(struct scan *s)
{
    while (s->at < s->end) {
        if (*s->at == ' ' || (*s->at >= '\t' && *s->at <= '\r')) {
            step(s);
        } else if (s->end - s->at > 1 && s->at[0] == '-' && s->at[1] == '-') {
            skip_comment(s);
        } else {
            return;
        }
    }
}

/* Counts the jump or block that a word stands for, and enforces the limits on both. */
static enum err check_word(struct scan *s, struct bytes word, struct errmsg *errmsg)
{
    static const char *const jumps[] = {"and", "or", "elseif", "break", "goto", NULL};
    static const char *const opening[] = {"function", "if", "do", "repeat", NULL};
    static const char *const closing[] = {"end", "until", NULL};
    if (is_one_of(word, jumps)) {
        s->jumps++;
    } else if (is_one_of(word, opening) && s->blocks < BLOCKS_NESTED_MAX) {
        s->is_function[s->blocks] = bytes_is(word, "function");
        if (s->is_function[s->blocks]) {
            s->functions++;
        }
        s->blocks++;
    } else if (is_one_of(word, closing) && s->blocks > 0) {
        s->blocks--;
        if (s->is_function[s->blocks]) {
            s->functions--;
        }
    }
    if (s->jumps > JUMPS_MAX) {
        return err_format(
            errmsg, ERR_INVALID,
            "line %u: too many uses of and, or, elseif, break, goto and :: (limit is %d)", s->line,
            JUMPS_MAX);
    }
    if (s->functions > FUNCTIONS_NESTED_MAX || s->blocks == BLOCKS_NESTED_MAX) {
        return err_format(errmsg, ERR_INVALID,
                          "line %u: nesting is too deep (limit is %d functions and %d blocks)",
                          s->line, FUNCTIONS_NESTED_MAX, BLOCKS_NESTED_MAX - 1);
    }
    return ERR_OK;
}

/* Skips and checks the next token. */
static enum err scan_token(struct scan *s, struct errmsg *errmsg)
{
    uint8_t c = *s->at;
    uint8_t following = s->end - s->at > 1 ? s->at[1] : 0;
    if (is_digit(c) || (c == '.' && is_digit(following))) {
        skip_numeral(s);
    } else if (c == '"' || c == '\'') {
        skip_string(s);
    } else if (c == '[' && long_bracket_level(s) >= 0) {
        skip_long_bracket(s, long_bracket_level(s));
    } else if (is_name_byte(c)) {
        struct bytes name = scan_name(s);
        if (c == '_' && (bytes_is(name, "_ENV") || bytes_is(name, MACHINE_LENGTH_NAME))) {
            return err_format(errmsg, ERR_INVALID,
                              "line %u: %.*s is not available in state machines", s->line,
                              (int)name.size, (const char *)name.data);
        }
        return check_word(s, name, errmsg);
    } else if (c == ':' && following == ':') {
        s->at += 2; /* Each "::" of a label counts as a jump. */
        return check_word(s, bytes_of_string("goto"), errmsg);
    } else if (c == '^') {
        return err_format(errmsg, ERR_INVALID,
                          "line %u: ^ is not available in state machines because its rounding "
                          "depends on the CPU; use multiplication or shifts (1 << n)",
                          s->line);
    } else {
        skip_symbol(s);
    }
    return ERR_OK;
}

enum err machine_source_translate(struct bytes source, struct buffer *out, struct errmsg *errmsg)
{
    /* Cache the global in a local for speed. Omit the newline to preserve line numbers. */
    const char *prologue = "local " MACHINE_LENGTH_NAME " <const> = " MACHINE_LENGTH_NAME " ";
    buffer_add_bytes(out, bytes_of_string(prologue));
    struct scan s = {.at = source.data, .end = source.data + source.size, .line = 1};
    struct operands operands = {0};
    struct bytes token = {0};
    do {
        const struct bytes previous = token;
        const uint8_t *start = s.at;
        skip_blanks(&s);
        buffer_add(out, start, (size_t)(s.at - start));
        start = s.at;
        enum err e = s.at < s.end ? scan_token(&s, errmsg) : ERR_OK;
        if (e != ERR_OK) {
            return e;
        }
        token = bytes_of(start, (size_t)(s.at - start));
        if (token.size == 1 && *start == '#') {
            /* t.#x would become t._LEN ^ x, which is a power if the field is a number. */
            if (bytes_is(previous, ".")) {
                return err_format(errmsg, ERR_INVALID, "line %u: <name> expected near '#'", s.line);
            }
            token = bytes_of_string(" " MACHINE_LENGTH_NAME "^");
        }
        if (!operands_add_token(&operands, token, out)) {
            return err_format(errmsg, ERR_INVALID,
                              "line %u: nesting is too deep (limit is %d brackets and blocks)",
                              s.line, OPERANDS_NESTED_MAX - 1);
        }
    } while (token.size > 0); /* The final empty token completes the last operand. */
    return ERR_OK;
}
