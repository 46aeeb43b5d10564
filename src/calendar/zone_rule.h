/* Recurring DST rule from a TZif footer: a POSIX TZ string ("CET-1CEST,M3.5.0,M10.5.0/3") with the
 * extensions of RFC 8536 §3.3.1 (hours from -167 to 167). */
#ifndef MK_CALENDAR_ZONE_RULE_H
#define MK_CALENDAR_ZONE_RULE_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"

enum zone_day_kind {
    ZONE_DAY_MONTH,  /* "Mm.w.d": weekday d of week w (5: the last) of month m */
    ZONE_DAY_JULIAN, /* "Jn": day n of the year, 1..365, not counting February 29 */
    ZONE_DAY_YEAR,   /* "n": day of the year, 0..365 */
};

/* An annual transition. */
struct zone_yearly {
    enum zone_day_kind kind;
    unsigned month, week, weekday;
    unsigned day;
    int32_t time_s; /* local time of day, using the offset before the transition */
};

/* Offsets are seconds east of UTC. */
struct zone_rule {
    int32_t standard_s;
    bool has_dst;
    int32_t dst_s;
    struct zone_yearly begin, end; /* DST start and end */
};

/* Returns false if the rule is malformed. */
bool zone_rule_parse(struct bytes text, struct zone_rule *out);

struct time_zone_span;
/* Returns the span that contains at_s according to the rule alone. Supports years up to 10^9. */
struct time_zone_span zone_rule_span(const struct zone_rule *rule, int64_t at_s);

#endif
