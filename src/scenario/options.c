#include "scenario/options.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/nearest.h"
#include "config/schema.h"
#include "node/options.h"
#include "scenario/lua_text.h"
#include "script/script.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum { US_PER_MS = 1000, LOG_ENTRIES_MAX = 100000, NAME_MAX_BYTES = 64, PATH_MAX_BYTES = 4096 };
enum { DURATION_MS_MAX = 1000000000 };

_Static_assert(TARGET_NODES_MAX == 32, "the message in parse_node_count() states this limit");
_Static_assert(TARGET_SCRIPTS_MAX == 16, "the message in parse_scripts() states this limit");

/* Parser state. Only the first error is kept. */
struct parser {
    struct reader r;
    const char *action; /* the Lua function, for error messages */
    struct target_options *o;
    struct bytes config;   /* default for scripts without their own config */
    const char *key;       /* the option that is being parsed */
    bool has_latency;      /* latency_ms was given, which overrides a network preset */
    bool accepts_settings; /* also accept node configuration settings */
    struct errmsg *errmsg;
    enum err err;
};

static void fail(struct parser *p, const char *expected)
{
    if (p->err == ERR_OK) {
        p->err =
            err_format(p->errmsg, ERR_INVALID, "%s: %s must be %s", p->action, p->key, expected);
    }
}

/* Fails the current option if the reader has an error. Returns true if there is no error so far. */
static bool check_read(struct parser *p, const char *expected)
{
    if (p->err == ERR_OK && p->r.err != ERR_OK) {
        fail(p, expected);
    }
    return p->err == ERR_OK;
}

/* ---- scalar values --------------------------------------------------------------------------- */

static void parse_count(struct parser *p, void *out)
{
    uint64_t value = read_u64(&p->r);
    if (check_read(p, "a non-negative integer")) {
        *(uint64_t *)out = value;
    }
}

static void parse_node_count(struct parser *p, void *out)
{
    uint32_t value = read_u32_max(&p->r, TARGET_NODES_MAX);
    if (check_read(p, "a node count between 0 and 32")) {
        *(uint32_t *)out = value;
    }
}

static void parse_probability(struct parser *p, void *out)
{
    double value = read_f64(&p->r);
    static const char expected[] = "a probability between 0 and 1";
    if (check_read(p, expected) && !(value >= 0 && value <= 1)) {
        fail(p, expected);
    }
    *(double *)out = value;
}

/* Parses {min, max} or a single number, given in milliseconds, into a struct target_range. */
static void parse_duration_range(struct parser *p, void *out)
{
    static const char expected[] = "{ min, max } in ms";
    double min, max;
    if (reader_peek(&p->r) == WIRE_ARRAY) {
        read_array_of(&p->r, 2);
        min = read_f64(&p->r);
        max = read_f64(&p->r);
    } else {
        min = max = read_f64(&p->r);
    }
    if (check_read(p, expected) && !(min >= 0 && min <= max && max <= (double)DURATION_MS_MAX)) {
        fail(p, expected);
    }
    if (p->err == ERR_OK) {
        struct target_range *range = out;
        range->min_us = (uint64_t)(min * (double)US_PER_MS);
        range->max_us = (uint64_t)(max * (double)US_PER_MS);
    }
}

/* ---- network --------------------------------------------------------------------------------- */

static void parse_latency(struct parser *p, void *out)
{
    p->has_latency = true;
    parse_duration_range(p, out);
}

static void parse_network(struct parser *p, void *out)
{
    static const struct {
        const char *name;
        struct target_range latency;
    } presets[] = {
        {"lan", {.min_us = 50, .max_us = 250}},
        {"cloud", {.min_us = 500, .max_us = 1500}},
        {"wan", {.min_us = 10 * US_PER_MS, .max_us = 20 * US_PER_MS}},
    };
    (void)out;
    struct bytes name = read_str_or_bin(&p->r, NAME_MAX_BYTES);
    for (size_t i = 0; i < sizeof presets / sizeof presets[0]; i++) {
        if (bytes_is(name, presets[i].name)) {
            if (!p->has_latency) {
                p->o->latency = presets[i].latency;
            }
            return;
        }
    }
    fail(p, "\"lan\", \"cloud\" or \"wan\"");
}

/* ---- scripts --------------------------------------------------------------------------------- */

/* Returns a copy of a nonempty string, which the caller frees. On error, fails the option and
 * returns NULL. */
