#include "calendar/zone_rule.h"

#include "calendar/civil.h"
#include "calendar/time_zone.h"

enum { HOUR_S = 3600, NAME_MIN = 3, HOURS_OFFSET_MAX = 24, HOURS_TIME_MAX = 167 };

/* ---- reading --------------------------------------------------------------------------------- */

struct text {
    const uint8_t *at, *end;
};

static bool consume(struct text *t, char c)
{
    if (t->at >= t->end || *t->at != (uint8_t)c) {
        return false;
    }
    t->at++;
    return true;
}

static bool is_digit(uint8_t c)
{
    return c >= '0' && c <= '9';
}

static bool parse_number(struct text *t, unsigned max, unsigned *out)
{
    unsigned value = 0;
    const uint8_t *begin = t->at;
    for (; t->at < t->end && is_digit(*t->at); t->at++) {
        value = value * 10 + (*t->at - (unsigned)'0');
        if (value > max) {
            return false;
        }
    }
    *out = value;
    return t->at > begin;
}

/* Skips a zone abbreviation such as "CET" or "<+03>". Digits and signs require the brackets. */
static bool parse_name(struct text *t)
{
    bool quoted = consume(t, '<');
    const uint8_t *begin = t->at;
    for (; t->at < t->end; t->at++) {
        uint8_t c = *t->at;
        bool is_letter = (c >= 'a' && c <= 'z') || (c >= 'A' && c <= 'Z');
        bool is_allowed = is_letter || (quoted && (is_digit(c) || c == '+' || c == '-'));
        if (!is_allowed) {
            break;
        }
    }
    return t->at - begin >= NAME_MIN && (!quoted || consume(t, '>'));
}

/* "[+-]h[h[h]][:mm[:ss]]" */
static bool parse_time(struct text *t, unsigned hours_max, int32_t *out_s)
{
    bool negative = consume(t, '-');
    if (!negative) {
        consume(t, '+');
    }
    unsigned hours, minutes = 0, seconds = 0;
    if (!parse_number(t, hours_max, &hours)) {
        return false;
    }
    if (consume(t, ':')) {
        if (!parse_number(t, 59, &minutes)) {
            return false;
        }
        if (consume(t, ':') && !parse_number(t, 59, &seconds)) {
            return false;
        }
    }
    int32_t value = (int32_t)(hours * HOUR_S + minutes * 60 + seconds);
    *out_s = negative ? -value : value;
    return true;
}

static bool parse_in_range(struct text *t, unsigned min, unsigned max, unsigned *out)
{
    return parse_number(t, max, out) && *out >= min;
}

/* "M3.5.0", "J60" or "59" */
static bool parse_day(struct text *t, struct zone_yearly *out)
{
    if (consume(t, 'M')) {
        out->kind = ZONE_DAY_MONTH;
        return parse_in_range(t, 1, 12, &out->month) && consume(t, '.') &&
               parse_in_range(t, 1, 5, &out->week) && consume(t, '.') &&
               parse_in_range(t, 0, 6, &out->weekday);
    }
    if (consume(t, 'J')) {
        out->kind = ZONE_DAY_JULIAN;
        return parse_in_range(t, 1, 365, &out->day);
    }
    out->kind = ZONE_DAY_YEAR;
    return parse_in_range(t, 0, 365, &out->day);
}

/* Parses a day and an optional time, as in ",M3.5.0/3". The default time is 02:00. */
static bool parse_transition(struct text *t, struct zone_yearly *out)
{
    *out = (struct zone_yearly){.time_s = 2 * HOUR_S};
    if (!consume(t, ',') || !parse_day(t, out)) {
        return false;
    }
    return !consume(t, '/') || parse_time(t, HOURS_TIME_MAX, &out->time_s);
}

bool zone_rule_parse(struct bytes text, struct zone_rule *out)
{
    struct text t = {.at = text.data, .end = text.data + text.size};
    *out = (struct zone_rule){0};
    /* POSIX offsets are positive west of UTC. */
    if (!parse_name(&t) || !parse_time(&t, HOURS_OFFSET_MAX, &out->standard_s)) {
        return false;
    }
    out->standard_s = -out->standard_s;
    if (t.at == t.end) {
        return true;
    }
    out->has_dst = true;
    if (!parse_name(&t)) {
        return false;
    }
    out->dst_s = out->standard_s + HOUR_S;
    if (t.at < t.end && *t.at != ',') {
        if (!parse_time(&t, HOURS_OFFSET_MAX, &out->dst_s)) {
            return false;
        }
        out->dst_s = -out->dst_s;
    }
    return parse_transition(&t, &out->begin) && parse_transition(&t, &out->end) && t.at == t.end;
}

/* ---- transitions ----------------------------------------------------------------------------- */

/* Returns the day of a transition in this year, counted from 1970-01-01. */
static int64_t transition_day(const struct zone_yearly *y, int64_t year)
{
    int64_t first = civil_days(year, 1, 1);
    if (y->kind == ZONE_DAY_YEAR) {
        return first + y->day;
    }
    if (y->kind == ZONE_DAY_JULIAN) {
        enum { MARCH_1 = 60 };
        const bool follows_leap_day = civil_is_leap(year) && y->day >= MARCH_1;
        return first + (y->day - 1) + (follows_leap_day ? 1 : 0);
    }
    int64_t month_start = civil_days(year, y->month, 1);
    int64_t first_match = month_start + (y->weekday + 7 - civil_weekday(month_start)) % 7;
    int64_t day = first_match + (y->week - 1) * 7;
    /* Week 5 means the last occurrence of the weekday, which may be the fourth. */
    return day < month_start + civil_month_days(year, y->month) ? day : day - 7;
}

/* Returns a transition's UTC time, given the offset in effect before it. */
static int64_t transition_time(const struct zone_yearly *y, int64_t year, int32_t offset_s)
{
    return transition_day(y, year) * SECONDS_PER_DAY + y->time_s - offset_s;
}

struct change {
    int64_t at_s;
    int32_t offset_s; /* offset after the transition */
};

/* Inserts in time order. On a tie, the later insertion sorts last and wins. */
static void insert(struct change *all, unsigned *count, struct change change)
{
    unsigned at = (*count)++;
    for (; at > 0 && all[at - 1].at_s > change.at_s; at--) {
        all[at] = all[at - 1];
    }
    all[at] = change;
}

struct time_zone_span zone_rule_span(const struct zone_rule *rule, int64_t at_s)
{
    struct time_zone_span span = {INT64_MIN, INT64_MAX, rule->standard_s};
    if (!rule->has_dst) {
        return span;
    }
    struct change changes[6]; /* two in each of three years */
    unsigned count = 0;
    int64_t year = civil_from_days(civil_floor_div(at_s, SECONDS_PER_DAY)).year;
    /* The time of day and offset can move a transition into an adjacent year. */
    for (int64_t y = year - 1; y <= year + 1; y++) {
        insert(changes, &count,
               (struct change){transition_time(&rule->begin, y, rule->standard_s), rule->dst_s});
        insert(changes, &count,
               (struct change){transition_time(&rule->end, y, rule->dst_s), rule->standard_s});
    }
    for (unsigned i = 0; i < count; i++) {
        if (changes[i].at_s > at_s) {
            span.to_s = changes[i].at_s;
            break;
        }
        span.from_s = changes[i].at_s;
        span.offset_s = changes[i].offset_s;
    }
    return span;
}
