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

enum { MS = 1000, LOG_ENTRIES_MAX = 100000, NAME_MAX_BYTES = 64, PATH_MAX_BYTES = 4096 };

/* Parser state. */
struct parser {
    struct reader r;
    const char *action;
    struct target_options *o;
    struct bytes config; /* default for scripts without their own config */
    const char *key;
    bool has_latency; /* latency_ms was given, which overrides a network preset */
    bool settings;    /* also accept node configuration settings */
    struct errmsg *errmsg;
    enum err err;
};

static void fail(struct parser *g, const char *expected)
{
    if (g->err == ERR_OK) {
        g->err =
            err_format(g->errmsg, ERR_INVALID, "%s: %s must be %s", g->action, g->key, expected);
    }
}

static bool check_read(struct parser *g, const char *expected)
{
    if (g->err == ERR_OK && g->r.err != ERR_OK) {
        fail(g, expected);
    }
    return g->err == ERR_OK;
}

/* ---- scalar values --------------------------------------------------------------------------- */

static void parse_count(struct parser *g, void *out)
{
    uint64_t value = read_u64(&g->r);
    if (check_read(g, "a non-negative integer")) {
        *(uint64_t *)out = value;
    }
}

static void parse_node_count(struct parser *g, void *out)
{
    uint32_t value = read_u32_max(&g->r, TARGET_NODES_MAX);
    if (check_read(g, "a node count between 0 and 32")) {
        *(uint32_t *)out = value;
    }
}

static void parse_probability(struct parser *g, void *out)
{
    double value = read_f64(&g->r);
    static const char expected[] = "a probability between 0 and 1";
    if (check_read(g, expected) && !(value >= 0 && value <= 1)) {
        fail(g, expected);
    }
    *(double *)out = value;
}

/* Parses {min, max} or a single number, given in milliseconds, and stores the range as two uint64_t
 * values in microseconds. */
static void parse_duration_range(struct parser *g, void *out)
{
    static const char expected[] = "{ min, max } in ms";
    double min, max;
    if (reader_peek(&g->r) == WIRE_ARRAY) {
        read_array_of(&g->r, 2);
        min = read_f64(&g->r);
        max = read_f64(&g->r);
    } else {
        min = max = read_f64(&g->r);
    }
    if (check_read(g, expected) && !(min >= 0 && min <= max && max <= 1e9)) {
        fail(g, expected);
    }
    if (g->err == ERR_OK) {
        ((uint64_t *)out)[0] = (uint64_t)(min * MS);
        ((uint64_t *)out)[1] = (uint64_t)(max * MS);
    }
}

/* ---- network --------------------------------------------------------------------------------- */

static void parse_latency(struct parser *g, void *out)
{
    g->has_latency = true;
    parse_duration_range(g, out);
}

static void parse_network(struct parser *g, void *out)
{
    static const struct {
        const char *name;
        uint64_t min_us, max_us; /* one-way latency */
    } presets[] = {{"lan", 50, 250}, {"cloud", 500, 1500}, {"wan", 10 * MS, 20 * MS}};
    (void)out;
    struct bytes name = read_str_or_bin(&g->r, NAME_MAX_BYTES);
    for (size_t i = 0; i < sizeof presets / sizeof presets[0]; i++) {
        if (bytes_is(name, presets[i].name)) {
            if (!g->has_latency) {
                g->o->latency_min_us = presets[i].min_us;
                g->o->latency_max_us = presets[i].max_us;
            }
            return;
        }
    }
    fail(g, "\"lan\", \"cloud\" or \"wan\"");
}

/* ---- scripts --------------------------------------------------------------------------------- */

static char *parse_text(struct parser *g, size_t bytes_max, const char *expected)
{
    struct bytes text = read_str_or_bin(&g->r, bytes_max);
    if (!check_read(g, expected) || text.size == 0 || memchr(text.data, 0, text.size) != NULL) {
        fail(g, expected);
        return NULL;
    }
    char *copy = alloc_zeroed(text.size + 1, 1);
    memcpy(copy, text.data, text.size);
    return copy;
}

/* Validates lua_path up front, because simulated targets would not detect the error. */
static void check_lua_path(struct parser *g, const char *lua_path)
{
    struct bytes template;
    if (lua_path != NULL && config_lua_path_is_invalid(lua_path, &template)) {
        fail(g, "a list whose lua_path templates each contain \"?\", such as "
                "\"lib/?.lua;lib/?/init.lua\"");
    }
}