static char *parse_text(struct parser *p, size_t bytes_max, const char *expected)
{
    struct bytes text = read_str_or_bin(&p->r, bytes_max);
    if (!check_read(p, expected) || text.size == 0 || memchr(text.data, 0, text.size) != NULL) {
        fail(p, expected);
        return NULL;
    }
    char *copy = alloc_zeroed(text.size + 1, 1);
    memcpy(copy, text.data, text.size);
    return copy;
}

/* Validates lua_path up front, because simulated targets would not detect the error. */
static void check_lua_path(struct parser *p, const char *lua_path)
{
    struct bytes template;
    if (lua_path != NULL && config_lua_path_is_invalid(lua_path, &template)) {
        fail(p, "a list whose lua_path templates each contain \"?\", such as "
                "\"lib/?.lua;lib/?/init.lua\"");
    }
}

static const char script_expected[] =
    "a list of files, or of { script = file, name = text, config = table, lua_path = text }";

static void parse_script_fields(struct parser *p, struct target_script *s)
{
    uint32_t count = read_map(&p->r);
    for (uint32_t i = 0; i < count && p->err == ERR_OK; i++) {
        struct bytes key = read_str_or_bin(&p->r, NAME_MAX_BYTES);
        if (bytes_is(key, "script") && s->path == NULL) {
            s->path = parse_text(p, PATH_MAX_BYTES, script_expected);
        } else if (bytes_is(key, "name") && s->name == NULL) {
            s->name = parse_text(p, NAME_MAX_BYTES, script_expected);
        } else if (bytes_is(key, "lua_path") && s->lua_path == NULL) {
            s->lua_path = parse_text(p, PATH_MAX_BYTES, script_expected);
            check_lua_path(p, s->lua_path);
        } else if (bytes_is(key, "config")) {
            buffer_add_bytes(&s->config, read_raw(&p->r));
        } else {
            fail(p, script_expected);
        }
    }
}

/* Parses a file name or a table, and adds the script to the options. */
static void parse_script(struct parser *p)
{
    struct target_script *s = &p->o->scripts[p->o->scripts_count++];
    if (reader_peek(&p->r) == WIRE_MAP) {
        parse_script_fields(p, s);
    } else {
        s->path = parse_text(p, PATH_MAX_BYTES, script_expected);
    }
    if (s->path == NULL) {
        fail(p, script_expected);
    } else if (s->name == NULL) {
        char name[SCRIPT_NAME_MAX];
        script_default_name(s->path, name);
        s->name = alloc_string(name);
    }
}

static void parse_scripts(struct parser *p, void *out)
{
    (void)out;
    uint32_t count = read_array(&p->r);
    if (check_read(p, "a list of files") && count > TARGET_SCRIPTS_MAX) {
        fail(p, "a list of at most 16 files");
    }
    for (uint32_t i = 0; i < count && p->err == ERR_OK; i++) {
        parse_script(p);
    }
}

static void parse_config(struct parser *p, void *out)
{
    (void)out;
    if (reader_peek(&p->r) != WIRE_MAP) {
        fail(p, "a table (passed to scripts as mk.config)");
        return;
    }
    p->config = read_raw(&p->r);
}

/* ---- logs ------------------------------------------------------------------------------------ */

static void parse_terms(struct parser *p, struct target_log *log)
{
    static const char expected[] = "a list of positive, non-decreasing terms for each node";
    uint32_t count = read_array(&p->r);
    if (!check_read(p, expected) || count > LOG_ENTRIES_MAX || log->terms != NULL) {
        fail(p, expected);
        return;
    }
    /* terms is not NULL even for an empty log, which shows that the node's log was given. */
    log->terms = alloc_zeroed(count > 0 ? count : 1, sizeof *log->terms);
    log->count = count;
    uint64_t last = 1;
    for (uint32_t i = 0; i < count; i++) {
        log->terms[i] = read_u64(&p->r);
        if (!check_read(p, expected) || log->terms[i] < last || log->terms[i] > UINT32_MAX) {
            fail(p, expected);
            return;
        }
        last = log->terms[i];
    }
}

