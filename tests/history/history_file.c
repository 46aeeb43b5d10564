#include "history/history_file.h"

#include <stdlib.h>
#include <string.h>

#include "base/assert.h"
#include "base/pair_map.h"

enum event_type { EVENT_INVOKE, EVENT_OK, EVENT_FAIL, EVENT_INFO };

/* A parsed line. Its bytes point into the input or the scratch buffer. */
struct event {
    bool skip;
    bool has_process, has_type, has_function;
    uint64_t process;
    enum event_type type;
    enum history_function function;
    struct bytes key, value, expected;
    bool has_pair; /* the value field was an [expected value] pair */
};

struct parser {
    struct history *history;
    struct buffer scratch; /* unescaped strings of the current line */
    struct pair_map open;  /* process -> pending operation + 1, or 0 */
    uint64_t line;
    const char *at, *end; /* unparsed part of the line */
    struct errmsg *errmsg;
};

/* ---- tokens ---------------------------------------------------------------------------------- */

static bool is_blank(char c)
{
    return c == ' ' || c == '\t' || c == ',' || c == '\r';
}

static void skip_blanks(struct parser *p)
{
    while (p->at < p->end && is_blank(*p->at)) {
        p->at++;
    }
}

/* Consumes c if it is the next non-blank character. */
static bool consume(struct parser *p, char c)
{
    skip_blanks(p);
    if (p->at == p->end || *p->at != c) {
        return false;
    }
    p->at++;
    return true;
}

static enum err malformed(const struct parser *p, const char *what)
{
    return err_format(p->errmsg, ERR_INVALID, "line %llu: %s", (unsigned long long)p->line, what);
}

/* Parses and unescapes a quoted string. */
static enum err parse_string(struct parser *p, struct bytes *out)
{
    /* The scratch buffer is sized for the whole line, so earlier views stay valid. */
    uint8_t *start = p->scratch.data + p->scratch.size;
    size_t size = 0;
    for (p->at++; p->at < p->end && *p->at != '"'; p->at++) {
        char c = *p->at;
        if (c == '\\') {
            if (++p->at == p->end) {
                break;
            }
            c = *p->at == 'n' ? '\n' : *p->at == 't' ? '\t' : *p->at == 'r' ? '\r' : *p->at;
        }
        start[size++] = (uint8_t)c;
    }
    if (p->at == p->end) {
        return malformed(p, "unterminated string");
    }
    p->at++;
    p->scratch.size += size;
    *out = bytes_of(start, size);
    return ERR_OK;
}

/* Parses a number, keyword, symbol, string or nil. */
static enum err parse_token(struct parser *p, struct bytes *out)
{
    skip_blanks(p);
    if (p->at < p->end && *p->at == '"') {
        return parse_string(p, out);
    }
    const char *start = p->at;
    while (p->at < p->end && !is_blank(*p->at) && strchr("[]{}\"", *p->at) == NULL) {
        p->at++;
    }
    if (p->at == start) {
        return malformed(p, "a value is missing");
    }
    *out = bytes_of(start, (size_t)(p->at - start));
    if (bytes_is(*out, "nil")) {
        *out = bytes_of(NULL, 0);
    }
    return ERR_OK;
}

/* Parses a token or a bracketed pair. */
static enum err parse_value(struct parser *p, struct event *event)
{
    if (!consume(p, '[')) {
        return parse_token(p, &event->value);
    }
    event->has_pair = true;
    enum err e = parse_token(p, &event->expected);
    if (e == ERR_OK) {
        e = parse_token(p, &event->value);
    }
    return e == ERR_OK && !consume(p, ']') ? malformed(p, "unterminated value pair") : e;
}

/* ---- fields common to both formats ----------------------------------------------------------- */

static enum err read_process(const struct parser *p, struct bytes word, struct event *event)
{
    if (bytes_is(word, ":nemesis")) {
        event->skip = true;
        return ERR_OK;
    }
    uint64_t n = 0;
    for (size_t i = 0; i < word.size; i++) {
        if (word.data[i] < '0' || word.data[i] > '9' || i >= 18) {
            return malformed(p, "process must be a number");
        }
        n = 10 * n + (uint64_t)(word.data[i] - '0');
    }
    event->process = n;
    event->has_process = true;
    return word.size > 0 ? ERR_OK : malformed(p, "process must be a number");
}

