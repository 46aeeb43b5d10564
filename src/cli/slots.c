#include "cli/slots.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "calendar/civil.h"
#include "os/system_zones.h"

enum { MS_PER_S = 1000, S_PER_MINUTE = 60, S_PER_HOUR = 3600 };

static const char DIGITS[] = "0123456789";

/* Allocates *out, which the caller must free even on failure. */
static enum err read_zone(const char *name, struct time_zone **out, struct errmsg *errmsg)
{
    if (strcmp(name, "UTC") == 0) {
        *out = NEW(struct time_zone);
        time_zone_utc(*out);
        return ERR_OK;
    }
    const struct zones_port *port = system_zones();
    void *file = alloc_bytes(TIME_ZONE_FILE_MAX);
    size_t size = 0;
    enum err e = port->read(port->ctx, name, file, TIME_ZONE_FILE_MAX, &size, errmsg);
    if (e == ERR_OK) {
        struct bytes bytes = bytes_of(file, size);
        *out = alloc_zeroed(1, time_zone_size(bytes));
        e = time_zone_read(name, bytes, *out, errmsg);
    }
    free(file);
    return e;
}

enum err slots_open(const char *spec, const char *tz, struct slots *out, struct errmsg *errmsg)
{
    *out = (struct slots){0};
    enum err e = cron_parse(spec, &out->cron, errmsg);
    if (e == ERR_OK) {
        e = read_zone(tz, &out->zone, errmsg);
    }
    if (e != ERR_OK) {
        slots_close(out);
    }
    return e;
}

void slots_close(struct slots *s)
{
    free(s->zone);
    s->zone = NULL;
}

bool slots_next(const struct slots *s, int64_t after_ms, int64_t *next_ms)
{
    return after_ms <= CRON_TIME_MAX_MS && cron_next(&s->cron, s->zone, after_ms, next_ms);
}

static int64_t offset_at(const struct slots *s, int64_t at_s)
{
    return time_zone_span(s->zone, at_s).offset_s;
}

int64_t slots_clock_change(const struct slots *s, int64_t from_ms, int64_t to_ms)
{
    return offset_at(s, civil_floor_div(to_ms, MS_PER_S)) -
           offset_at(s, civil_floor_div(from_ms, MS_PER_S));
}

const char *slots_text(const struct slots *s, int64_t at_ms, char out[SLOT_TEXT_MAX])
{
    int64_t at_s = civil_floor_div(at_ms, MS_PER_S), offset_s = offset_at(s, at_s);
    int64_t local_s = at_s + offset_s, days = civil_floor_div(local_s, SECONDS_PER_DAY);
    struct civil_date date = civil_from_days(days);
    /* The remainders by a day, 10000 and 100 bound the width of each field, so that the compiler
     * can tell that the text fits. */
    unsigned second_of_day = (unsigned)(local_s - days * SECONDS_PER_DAY) % SECONDS_PER_DAY;
    unsigned abs_offset_s = (unsigned)(offset_s < 0 ? -offset_s : offset_s) % SECONDS_PER_DAY;
    char seconds[8] = ""; /* Only manual runs have nonzero seconds. */
    if (second_of_day % S_PER_MINUTE != 0) {
        snprintf(seconds, sizeof seconds, ":%02u", second_of_day % S_PER_MINUTE);
    }
    snprintf(out, SLOT_TEXT_MAX, "%04u-%02u-%02u %02u:%02u%s %c%02u:%02u",
             (unsigned)date.year % 10000, date.month % 100, date.day % 100,
             second_of_day / S_PER_HOUR, second_of_day / S_PER_MINUTE % 60, seconds,
             offset_s < 0 ? '-' : '+', abs_offset_s / S_PER_HOUR, abs_offset_s / S_PER_MINUTE % 60);
    return out;
}

/* Converts local time to its first occurrence in UTC. A time in a DST gap maps to the end of the
 * gap. */
static int64_t local_to_utc(const struct slots *s, int64_t local_s)
{
    /* A span is a period with one UTC offset. An offset is less than a day, so the search starts
     * early enough to find the first span that ends after the local time. */
    struct time_zone_span span = time_zone_span(s->zone, local_s - SECONDS_PER_DAY);
    while (span.to_s <= local_s - span.offset_s) {
        span = time_zone_span(s->zone, span.to_s);
    }
    int64_t at_s = local_s - span.offset_s;
    return at_s > span.from_s ? at_s : span.from_s;
}

/* Consumes one of the separators and a number of up to two digits, if that is at most max. */
static bool take_field(const char **text, const char *separators, int max, int *out)
{
    if (strspn(*text, separators) != 1) {
        return false;
    }
    size_t digits = strspn(*text + 1, DIGITS);
    long value = strtol(*text + 1, NULL, 10);
    if (digits == 0 || digits > 2 || value > max) {
        return false;
    }
    *text += 1 + digits;
    *out = (int)value;
    return true;
}

/* Consumes a separator and HH:MM[:SS[.FRACTION]], if present. The fraction is ignored. */
static bool take_clock(const char **text, const char *separators, int *out_s)
{
    const char *rest = *text;
    int hour, minute, second = 0;
    if (!take_field(&rest, separators, 23, &hour) || !take_field(&rest, ":", 59, &minute)) {
        return false;
    }
    if (take_field(&rest, ":", 59, &second) && *rest == '.') {
        rest += 1 + strspn(rest + 1, DIGITS);
    }
    *text = rest;
    *out_s = hour * S_PER_HOUR + minute * S_PER_MINUTE + second;
    return true;
}

/* Consumes YYYY-MM-DD, and stores the number of days since the epoch. */
static bool take_date(const char **text, int64_t *out_days)
{
    int year = 0, month = 0, day = 0, size = 0;
    if (sscanf(*text, "%4d-%2d-%2d%n", &year, &month, &day, &size) != 3) {
        return false;
    }
    if (year < 1970 || month < 1 || month > 12 || day < 1 ||
        day > (int)civil_month_days(year, (unsigned)month)) {
        return false;
    }
    *text += size;
    *out_days = civil_days(year, (unsigned)month, day);
    return true;
}

static bool parse_time(const struct slots *s, const char *text, int64_t *out_s)
{
    int64_t days;
    int clock_s = 0, offset_s = 0;
    if (!take_date(&text, &days)) {
        return false;
    }
    const bool has_clock = take_clock(&text, " T", &clock_s);
    const int64_t given_s = days * SECONDS_PER_DAY + clock_s;
    if (*text == 0) {
        *out_s = local_to_utc(s, given_s);
        return true;
    }
    if (strcmp(text, "Z") == 0) {
        *out_s = given_s;
        return true;
    }
    text += strspn(text, " ");
    const bool is_west = *text == '-';
    if (!has_clock || !take_clock(&text, "+-", &offset_s) || *text != 0) {
        return false;
    }
    *out_s = is_west ? given_s + offset_s : given_s - offset_s;
    return true;
}

enum err slots_parse_time(const struct slots *s, const char *text, int64_t *out_ms,
                          struct errmsg *errmsg)
{
    int64_t at_s;
    if (!parse_time(s, text, &at_s)) {
        return err_format(errmsg, ERR_INVALID,
                          "invalid time \"%s\": expected a format such as 2026-03-29, "
                          "\"2026-03-29 02:30\" or 2026-03-29T00:30Z",
                          text);
    }
    *out_ms = at_s * MS_PER_S;
    return ERR_OK;
}