static void parse_logs(struct parser *p, void *out)
{
    (void)out;
    static const char expected[] = "a table of logs indexed by node number";
    bool is_list = reader_peek(&p->r) == WIRE_ARRAY;
    uint32_t count = is_list ? read_array(&p->r) : read_map(&p->r);
    for (uint32_t i = 0; i < count; i++) {
        if (!check_read(p, expected)) {
            return;
        }
        uint64_t node = is_list ? i + 1 : read_u64(&p->r);
        if (p->r.err != ERR_OK || node < 1 || node > TARGET_NODES_MAX) {
            fail(p, expected);
            return;
        }
        parse_terms(p, &p->o->logs[node - 1]);
    }
}

/* ---- node settings --------------------------------------------------------------------------- */

/* Returns the setting with this key, or NULL if there is none or the simulation does not support
 * it. */
static const struct setting *find_setting(const struct setting *settings, struct bytes key)
{
    while (settings->key != NULL && !bytes_is(key, settings->key)) {
        settings++;
    }
    return settings->key != NULL && settings->simulated ? settings : NULL;
}

/* Appends a setting as Lua source. It is validated later, like a configuration file. */
static void parse_setting(struct parser *p, const struct setting *s)
{
    struct buffer *out = &p->o->settings;
    buffer_add_format(out, "%s = ", s->key);
    if (s->kind != SETTING_GROUP || reader_peek(&p->r) != WIRE_MAP) {
        lua_text_value(out, &p->r);
    } else {
        buffer_add_u8(out, '{');
        uint32_t count = read_map(&p->r);
        for (uint32_t i = 0; i < count && p->err == ERR_OK; i++) {
            struct bytes key = read_str_or_bin(&p->r, NAME_MAX_BYTES);
            const struct setting *member = find_setting(s->settings, key);
            if (member == NULL) {
                p->err = err_format(p->errmsg, ERR_INVALID, "%s: unknown option \"%s.%.*s\"",
                                    p->action, s->key, (int)key.size, (const char *)key.data);
            } else {
                parse_setting(p, member);
            }
        }
        buffer_add_u8(out, '}');
    }
    buffer_add_format(out, ", ");
}

/* Evaluates o->settings like a configuration file, and stores the node's effective options in o. */
static enum err apply_settings(struct target_options *o, struct errmsg *errmsg)
{
    struct config c;
    struct buffer text = {0};
    buffer_add_format(&text, "return {");
    buffer_add_bytes(&text, buffer_bytes(&o->settings));
    buffer_add_u8(&text, '}');
    config_defaults("t.cluster", &c);
    c.event_history = false; /* The history slows down the simulation and is rarely needed. */
    enum err e = config_overlay_text("t.cluster", buffer_bytes(&text), &c, errmsg);
    if (e == ERR_OK) {
        e = config_check_times(&c, errmsg);
    }
    o->node = config_options(&c);
    o->script_limits = config_script_limits(&c);
    o->event_history = c.event_history;
    config_close(&c);
    buffer_close(&text);
    return e;
}

/* ---- option tables --------------------------------------------------------------------------- */

struct option {
    const char *name;
    void (*parse)(struct parser *p, void *out);
    void *out; /* destination; NULL if the function stores the value through the parser */
};

static enum err unknown_option_error(struct parser *p, struct bytes key, const struct option *table,
                                     size_t count)
{
    const char *names[64];
    char word[NAME_MAX_BYTES + 1];
    for (size_t i = 0; i < count; i++) {
        names[i] = table[i].name;
    }
    for (const struct setting *s = config_schema; s->key != NULL && p->accepts_settings; s++) {
        ASSERT(count < sizeof names / sizeof names[0]);
        if (s->simulated) {
            names[count++] = s->key;
        }
    }
    snprintf(word, sizeof word, "%.*s", (int)key.size, (const char *)key.data);
    const char *nearest = nearest_name(word, names, count);
    if (nearest == NULL) {
        return err_format(p->errmsg, ERR_INVALID, "%s: unknown option \"%s\"", p->action, word);
    }
    return err_format(p->errmsg, ERR_INVALID, "%s: unknown option \"%s\"; did you mean \"%s\"?",
                      p->action, word, nearest);
}

static enum err validate_options(struct parser *p)
{
    struct target_options *o = p->o;
    if (o->nodes < 1 || o->nodes + o->spares > TARGET_NODES_MAX) {
        return err_format(p->errmsg, ERR_INVALID,
                          "t.cluster: n plus spares must be between 1 and %d", TARGET_NODES_MAX);
    }
    for (uint32_t i = o->nodes; i < TARGET_NODES_MAX; i++) {
        if (o->logs[i].terms != NULL) {
            const bool is_spare = i < o->nodes + o->spares;
            return err_format(p->errmsg, ERR_INVALID, "t.cluster: logs: node %u %s", i + 1,
                              is_spare ? "is a spare, which starts without a log"
                                       : "does not exist");
        }
    }
    return ERR_OK;
}

