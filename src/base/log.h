/* Structured logging with typed fields.
 *
 *   log_info(log, "leader elected", log_text("leader", name), log_u64("term", term));
 *
 * A struct log combines a sink, a level and a format. Logging to a NULL log does nothing. Lines are
 * written atomically, so threads may share a sink. Timestamps come from the log's clock, which may
 * be simulated. */
#ifndef MK_BASE_LOG_H
#define MK_BASE_LOG_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "base/bytes.h"

enum log_level { LOG_LEVEL_DEBUG, LOG_LEVEL_INFO, LOG_LEVEL_WARN, LOG_LEVEL_ERROR, LOG_LEVEL_OFF };
enum log_format { LOG_CONSOLE, LOG_CONSOLE_COLOR, LOG_LOGFMT, LOG_JSON };

struct log_field {
    const char *key;
    enum { LOG_FIELD_TEXT, LOG_FIELD_U64, LOG_FIELD_I64, LOG_FIELD_F64, LOG_FIELD_BOOL } kind;
    union {
        struct bytes text;
        uint64_t u64;
        int64_t i64;
        double f64;
        bool boolean;
    };
};

static inline struct log_field log_raw(const char *key, struct bytes value)
{
    return (struct log_field){.key = key, .kind = LOG_FIELD_TEXT, .text = value};
}
static inline struct log_field log_text(const char *key, const char *value)
{
    return log_raw(key, bytes_of_string(value != NULL ? value : ""));
}
static inline struct log_field log_u64(const char *key, uint64_t value)
{
    return (struct log_field){.key = key, .kind = LOG_FIELD_U64, .u64 = value};
}
static inline struct log_field log_i64(const char *key, int64_t value)
{
    return (struct log_field){.key = key, .kind = LOG_FIELD_I64, .i64 = value};
}
static inline struct log_field log_f64(const char *key, double value)
{
    return (struct log_field){.key = key, .kind = LOG_FIELD_F64, .f64 = value};
}
static inline struct log_field log_bool(const char *key, bool value)
{
    return (struct log_field){.key = key, .kind = LOG_FIELD_BOOL, .boolean = value};
}

/* Rate limits for the messages of LOG_AT(), so that no client can flood the log. Each message has
 * its own limit. Zero-initialize it. Thread-safe, but concurrent lines are counted approximately. */
enum { LOG_MESSAGE_LINES_MAX = 50, LOG_MESSAGE_PERIOD_MS = 10000, LOG_MESSAGES_MAX = 256 };
struct log_message_limits {
    struct log_message_limit {
        const char *_Atomic message; /* Compared by address. NULL if the slot is free. */
        _Atomic int64_t period;      /* Number of the period in which lines were counted. */
        _Atomic uint64_t lines;      /* Includes the suppressed lines. */
    } slots[LOG_MESSAGES_MAX];
};

struct log {
    _Atomic enum log_level level; /* May be changed while other threads are logging. */
    enum log_format format;
    bool has_priorities; /* Lines start with a syslog priority such as "<4>"; see sd-daemon(3). */
    /* Returns Unix time in milliseconds. Must be thread-safe. */
    int64_t (*wall_ms)(void *clock);
    void *clock;
    /* Writes a complete line, including the newline. Must be thread-safe. */
    void (*write)(void *sink, const char *line, size_t size_bytes);
    /* Returns the number of dropped lines. NULL if the sink never drops lines. */
    uint64_t (*lost)(void *sink);
    void *sink;
    /* Printed on every line as node=...; NULL for none. Borrowed. */
    const char *node;
    struct log_message_limits *limits; /* Borrowed. NULL: no limits. */
};

/* Returns the number of dropped lines, or 0 if log is NULL. */
uint64_t log_dropped_count(const struct log *log);
const char *log_level_name(enum log_level level);
/* These return false if the name is unknown. */
bool log_level_parse(const char *text, enum log_level *out);
bool log_format_parse(const char *text, enum log_format *out);

/* Writes a log line. The message and fields may contain arbitrary bytes: control characters are
 * escaped and invalid UTF-8 is replaced with U+FFFD. */
void log_write(const struct log *log, enum log_level level, struct bytes message,
               const struct log_field *fields, size_t fields_count);

/* Like log_write(), but subject to log->limits unless the level is debug. The first line of a later
 * period is preceded by the number of suppressed lines. */
void log_write_limited(const struct log *log, enum log_level level, const char *message,
                       const struct log_field *fields, size_t fields_count);

/* Writes a record of the audit trail, unless the log is NULL or off. Neither the log's level nor
 * log->limits applies. */
void log_write_audit(const struct log *log, enum log_level level, const char *message,
                     const struct log_field *fields, size_t fields_count);

/* The array starts with a dummy field, because C does not allow an empty array. */
#define LOG_AT(log_, level_, message_, ...)                                      \
    do {                                                                         \
        const struct log *log_sink_ = (log_);                                    \
        if (log_sink_ != NULL && (level_) >= log_sink_->level) {                 \
            const struct log_field log_fields_[] = {{.key = NULL}, __VA_ARGS__}; \
            log_write_limited(log_sink_, (level_), (message_), log_fields_ + 1,  \
                              sizeof log_fields_ / sizeof log_fields_[0] - 1);   \
        }                                                                        \
    } while (0)
#define log_debug(log_, ...) LOG_AT(log_, LOG_LEVEL_DEBUG, __VA_ARGS__)
#define log_info(log_, ...)  LOG_AT(log_, LOG_LEVEL_INFO, __VA_ARGS__)
#define log_warn(log_, ...)  LOG_AT(log_, LOG_LEVEL_WARN, __VA_ARGS__)
#define log_error(log_, ...) LOG_AT(log_, LOG_LEVEL_ERROR, __VA_ARGS__)

#endif