static void parse_script(struct parser *g)
{
    static const char expected[] =
        "a list of files, or of { script = file, name = text, config = table, lua_path = text }";
    struct target_script *s = &g->o->scripts[g->o->scripts_count++];
    if (reader_peek(&g->r) != WIRE_MAP) {
        s->path = parse_text(g, PATH_MAX_BYTES, expected);
    } else {
        uint32_t count = read_map(&g->r);
        for (uint32_t i = 0; i < count && g->err == ERR_OK; i++) {
            struct bytes key = read_str_or_bin(&g->r, NAME_MAX_BYTES);
            if (bytes_is(key, "script") && s->path == NULL) {
                s->path = parse_text(g, PATH_MAX_BYTES, expected);
            } else if (bytes_is(key, "name") && s->name == NULL) {
                s->name = parse_text(g, NAME_MAX_BYTES, expected);
            } else if (bytes_is(key, "lua_path") && s->lua_path == NULL) {
                s->lua_path = parse_text(g, PATH_MAX_BYTES, expected);
                check_lua_path(g, s->lua_path);
            } else if (bytes_is(key, "config")) {
                buffer_add_bytes(&s->config, read_raw(&g->r));
            } else {
                fail(g, expected);
            }
        }
    }
    if (s->path == NULL) {
        fail(g, expected);
    } else if (s->name == NULL) {
        char name[SCRIPT_NAME_MAX];
        script_default_name(s->path, name);
        s->name = alloc_string(name);
    }
}

static void parse_scripts(struct parser *g, void *out)
{
    (void)out;
    uint32_t count = read_array(&g->r);
    if (check_read(g, "a list of files") && count > TARGET_SCRIPTS_MAX) {
        fail(g, "a list of at most 16 files");
    }
    for (uint32_t i = 0; i < count && g->err == ERR_OK; i++) {
        parse_script(g);
    }
}

static void parse_config(struct parser *g, void *out)
{
    (void)out;
    if (reader_peek(&g->r) != WIRE_MAP) {
        fail(g, "a table (passed to scripts as mk.config)");
        return;
    }
    g->config = read_raw(&g->r);
}

/* ---- logs ------------------------------------------------------------------------------------ */

static void parse_terms(struct parser *g, struct target_log *log)
{
    static const char expected[] = "a list of positive, non-decreasing terms for each node";
    uint32_t count = read_array(&g->r);
    if (!check_read(g, expected) || count > LOG_ENTRIES_MAX || log->terms != NULL) {
        fail(g, expected);
        return;
    }
    log->terms = alloc_zeroed(count > 0 ? count : 1, sizeof *log->terms);
    log->count = count;
    uint64_t last = 1;
    for (uint32_t i = 0; i < count; i++) {
        log->terms[i] = read_u64(&g->r);
        if (!check_read(g, expected) || log->terms[i] < last || log->terms[i] > UINT32_MAX) {
            fail(g, expected);
            return;
        }
        last = log->terms[i];
    }
}

static void parse_logs(struct parser *g, void *out)
{
    (void)out;
    bool is_list = reader_peek(&g->r) == WIRE_ARRAY;
    uint32_t count = is_list ? read_array(&g->r) : read_map(&g->r);
    for (uint32_t i = 0; i < count && check_read(g, "a table of logs indexed by node number");
         i++) {
        uint64_t node = is_list ? i + 1 : read_u64(&g->r);
        if (g->r.err != ERR_OK || node < 1 || node > TARGET_NODES_MAX) {
            fail(g, "a table of logs indexed by node number");
            return;
        }
        parse_terms(g, &g->o->logs[node - 1]);
    }
}

/* ---- node settings --------------------------------------------------------------------------- */

static const struct setting *find_setting(const struct setting *settings, struct bytes key)
{
    while (settings->key != NULL && !bytes_is(key, settings->key)) {
        settings++;
    }
    return settings->key != NULL && settings->simulated ? settings : NULL;
}

/* Appends a setting as Lua source. It is validated later, like a configuration file. */
static void parse_setting(struct parser *g, const struct setting *s)
{
    struct buffer *out = &g->o->settings;
    buffer_add_format(out, "%s = ", s->key);
    if (s->kind != SETTING_GROUP || reader_peek(&g->r) != WIRE_MAP) {
        lua_text_value(out, &g->r);
    } else {
        buffer_add_u8(out, '{');
        uint32_t count = read_map(&g->r);
        for (uint32_t i = 0; i < count && g->err == ERR_OK; i++) {
            struct bytes key = read_str_or_bin(&g->r, NAME_MAX_BYTES);
            const struct setting *member = find_setting(s->settings, key);
            if (member == NULL) {
                g->err = err_format(g->errmsg, ERR_INVALID, "%s: unknown option \"%s.%.*s\"",
                                    g->action, s->key, (int)key.size, (const char *)key.data);
            } else {
                parse_setting(g, member);
            }
        }
        buffer_add_u8(out, '}');
    }
    buffer_add_format(out, ", ");
}

static enum err read_config(struct target_options *o, struct errmsg *errmsg)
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
    void (*parse)(struct parser *g, void *out);
    void *out;
};