static void apply_default_config(struct parser *p)
{
    for (uint32_t i = 0; i < p->o->scripts_count; i++) {
        if (p->o->scripts[i].config.size == 0) {
            buffer_add_bytes(&p->o->scripts[i].config, p->config);
        }
    }
}

static struct target_options defaults(uint64_t seed)
{
    return (struct target_options){
        .nodes = 3,
        .seed = seed,
        .latency = {.min_us = 1 * US_PER_MS, .max_us = 3 * US_PER_MS},
        .reorder_delay = {.min_us = 5 * US_PER_MS, .max_us = 50 * US_PER_MS},
    };
}

/* The mode option is accepted but ignored, because the runner selects the mode. */
static void skip_mode(struct parser *p, void *out)
{
    (void)out;
    read_skip(&p->r);
}

static const struct option *find_option(const struct option *table, size_t count, struct bytes key)
{
    for (size_t i = 0; i < count; i++) {
        if (bytes_is(key, table[i].name)) {
            return &table[i];
        }
    }
    return NULL;
}

static enum err parse_options(struct parser *p, const struct option *table, size_t table_count)
{
    uint32_t count = 0;
    if (reader_peek(&p->r) == WIRE_ARRAY) {
        read_array_of(&p->r, 0); /* An empty table may be encoded as an array. */
    } else {
        count = read_map(&p->r);
    }
    for (uint32_t i = 0; i < count && p->err == ERR_OK; i++) {
        struct bytes key = read_str_or_bin(&p->r, NAME_MAX_BYTES);
        const struct option *option = find_option(table, table_count, key);
        const struct setting *setting =
            p->accepts_settings ? find_setting(config_schema, key) : NULL;
        if (option != NULL) {
            p->key = option->name;
            option->parse(p, option->out);
        } else if (setting != NULL) {
            parse_setting(p, setting);
        } else {
            return unknown_option_error(p, key, table, table_count);
        }
    }
    if (p->err == ERR_OK && p->r.err != ERR_OK) {
        p->err =
            err_format(p->errmsg, ERR_INVALID, "%s expects a table of named options", p->action);
    }
    return p->err;
}

enum err options_read(struct bytes map, uint64_t seed, struct target_options *out,
                      struct errmsg *errmsg)
{
    *out = defaults(seed);
    const struct option table[] = {
        {"n", parse_node_count, &out->nodes},
        {"spares", parse_node_count, &out->spares},
        {"mode", skip_mode, NULL},
        {"seed", parse_count, &out->seed},
        {"network", parse_network, NULL},
        {"latency_ms", parse_latency, &out->latency},
        {"loss", parse_probability, &out->loss},
        {"duplicate", parse_probability, &out->duplicate},
        {"reorder", parse_probability, &out->reorder},
        {"reorder_ms", parse_duration_range, &out->reorder_delay},
        {"scripts", parse_scripts, NULL},
        {"config", parse_config, NULL},
        {"logs", parse_logs, NULL},
    };
    struct parser p = {.r = reader_of(map),
                       .action = "t.cluster",
                       .o = out,
                       .accepts_settings = true,
                       .errmsg = errmsg};
    enum err e = parse_options(&p, table, sizeof table / sizeof table[0]);
    if (e != ERR_OK) {
        return e;
    }
    e = apply_settings(out, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = validate_options(&p);
    if (e != ERR_OK) {
        return e;
    }
    apply_default_config(&p);
    return ERR_OK;
}

enum err options_read_scripts(struct bytes map, struct target_options *out, struct errmsg *errmsg)
{
    *out = (struct target_options){0};
    const struct option table[] = {
        {"scripts", parse_scripts, NULL},
        {"config", parse_config, NULL},
    };
    struct parser p = {.r = reader_of(map), .action = "reload", .o = out, .errmsg = errmsg};
    enum err e = parse_options(&p, table, sizeof table / sizeof table[0]);
    if (e != ERR_OK) {
        return e;
    }
    apply_default_config(&p);
    return ERR_OK;
}
