#include "cli/utc.h"

#include <string.h>
#include <time.h>

static const char standard_format[] = "%Y-%m-%dT%H:%M:%SZ";

const char *utc_format(int64_t wall_ms, const char *format, char out[UTC_TEXT_BYTES])
{
    time_t seconds = (time_t)(wall_ms / 1000);
    struct tm utc;
    gmtime_r(&seconds, &utc);
    strftime(out, UTC_TEXT_BYTES, format, &utc);
    return out;
}

const char *utc_text(int64_t wall_ms, char out[UTC_TEXT_BYTES])
{
    return utc_format(wall_ms, standard_format, out);
}

bool utc_parse(const char *text, int64_t *wall_ms)
{
    char canonical[UTC_TEXT_BYTES];
    struct tm utc = {0};
    if (strptime(text, standard_format, &utc) == NULL) {
        return false;
    }
    *wall_ms = (int64_t)timegm(&utc) * 1000;
    /* The round trip rejects dates such as February 30. */
    return strcmp(utc_text(*wall_ms, canonical), text) == 0;
}
