/* Time zones parsed from caller-supplied TZif data (RFC 8536, versions 1 to 4).
 *
 * A zone is a single block without pointers, so it can be moved or copied.
 *
 * Nothing in this directory reads a clock or a file, which keeps simulations deterministic. */
#ifndef MK_CALENDAR_TIME_ZONE_H
#define MK_CALENDAR_TIME_ZONE_H

#include <stddef.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"
#include "calendar/zone_rule.h"

/* Far larger than any file in the tz database. */
enum { TIME_ZONE_FILE_MAX = 65536 };

struct time_zone_transition {
    int64_t at_s; /* since 1970 */
    int32_t offset_s;
};

struct time_zone {
    int32_t first_offset_s; /* before the first transition */
    bool has_rule;          /* rule applies after the last transition */
    struct zone_rule rule;
    uint32_t transitions_count;
    struct time_zone_transition transitions[]; /* ascending */
};

/* Returns the memory needed by time_zone_read(), or sizeof(struct time_zone) for an invalid
 * file. */
size_t time_zone_size(struct bytes file);
/* Parses file into a block of time_zone_size() bytes. name is used in messages. Errors: INVALID if
 * the file is malformed or has leap seconds. */
enum err time_zone_read(const char *name, struct bytes file, struct time_zone *out,
                        struct errmsg *errmsg);
/* Initializes a UTC zone, which needs no extra space. */
void time_zone_utc(struct time_zone *out);

/* An interval [from_s, to_s) with a constant UTC offset. Adjacent spans may have the same
 * offset. */
struct time_zone_span {
    int64_t from_s; /* INT64_MIN: unbounded */
    int64_t to_s;   /* INT64_MAX: unbounded */
    int32_t offset_s;
};
/* Returns the span that contains at_s. */
struct time_zone_span time_zone_span(const struct time_zone *zone, int64_t at_s);

#endif
