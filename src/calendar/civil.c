#include "calendar/civil.h"

/* The calendar repeats every 400 years, which are called an era. Years start on March 1 here, so
 * that the leap day comes last. */
enum {
    ERA_YEARS = 400,
    ERA_DAYS = 146097,
    DAYS_0000_03_01 = -719468, /* since 1970-01-01 */
};

bool civil_is_leap(int64_t year)
{
    return year % 4 == 0 && (year % 100 != 0 || year % 400 == 0);
}

unsigned civil_month_days(int64_t year, unsigned month)
{
    static const unsigned char days[] = {31, 28, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31};
    return days[month - 1] + (month == 2 && civil_is_leap(year) ? 1u : 0u);
}

/* Returns the number of days from March 1 to a month (0 is March). Month lengths repeat every
 * five months, or 153 days. */
static int64_t days_before_month(int64_t month)
{
    return (153 * month + 2) / 5;
}

static int64_t days_before_year(int64_t year_of_era)
{
    return year_of_era * 365 + year_of_era / 4 - year_of_era / 100;
}

int64_t civil_days(int64_t year, unsigned month, int64_t day)
{
    int64_t march_year = month > 2 ? year : year - 1;
    int64_t march_month = month > 2 ? (int64_t)month - 3 : (int64_t)month + 9;
    int64_t era = civil_floor_div(march_year, ERA_YEARS);
    int64_t year_of_era = march_year - era * ERA_YEARS;
    return DAYS_0000_03_01 + era * ERA_DAYS + days_before_year(year_of_era) +
           days_before_month(march_month) + day - 1;
}

struct civil_date civil_from_days(int64_t days)
{
    int64_t since = days - DAYS_0000_03_01;
    int64_t era = civil_floor_div(since, ERA_DAYS);
    int64_t day_of_era = since - era * ERA_DAYS;
    /* Without the leap days, every year has 365 days. One follows every 1460 ordinary days (4
     * years), except at the end of a century (36524 days), and the last day of the era is one
     * again. */
    int64_t leap_days = day_of_era / 1460 - day_of_era / 36524 + day_of_era / (ERA_DAYS - 1);
    int64_t year_of_era = (day_of_era - leap_days) / 365;
    int64_t day_of_year = day_of_era - days_before_year(year_of_era);
    int64_t march_month = (5 * day_of_year + 2) / 153; /* the inverse of days_before_month() */
    unsigned month = (unsigned)(march_month < 10 ? march_month + 3 : march_month - 9);
    return (struct civil_date){
        .year = era * ERA_YEARS + (month > 2 ? year_of_era : year_of_era + 1),
        .month = month,
        .day = (unsigned)(day_of_year - days_before_month(march_month)) + 1,
    };
}

unsigned civil_weekday(int64_t days)
{
    int64_t since_sunday = days + 4; /* 1970-01-01 was a Thursday */
    return (unsigned)(since_sunday - civil_floor_div(since_sunday, 7) * 7);
}
