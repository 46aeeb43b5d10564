/* UTC timestamp formatting and parsing. */
#ifndef MK_CLI_UTC_H
#define MK_CLI_UTC_H

#include <stdbool.h>
#include <stdint.h>

enum { UTC_TEXT_BYTES = 32 };

/* These functions format a time as "2026-12-24T09:30:00Z" or with a strftime(3) format. Both return
 * out. */
const char *utc_text(int64_t wall_ms, char out[UTC_TEXT_BYTES]);
const char *utc_format(int64_t wall_ms, const char *format, char out[UTC_TEXT_BYTES]);
/* Parses the format of utc_text() into Unix time. Returns false if the text is invalid. */
bool utc_parse(const char *text, int64_t *wall_ms);

#endif