static enum err unknown_option_error(struct parser *g, struct bytes key, const struct option *table,
                                     size_t count)
{
    const char *names[64];
    char word[NAME_MAX_BYTES + 1];
    for (size_t i = 0; i < count; i++) {
        names[i] = table[i].name;
    }
    for (const struct setting *s = config_schema; s->key != NULL && g->settings; s++) {
        ASSERT(count < sizeof names / sizeof names[0]);
        if (find_setting(s, bytes_of_string(s->key)) != NULL) {
            names[count++] = s->key;
        }
    }
    snprintf(word, sizeof word, "%.*s", (int)key.size, (const char *)key.data);
    const char *nearest = nearest_name(word, names, count);
    return err_format(g->errmsg, ERR_INVALID, "%s: unknown option \"%s\"%s%s%s", g->action, word,
                      nearest != NULL ? "; did you mean \"" : "", nearest != NULL ? nearest : "",
                      nearest != NULL ? "\"?" : "");
}

static enum err validate_options(struct parser *g)
{
    struct target_options *o = g->o;
    if (o->nodes < 1 || o->nodes + o->spares > TARGET_NODES_MAX) {
        return err_format(g->errmsg, ERR_INVALID,
                          "t.cluster: n plus spares must be between 1 and %d", TARGET_NODES_MAX);
    }
    for (uint32_t i = o->nodes + o->spares; i < TARGET_NODES_MAX; i++) {
        if (o->logs[i].terms != NULL) {
            return err_format(g->errmsg, ERR_INVALID, "t.cluster: logs: node %u does not exist",
                              i + 1);
        }
    }
    return ERR_OK;
}

static enum err apply_default_config(struct parser *g)
{
    for (uint32_t i = 0; i < g->o->scripts_count; i++) {
        if (g->o->scripts[i].config.size == 0) {
            buffer_add_bytes(&g->o->scripts[i].config, g->config);
        }
    }
    return ERR_OK;
}

static struct target_options defaults(uint64_t seed)
{
    return (struct target_options){
        .nodes = 3,
        .seed = seed,
        .latency_min_us = 1 * MS,
        .latency_max_us = 3 * MS,
        .reorder_min_us = 5 * MS,
        .reorder_max_us = 50 * MS,
    };
}

/* The mode option is accepted but ignored, because the runner selects the mode. */
static void skip_mode(struct parser *g, void *out)
{
    (void)out;
    read_skip(&g->r);
}

static enum err parse_options(struct parser *g, const struct option *table, size_t table_count)
{
    uint32_t count = reader_peek(&g->r) == WIRE_ARRAY ? read_array(&g->r) * 0 : read_map(&g->r);
    for (uint32_t i = 0; i < count && g->err == ERR_OK; i++) {
        struct bytes key = read_str_or_bin(&g->r, NAME_MAX_BYTES);
        size_t at = 0;
        while (at < table_count && !bytes_is(key, table[at].name)) {
            at++;
        }
        const struct setting *setting = g->settings ? find_setting(config_schema, key) : NULL;
        if (at < table_count) {
            g->key = table[at].name;
            table[at].parse(g, table[at].out);
        } else if (setting != NULL) {
            parse_setting(g, setting);
        } else {
            return unknown_option_error(g, key, table, table_count);
        }
    }
    if (g->err == ERR_OK && g->r.err != ERR_OK) {
        g->err =
            err_format(g->errmsg, ERR_INVALID, "%s expects a table of named options", g->action);
    }
    return g->err;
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
        {"latency_ms", parse_latency, &out->latency_min_us},
        {"loss", parse_probability, &out->loss},
        {"duplicate", parse_probability, &out->duplicate},
        {"reorder", parse_probability, &out->reorder},
        {"reorder_ms", parse_duration_range, &out->reorder_min_us},
        {"scripts", parse_scripts, NULL},
        {"config", parse_config, NULL},
        {"logs", parse_logs, NULL},
    };
    struct parser g = {
        .r = reader_of(map), .action = "t.cluster", .o = out, .settings = true, .errmsg = errmsg};
    enum err e = parse_options(&g, table, sizeof table / sizeof table[0]);
    if (e != ERR_OK) {
        return e;
    }
    e = read_config(out, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = validate_options(&g);
    if (e != ERR_OK) {
        return e;
    }
    return apply_default_config(&g);
}

enum err options_read_scripts(struct bytes map, struct target_options *out, struct errmsg *errmsg)
{
    *out = (struct target_options){0};
    const struct option table[] = {
        {"scripts", parse_scripts, NULL},
        {"config", parse_config, NULL},
    };
    struct parser g = {.r = reader_of(map), .action = "reload", .o = out, .errmsg = errmsg};
    enum err e = parse_options(&g, table, sizeof table / sizeof table[0]);
    if (e != ERR_OK) {
        return e;
    }
    return apply_default_config(&g);
}
