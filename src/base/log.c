#include "base/log.h"

#include <inttypes.h>
#include <math.h>
#include <stdatomic.h>
#include <stdio.h>
#include <string.h>
#include <time.h>

#include "base/bytes.h"
#include "base/json_text.h"

static const char *const level_names[] = {"debug", "info", "warn", "error", "off"};

uint64_t log_dropped_count(const struct log *log)
{
    return log != NULL && log->lost != NULL ? log->lost(log->sink) : 0;
}

const char *log_level_name(enum log_level level)
{
    return level_names[level];
}

bool log_level_parse(const char *text, enum log_level *out)
{
    for (unsigned i = 0; i <= LOG_LEVEL_OFF; i++) {
        if (strcmp(text, level_names[i]) == 0) {
            *out = (enum log_level)i;
            return true;
        }
    }
    return false;
}

bool log_format_parse(const char *text, enum log_format *out)
{
    static const struct {
        const char *name;
        enum log_format format;
    } formats[] = {{"console", LOG_CONSOLE}, {"logfmt", LOG_LOGFMT}, {"json", LOG_JSON}};
    for (size_t i = 0; i < sizeof formats / sizeof formats[0]; i++) {
        if (strcmp(text, formats[i].name) == 0) {
            *out = formats[i].format;
            return true;
        }
    }
    return false;
}

static void add_timestamp(struct buffer *line, int64_t wall_ms, bool date)
{
    time_t seconds = (time_t)(wall_ms / 1000);
    struct tm utc;
    gmtime_r(&seconds, &utc);
    if (date) {
        buffer_add_format(line, "%04d-%02d-%02dT", utc.tm_year + 1900, utc.tm_mon + 1, utc.tm_mday);
    }
    buffer_add_format(line, "%02d:%02d:%02d.%03d%s", utc.tm_hour, utc.tm_min, utc.tm_sec,
                      (int)(wall_ms % 1000), date ? "Z" : "");
}

/* Returns true if text needs no quoting. */
static bool is_bare(struct bytes text)
{
    for (size_t i = 0; i < text.size; i++) {
        uint8_t c = text.data[i];
        if (c == ' ' || c == '"' || c == '=' || c == '\\') {
            return false;
        }
    }
    return text.size > 0 && text_is_printable(text, TEXT_ONE_LINE);
}

static void add_text(struct buffer *line, struct bytes text, bool quoted)
{
    if (quoted || !is_bare(text)) {
        json_add_text(line, text);
    } else {
        buffer_add_bytes(line, text);
    }
}

static void add_value(struct buffer *line, const struct log_field *field, bool json)
{
    switch (field->kind) {
    case LOG_FIELD_TEXT:
        add_text(line, field->text, json);
        break;
    case LOG_FIELD_U64:
        buffer_add_format(line, "%" PRIu64, field->u64);
        break;
    case LOG_FIELD_I64:
        buffer_add_format(line, "%" PRId64, field->i64);
        break;
    case LOG_FIELD_F64:
        /* JSON numbers cannot represent infinity or NaN. */
        buffer_add_format(line, json && !isfinite(field->f64) ? "\"%g\"" : "%g", field->f64);
        break;
    case LOG_FIELD_BOOL:
        buffer_add_format(line, "%s", field->boolean ? "true" : "false");
        break;
    }
}

/* Appends a field name. The name is sanitized because it may come from a script. */
static void add_key(struct buffer *line, const char *key, bool json)
{
    if (json) {
        buffer_add_u8(line, ',');
        json_add_text(line, bytes_of_string(key));
        buffer_add_u8(line, ':');
        return;
    }
    buffer_add_format(line, *key == 0 ? " _" : " ");
    for (; *key != 0; key++) {
        buffer_add_u8(line, is_bare(bytes_of(key, 1)) ? (uint8_t)*key : '_');
    }
    buffer_add_u8(line, '=');
}

/* The format_* functions write the start of a line, to which log_write() adds the fields. */
static void format_json(struct buffer *line, const struct log *log, enum log_level level,
                        struct bytes message)
{
    buffer_add_format(line, "{\"ts\":\"");
    add_timestamp(line, log->wall_ms(log->clock), true);
    buffer_add_format(line, "\",\"level\":\"%s\",\"msg\":", level_names[level]);
    json_add_text(line, message);
    if (log->node != NULL) {
        buffer_add_format(line, ",\"node\":");
        json_add_text(line, bytes_of_string(log->node));
    }
}

static void format_logfmt(struct buffer *line, const struct log *log, enum log_level level,
                          struct bytes message)
{
    buffer_add_format(line, "ts=");
    add_timestamp(line, log->wall_ms(log->clock), true);
    buffer_add_format(line, " level=%s msg=", level_names[level]);
    add_text(line, message, true);
    if (log->node != NULL) {
        buffer_add_format(line, " node=");
        add_text(line, bytes_of_string(log->node), false);
    }
}