static enum err read_type(const struct parser *p, struct bytes word, struct event *event)
{
    static const char *const names[] = {":invoke", ":ok", ":fail", ":info"};
    for (size_t i = 0; i < sizeof names / sizeof names[0]; i++) {
        if (bytes_is(word, names[i])) {
            event->type = (enum event_type)i;
            event->has_type = true;
            return ERR_OK;
        }
    }
    return malformed(p, "event type must be :invoke, :ok, :fail or :info");
}

static enum err read_function(const struct parser *p, struct bytes word, struct event *event)
{
    static const struct {
        const char *name;
        enum history_function function;
    } names[] = {{":read", HISTORY_READ}, {":get", HISTORY_READ}, {":write", HISTORY_WRITE},
                 {":put", HISTORY_WRITE}, {":cas", HISTORY_CAS},  {":append", HISTORY_APPEND}};
    for (size_t i = 0; i < sizeof names / sizeof names[0]; i++) {
        if (bytes_is(word, names[i].name)) {
            event->function = names[i].function;
            event->has_function = true;
            return ERR_OK;
        }
    }
    return malformed(p, "function must be :read, :write, :cas, :get, :put or :append");
}

/* ---- the two formats ------------------------------------------------------------------------- */

static const char jepsen_prefix[] = "jepsen.util - ";

static enum err parse_jepsen(struct parser *p, struct event *event)
{
    const char *dash =
        memmem(p->at, (size_t)(p->end - p->at), jepsen_prefix, sizeof jepsen_prefix - 1);
    if (dash == NULL) {
        return malformed(p, "expected a Jepsen log line or an EDN map");
    }
    p->at = dash + sizeof jepsen_prefix - 1;
    struct bytes word = {0};
    enum err e = parse_token(p, &word);
    if (e == ERR_OK) {
        e = read_process(p, word, event);
    }
    if (e != ERR_OK || event->skip) {
        return e;
    }
    if ((e = parse_token(p, &word)) != ERR_OK || (e = read_type(p, word, event)) != ERR_OK ||
        (e = parse_token(p, &word)) != ERR_OK || (e = read_function(p, word, event)) != ERR_OK ||
        (e = parse_value(p, event)) != ERR_OK) {
        return e;
    }
    skip_blanks(p);
    return p->at == p->end ? ERR_OK : malformed(p, "trailing text after the value");
}

/* Skips the value of an unused field such as :time or :error. */
static enum err skip_form(struct parser *p)
{
    struct bytes ignored = {0};
    uint32_t depth = 0;
    do {
        enum err e = ERR_OK;
        skip_blanks(p);
        if (p->at < p->end && (*p->at == '[' || *p->at == '{')) {
            p->at++;
            depth++;
        } else if (depth > 0 && p->at < p->end && (*p->at == ']' || *p->at == '}')) {
            p->at++;
            depth--;
        } else if ((e = parse_token(p, &ignored)) != ERR_OK) {
            return e;
        }
    } while (depth > 0);
    return ERR_OK;
}

static enum err parse_field(struct parser *p, struct event *event)
{
    struct bytes name = {0}, word = {0};
    enum err e = parse_token(p, &name);
    if (e != ERR_OK) {
        return e;
    }
    if (bytes_is(name, ":value")) {
        return parse_value(p, event);
    }
    if (bytes_is(name, ":key")) {
        return parse_token(p, &event->key);
    }
    if (!bytes_is(name, ":process") && !bytes_is(name, ":type") && !bytes_is(name, ":f")) {
        return skip_form(p);
    }
    e = parse_token(p, &word);
    if (e != ERR_OK) {
        return e;
    }
    return bytes_is(name, ":process") ? read_process(p, word, event)
           : bytes_is(name, ":type")  ? read_type(p, word, event)
                                      : read_function(p, word, event);
}

static enum err parse_edn(struct parser *p, struct event *event)
{
    p->at++;
    while (!consume(p, '}')) {
        skip_blanks(p);
        if (p->at == p->end) {
            return malformed(p, "unterminated map");
        }
        enum err e = parse_field(p, event);
        if (e != ERR_OK || event->skip) {
            return e;
        }
    }
    skip_blanks(p);
    if (p->at != p->end) {
        return malformed(p, "trailing text after the map");
    }
    if (!event->has_process || !event->has_type || !event->has_function) {
        return malformed(p, "event must have :process, :type and :f");
    }
    return ERR_OK;
}

