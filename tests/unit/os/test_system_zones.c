/* Tests that the "local" time zone matches the C library when TZ names a file, contains a rule or
 * is unset. */
#include "../net/check.h"

#include <time.h>

#include "calendar/time_zone.h"
#include "os/system_zones.h"

/* Returns the offset of the "local" zone at the given time, in seconds east of UTC. */
static int32_t local_offset(int64_t at_s)
{
    static uint8_t file[TIME_ZONE_FILE_MAX];
    static _Alignas(struct time_zone) uint8_t zone[TIME_ZONE_FILE_MAX * 4];
    const struct zones_port *zones = system_zones();
    struct errmsg errmsg = {""};
    size_t size;
    if (zones->read(zones->ctx, "local", file, sizeof file, &size, &errmsg) != ERR_OK ||
        time_zone_read("local", bytes_of(file, size), (void *)zone, &errmsg) != ERR_OK) {
        fail_msg("%s", errmsg.text);
    }
    return time_zone_span((const void *)zone, at_s).offset_s;
}

static void local_zone_matches_libc(void **state)
{
    (void)state;
    static const char *const values[] = {NULL,
                                         "",
                                         ":",
                                         "UTC",
                                         "UTC0",
                                         "Asia/Tokyo",
                                         ":Asia/Tokyo",
                                         "/usr/share/zoneinfo/Asia/Tokyo",
                                         ":/usr/share/zoneinfo/Europe/Berlin",
                                         "CET-1CEST,M3.5.0,M10.5.0/3",
                                         "JST-9",
                                         "<+0330>-3:30",
                                         "EST5EDT4",
                                         "XST5XDT",
                                         "No/Such_Place",
                                         "../../../etc/passwd",
                                         "/no/such/file",
                                         "nonsense,"};
    static const int64_t moments[] = {0, 1750000000, 1767225600, 1774744000, 1785000000};
    for (size_t i = 0; i < sizeof values / sizeof *values; i++) {
        if (values[i] == NULL) {
            unsetenv("TZ");
        } else {
            setenv("TZ", values[i], 1);
        }
        tzset();
        for (size_t j = 0; j < sizeof moments / sizeof *moments; j++) {
            time_t at = (time_t)moments[j];
            struct tm tm;
            localtime_r(&at, &tm);
            if (local_offset(moments[j]) != tm.tm_gmtoff) {
                fail_msg("TZ=%s: %d at %lld, not %ld", values[i] != NULL ? values[i] : "(none)",
                         local_offset(moments[j]), (long long)moments[j], tm.tm_gmtoff);
            }
        }
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(local_zone_matches_libc),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