/* Appends a console message, escaping it only if it is unsafe for a terminal. */
static void add_message(struct buffer *line, struct bytes message)
{
    if (text_is_printable(message, TEXT_MULTILINE)) {
        buffer_add_bytes(line, message);
    } else {
        json_add_text(line, message);
    }
}

static void format_console(struct buffer *line, const struct log *log, enum log_level level,
                           struct bytes message)
{
    static const char *const colors[] = {"\033[2m", "\033[32m", "\033[33m", "\033[31m", ""};
    bool color = log->format == LOG_CONSOLE_COLOR;
    add_timestamp(line, log->wall_ms(log->clock), false);
    buffer_add_format(line, " %s%-5s%s ", color ? colors[level] : "", level_names[level],
                      color ? "\033[0m" : "");
    if (log->node != NULL) {
        buffer_add_format(line, "%s ", log->node);
    }
    add_message(line, message);
}

/* Prefixes the text with the syslog priority of the level. Every line of a multi-line message gets
 * the prefix, so that its text cannot set a priority. */
static void add_priorities(struct buffer *text, enum log_level level)
{
    static const char *const priorities[] = {"<7>", "<6>", "<4>", "<3>", ""};
    struct buffer prefixed = {0};
    struct bytes rest = buffer_bytes(text); /* ends with a newline */
    while (rest.size > 0) {
        const uint8_t *newline = memchr(rest.data, '\n', rest.size);
        const size_t size = (size_t)(newline - rest.data) + 1;
        buffer_add_bytes(&prefixed, bytes_of_string(priorities[level]));
        buffer_add(&prefixed, rest.data, size);
        rest = bytes_of(rest.data + size, rest.size - size);
    }
    buffer_close(text);
    *text = prefixed;
}

void log_write(const struct log *log, enum log_level level, struct bytes message,
               const struct log_field *fields, size_t fields_count)
{
    struct buffer line = {0};
    bool json = log->format == LOG_JSON;
    if (json) {
        format_json(&line, log, level, message);
    } else if (log->format == LOG_LOGFMT) {
        format_logfmt(&line, log, level, message);
    } else {
        format_console(&line, log, level, message);
    }
    for (size_t i = 0; i < fields_count; i++) {
        add_key(&line, fields[i].key, json);
        add_value(&line, &fields[i], json);
    }
    buffer_add_format(&line, json ? "}\n" : "\n");
    if (log->has_priorities) {
        add_priorities(&line, level);
    }
    log->write(log->sink, (const char *)line.data, line.size);
    buffer_close(&line);
}

void log_write_audit(const struct log *log, enum log_level level, const char *message,
                     const struct log_field *fields, size_t fields_count)
{
    if (log != NULL && log->level != LOG_LEVEL_OFF) {
        log_write(log, level, bytes_of_string(message), fields, fields_count);
    }
}

/* Returns the slot of a message, claiming one if necessary, or NULL if none is free. */
static struct log_message_limit *find_limit(struct log_message_limits *limits, const char *message)
{
    for (size_t i = 0; i < LOG_MESSAGES_MAX; i++) {
        const char *owner = NULL;
        if (atomic_compare_exchange_strong(&limits->slots[i].message, &owner, message) ||
            owner == message) {
            return &limits->slots[i];
        }
    }
    return NULL;
}

/* If a new period has begun, resets the count and reports the lines that were suppressed. */
static void advance_period(const struct log *log, enum log_level level, const char *message,
                           struct log_message_limit *limit)
{
    int64_t period = log->wall_ms(log->clock) / LOG_MESSAGE_PERIOD_MS;
    if (atomic_exchange(&limit->period, period) == period) {
        return;
    }
    uint64_t earlier = atomic_exchange(&limit->lines, 0);
    if (earlier > LOG_MESSAGE_LINES_MAX) {
        const struct log_field summary[] = {log_text("message", message),
                                            log_u64("lines", earlier - LOG_MESSAGE_LINES_MAX)};
        log_write(log, level, bytes_of_string("repeated message suppressed"), summary,
                  sizeof summary / sizeof summary[0]);
    }
}

void log_write_limited(const struct log *log, enum log_level level, const char *message,
                       const struct log_field *fields, size_t fields_count)
{
    bool is_limited = log->limits != NULL && level > LOG_LEVEL_DEBUG;
    struct log_message_limit *limit = is_limited ? find_limit(log->limits, message) : NULL;
    if (limit != NULL) {
        advance_period(log, level, message, limit);
        if (atomic_fetch_add(&limit->lines, 1) >= LOG_MESSAGE_LINES_MAX) {
            return;
        }
    }
    log_write(log, level, bytes_of_string(message), fields, fields_count);
}
