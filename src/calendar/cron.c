#include "calendar/cron.h"

#include "base/assert.h"
#include "calendar/civil.h"

/* Local times are wall clock seconds since 1970-01-01 00:00 in the zone. */

enum {
    MINUTE_S = 60,
    HOURS_PER_DAY = 24,
    DAYS_PER_WEEK = 7,
    MINUTES_PER_HOUR = 60,
    /* Maximum difference between two UTC offsets. */
    OFFSET_RANGE_S = 2 * SECONDS_PER_DAY + 4 * 3600,
    YEARS_MAX = 9999,
    ALL_HOURS = (1 << 24) - 1,
};
#define NEVER INT64_MAX

/* ---- local times that match ------------------------------------------------------------------ */

static bool has_bit(uint64_t set, int64_t value)
{
    return (set >> value & 1) != 0;
}

/* Returns the lowest set bit at or above from, or -1. */
static int64_t next_set_bit(uint64_t set, int64_t from)
{
    uint64_t rest = from < 64 ? set >> from << from : 0;
    return rest != 0 ? (int64_t)__builtin_ctzll(rest) : -1;
}

/* Returns the first matching minute of the day at or after from, or -1. */
static int64_t next_time_of_day(const struct cron *c, int64_t from)
{
    int64_t hour = next_set_bit(c->hours, from / MINUTES_PER_HOUR);
    if (hour == from / MINUTES_PER_HOUR) {
        int64_t minute = next_set_bit(c->minutes, from % MINUTES_PER_HOUR);
        if (minute >= 0) {
            return hour * MINUTES_PER_HOUR + minute;
        }
        hour = next_set_bit(c->hours, hour + 1);
    }
    return hour >= 0 ? hour * MINUTES_PER_HOUR + next_set_bit(c->minutes, 0) : -1;
}

static bool has_weekday(const struct cron *c, unsigned week, unsigned weekday)
{
    return has_bit(c->weekdays, week * CRON_WEEK_BITS + weekday);
}

/* Checks both day fields. `days` counts from 1970-01-01, `day` is the same date as a day of the
 * month, and `last` is the last day of that month. */
static bool day_matches(const struct cron *c, int64_t days, unsigned day, unsigned last)
{
    const unsigned weekday = civil_weekday(days);
    bool by_date = has_bit(c->days, day) || (day == last && has_bit(c->days, CRON_LAST_DAY));
    bool by_weekday = has_weekday(c, CRON_EVERY_WEEK, weekday) ||
                      has_weekday(c, (day - 1) / DAYS_PER_WEEK + 1, weekday) ||
                      (day + DAYS_PER_WEEK > last && has_weekday(c, CRON_LAST_WEEK, weekday));
    return c->either_day ? by_date || by_weekday : by_date && by_weekday;
}

bool cron_matches_day(const struct cron *cron, int64_t days)
{
    const struct civil_date date = civil_from_days(days);
    return has_bit(cron->months, date.month) &&
           day_matches(cron, days, date.day, civil_month_days(date.year, date.month));
}

/* Returns the first matching day at or after days, or NEVER. */
static int64_t next_day(const struct cron *c, int64_t days)
{
    struct civil_date date = civil_from_days(days);
    while (date.year <= YEARS_MAX) {
        unsigned last = civil_month_days(date.year, date.month);
        for (; has_bit(c->months, date.month) && date.day <= last; date.day++, days++) {
            if (day_matches(c, days, date.day, last)) {
                return days;
            }
        }
        date.day = 1;
        date.month++;
        if (date.month > 12) {
            date.month = 1;
            date.year++;
        }
        days = civil_days(date.year, date.month, 1);
    }
    return NEVER;
}

