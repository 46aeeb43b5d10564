/* Recent log lines of apps, for `moonkeeper apps logs`. Used only on the script thread.
 *
 * Lines are kept by app name, so they survive reloads. When the buffer is full, the app that uses
 * the most memory loses its oldest line; a verbose app therefore cannot displace a quiet one.
 * Beyond LOG_BUFFER_APPS_MAX names, the app that has been silent for longest loses all lines, so
 * that removed apps do not reduce the share of the others forever. */
#ifndef MK_SCRIPT_CORE_LOG_BUFFER_H
#define MK_SCRIPT_CORE_LOG_BUFFER_H

#include "base/log.h"

enum { LOG_BUFFER_BYTES_MAX = 2 << 20, LOG_BUFFER_APPS_MAX = 128 };

struct log_record {
    const char *app;
    int64_t time_ms;
    enum log_level level;
    struct bytes message;
    const struct log_field *fields;
    size_t fields_count;
};

struct log_query {
    const char *app; /* empty for all apps */
    uint64_t after;  /* sequence number of the last line seen; lines are numbered from 1 */
    uint64_t tail;   /* return at most this many of the most recent lines */
};

struct log_page {
    uint64_t next; /* value of `after` for the next query */
    bool has_more;
    bool has_gap; /* matching lines after query.after have been discarded */
};

struct log_buffer *log_buffer_new(void);
void log_buffer_free(struct log_buffer *lb);

/* Copies a line. Text beyond 16 KiB per line is replaced with a marker. */
void log_buffer_add(struct log_buffer *lb, const struct log_record *record);
void log_buffer_remove_app(struct log_buffer *lb, const char *app);
/* Appends an array of {time_ms, level, app, message, fields}, oldest first. The array is limited to
 * about 128 KiB. */
struct log_page log_buffer_read(const struct log_buffer *lb, const struct log_query *query,
                                struct buffer *out);

#endif
