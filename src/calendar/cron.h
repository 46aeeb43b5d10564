/* Cron expression parsing and scheduling.
 *
 * The fields are minute (0-59), hour (0-23), day of month (1-31), month (1-12, jan-dec) and day of
 * week (0-7, sun-sat; 0 and 7 are Sunday). Each is a list of values, ranges or *, the latter two
 * with an optional step: "1,15", "mon-fri", "8-18/2". The aliases are @hourly, @daily (@midnight),
 * @weekly, @monthly and @yearly (@annually).
 *
 * As in Quartz, the day "L" is the last of its month, and the weekdays "mon#2" and "monL" are the second
 * and the last Monday. "@every 20h" fires at the multiples of its interval since the Unix epoch.
 *
 * As in crontab(5), if neither day field starts with *, either may match; otherwise both must.
 *
 * At a DST transition, an expression that matches every hour follows elapsed time: skipped times do
 * not fire, and repeated times fire twice. For any other expression, skipped times fire once at the
 * transition, and repeated times fire only on their first occurrence. */
#ifndef MK_CALENDAR_CRON_H
#define MK_CALENDAR_CRON_H

#include <stdbool.h>
#include <stdint.h>

#include "base/err.h"
#include "calendar/time_zone.h"

enum { CRON_LAST_DAY = 0 }; /* The bit in `days` that stands for "L". */
/* The weeks of a month are numbered from 1 to 5. Two more numbers stand for "mon" and "monL". */
enum { CRON_EVERY_WEEK = 0, CRON_LAST_WEEK = 6, CRON_WEEK_BITS = 8 };

/* Either an interval, or a bit set for each field. */
struct cron {
    int64_t interval_s; /* or 0 */
    uint64_t minutes;
    uint32_t hours;
    uint32_t days;   /* bit 1 is the first day of the month; see also CRON_LAST_DAY */
    uint32_t months; /* bit 1 is January */
    /* Bit week * CRON_WEEK_BITS + weekday selects a weekday (0 is Sunday) in that week. */
    uint64_t weekdays;
    bool either_day; /* match days OR weekdays instead of AND */
};

/* Parses an expression. Errors: INVALID if the expression is malformed or can never match, such as
 * "0 0 30 2 *". */
enum err cron_parse(const char *text, struct cron *out, struct errmsg *errmsg);

/* Returns true if the fields select the day, which is counted from 1970-01-01. */
bool cron_matches_day(const struct cron *cron, int64_t days);

/* Supported range: years 0 to 9999. */
#define CRON_TIME_MIN_MS INT64_C(-62167219200000)
#define CRON_TIME_MAX_MS INT64_C(253402300799999)

/* Finds the first run after after_ms, in Unix milliseconds. Returns false if there is none through
 * year 9999. */
bool cron_next(const struct cron *cron, const struct time_zone *zone, int64_t after_ms,
               int64_t *next_ms);

#endif