/* Returns the first matching local time at or after from_s, or NEVER. */
static int64_t next_local(const struct cron *c, int64_t from_s)
{
    int64_t minutes = -civil_floor_div(-from_s, MINUTE_S); /* rounded up */
    int64_t days = civil_floor_div(minutes, MINUTES_PER_HOUR * HOURS_PER_DAY);
    int64_t time = minutes - days * MINUTES_PER_HOUR * HOURS_PER_DAY;
    int64_t day = next_day(c, days);
    if (day == days) {
        int64_t found = next_time_of_day(c, time);
        if (found >= 0) {
            return day * SECONDS_PER_DAY + found * MINUTE_S;
        }
        day = next_day(c, days + 1);
    }
    return day == NEVER ? NEVER : day * SECONDS_PER_DAY + next_time_of_day(c, 0) * MINUTE_S;
}

/* ---- conversion to UTC ----------------------------------------------------------------------- */

static int64_t max_time(int64_t a, int64_t b)
{
    return a > b ? a : b;
}

/* Returns the highest local time reached by at_s. After the clock has been set back, this is the
 * time just before that transition. Transitions older than OFFSET_RANGE_S cannot matter. */
static int64_t max_local_time(const struct time_zone *zone, int64_t at_s)
{
    struct time_zone_span span = time_zone_span(zone, at_s);
    int64_t latest = at_s + span.offset_s;
    while (span.from_s != INT64_MIN && span.from_s > at_s - OFFSET_RANGE_S) {
        int64_t change_s = span.from_s;
        span = time_zone_span(zone, change_s - 1);
        latest = max_time(latest, change_s - 1 + span.offset_s);
    }
    return latest;
}

/* Returns the first UTC time after after_s whose local time is at least local_s. */
static int64_t local_to_utc_after(const struct time_zone *zone, int64_t after_s, int64_t local_s)
{
    int64_t at_s = max_time(after_s + 1, local_s - OFFSET_RANGE_S);
    for (;;) {
        struct time_zone_span span = time_zone_span(zone, at_s);
        /* If a transition has skipped local_s, this is the start of the span that follows it. */
        int64_t moment = max_time(local_s - span.offset_s, at_s);
        if (moment < span.to_s) {
            return moment;
        }
        at_s = span.to_s;
    }
}

/* Finds the next run, firing once per matching local time. */
static int64_t next_fixed_run(const struct cron *c, const struct time_zone *zone, int64_t after_s)
{
    int64_t local_s = next_local(c, max_local_time(zone, after_s) + 1);
    return local_s == NEVER ? NEVER : local_to_utc_after(zone, after_s, local_s);
}

/* Finds the next run, firing at every occurrence of a matching local time. */
static int64_t next_hourly_run(const struct cron *c, const struct time_zone *zone, int64_t after_s)
{
    int64_t at_s = after_s + 1;
    for (;;) {
        struct time_zone_span span = time_zone_span(zone, at_s);
        int64_t local_s = next_local(c, at_s + span.offset_s);
        if (local_s == NEVER) {
            return NEVER;
        }
        if (local_s - span.offset_s < span.to_s) {
            return local_s - span.offset_s;
        }
        /* The offset changes before the match, so the search is repeated in a later span. */
        at_s = max_time(span.to_s, local_s - OFFSET_RANGE_S);
    }
}

static int64_t next_run(const struct cron *c, const struct time_zone *zone, int64_t after_s)
{
    if (c->interval_s > 0) {
        const int64_t next_s = (civil_floor_div(after_s, c->interval_s) + 1) * c->interval_s;
        return next_s <= CRON_TIME_MAX_MS / 1000 ? next_s : NEVER;
    }
    return c->hours == ALL_HOURS ? next_hourly_run(c, zone, after_s)
                                 : next_fixed_run(c, zone, after_s);
}

bool cron_next(const struct cron *cron, const struct time_zone *zone, int64_t after_ms,
               int64_t *next_ms)
{
    ASSERT(after_ms >= CRON_TIME_MIN_MS);
    ASSERT(after_ms <= CRON_TIME_MAX_MS);
    int64_t next_s = next_run(cron, zone, civil_floor_div(after_ms, 1000));
    if (next_s == NEVER) {
        return false;
    }
    *next_ms = next_s * 1000;
    return true;
}
