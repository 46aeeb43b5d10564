/* Parses and formats JSON log lines, to show several nodes in one terminal. */
#ifndef MK_CLI_DEV_LOG_LINE_H
#define MK_CLI_DEV_LOG_LINE_H

#include <stdbool.h>
#include <stdio.h>

struct log_line;

/* Returns NULL if the text is not a log line. */
struct log_line *log_line_parse(const char *text);
/* Accepts NULL. */
void log_line_free(struct log_line *line);

/* Returns a string field such as "ts", "level" or "msg", or "" if missing. */
const char *log_line_text(const struct log_line *line, const char *key);

/* Returns true for a line about an app, a warning, an error, and a line whose message is in the
 * NULL-terminated list. */
bool log_line_is_notable(const struct log_line *line, const char *const *messages);

/* Prints a line such as "10:00:00.123 n1 leader elected leader=n2 term=1". A NULL name_color
 * disables all color. omitted is an optional NULL-terminated list of fields to skip. */
void log_line_print(const struct log_line *line, const char *node, const char *name_color,
                    const char *const *omitted, FILE *out);

#endif