/* ---- events ---------------------------------------------------------------------------------- */

static enum err too_large(const struct parser *p, enum err e)
{
    return err_format(p->errmsg, e, "line %llu: too many operations or too much value data",
                      (unsigned long long)p->line);
}

static enum err add_invocation(struct parser *p, const struct event *event)
{
    struct history_call call = {
        .client = event->process,
        .function = event->function,
        .key = event->key,
        .value = event->value,
        .expected = event->expected,
        .position = p->line,
    };
    if ((event->function == HISTORY_CAS) != event->has_pair) {
        return malformed(p, "[expected value] is required for :cas and invalid otherwise");
    }
    struct pair_key process = {.a = event->process};
    uint64_t *open = pair_map_get(&p->open, process);
    if (open != NULL && *open != 0) {
        return malformed(p, "the previous operation of this process has not returned");
    }
    uint32_t operation;
    enum err e = history_invoke(p->history, &call, &operation);
    if (e != ERR_OK) {
        return too_large(p, e);
    }
    if (open == NULL) {
        pair_map_put(&p->open, process, (uint64_t)operation + 1);
    } else {
        *open = (uint64_t)operation + 1;
    }
    return ERR_OK;
}

static enum err add_return(struct parser *p, const struct event *event)
{
    static const enum history_outcome outcomes[] = {
        [EVENT_OK] = HISTORY_OK, [EVENT_FAIL] = HISTORY_FAILED, [EVENT_INFO] = HISTORY_UNKNOWN};
    uint64_t *open = pair_map_get(&p->open, (struct pair_key){.a = event->process});
    if (open == NULL || *open == 0) {
        return malformed(p, "return without a matching invocation");
    }
    if (event->function == HISTORY_READ && event->has_pair) {
        return malformed(p, "a read must return a single value");
    }
    uint32_t operation = (uint32_t)(*open - 1), count;
    *open = 0;
    if (history_operations(p->history, &count)[operation].function != event->function) {
        return malformed(p, "return does not match the invoked function");
    }
    enum err e =
        history_return(p->history, operation, outcomes[event->type], event->value, p->line);
    ASSERT(e != ERR_INVALID);
    return e == ERR_OK ? ERR_OK : too_large(p, e);
}

/* Parses the line between p->at and p->end. */
static enum err parse_line(struct parser *p, bool *has_format, enum history_format *format)
{
    skip_blanks(p);
    if (p->at == p->end) {
        return ERR_OK;
    }
    enum history_format this_format = *p->at == '{' ? HISTORY_EDN_MAPS : HISTORY_JEPSEN_LOG;
    if (*has_format && this_format != *format) {
        return malformed(p, "format differs from the preceding lines");
    }
    buffer_clear(&p->scratch);
    buffer_reserve(&p->scratch, (size_t)(p->end - p->at));
    struct event event = {0};
    enum err e = this_format == HISTORY_EDN_MAPS ? parse_edn(p, &event) : parse_jepsen(p, &event);
    if (e != ERR_OK || event.skip) {
        return e;
    }
    *has_format = true;
    *format = this_format;
    return event.type == EVENT_INVOKE ? add_invocation(p, &event) : add_return(p, &event);
}

enum err history_parse(struct bytes text, struct history **out, enum history_format *format,
                       struct errmsg *errmsg)
{
    struct parser p = {.history = history_new("line"), .errmsg = errmsg};
    const char *at = (const char *)text.data, *end = at + text.size;
    bool has_format = false;
    enum err e = ERR_OK;
    while (e == ERR_OK && at < end) {
        const char *newline = memchr(at, '\n', (size_t)(end - at));
        p.line++;
        p.at = at;
        p.end = newline != NULL ? newline : end;
        at = newline != NULL ? newline + 1 : end;
        e = parse_line(&p, &has_format, format);
    }
    if (e == ERR_OK && !has_format) {
        e = err_format(errmsg, ERR_INVALID, "history contains no events");
    }
    if (e == ERR_OK) {
        *out = p.history;
    } else {
        history_free(p.history);
    }
    buffer_close(&p.scratch);
    pair_map_close(&p.open);
    return e;
}
