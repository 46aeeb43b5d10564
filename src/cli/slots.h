/* Computes and formats the run times (slots) of a cron expression in its time zone. */
#ifndef MK_CLI_SLOTS_H
#define MK_CLI_SLOTS_H

#include <stdbool.h>
#include <stdint.h>

#include "base/err.h"
#include "calendar/cron.h"

enum { SLOT_TEXT_MAX = 40 };

struct slots {
    struct cron cron;
    struct time_zone *zone; /* owned */
};

/* Parses a schedule; tz is as in mk.cron.parse(). Errors: INVALID, NOT_FOUND, IO. */
enum err slots_open(const char *spec, const char *tz, struct slots *out, struct errmsg *errmsg);
/* Accepts a zeroed object. */
void slots_close(struct slots *s);

/* Finds the next run time. Returns false if there is none. */
bool slots_next(const struct slots *s, int64_t after_ms, int64_t *next_ms);
/* Returns the change in UTC offset between two times, in seconds. */
int64_t slots_clock_change(const struct slots *s, int64_t from_ms, int64_t to_ms);

/* Formats a time as "2026-03-29 03:00 +02:00", including seconds if nonzero. Returns out. */
const char *slots_text(const struct slots *s, int64_t at_ms, char out[SLOT_TEXT_MAX]);
/* Parses "2026-03-29" or "2026-03-29 02:30[:15]" (or with T) as local time, unless Z or an offset
 * such as +02:00 follows. An ambiguous time resolves to its first occurrence. Errors: INVALID. */
enum err slots_parse_time(const struct slots *s, const char *text, int64_t *out_ms,
                          struct errmsg *errmsg);

#endif
