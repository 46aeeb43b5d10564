/* Tests mk.cron: scheduling, time zone loading and error messages. */
#include "host_fixture.h"

#include "os/system_zones.h"

static uint32_t reads;

static enum err count_reads(void *ctx, const char *name, void *out, size_t capacity, size_t *size,
                            struct errmsg *errmsg)
{
    (void)ctx;
    reads++;
    return system_zones()->read(NULL, name, out, capacity, size, errmsg);
}

static void open_with_zones(struct fixture *f, const struct zones_port *zones)
{
    fixture_init(f);
    struct script_options options = fixture_options(f);
    options.zones = zones;
    f->host = script_host_new(&options);
}

static void script_sleeps_until_next_occurrence(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f); /* The wall clock reads 2023-11-14 22:13:21. */
    load(&f, "local mk = require 'moonkeeper'\n"
             "mk.task.sleep_until(mk.cron.parse('*/5 * * * *'):next())\n"
             "mk.log.info('it is ' .. os.date('!%R:%S', mk.time.wall_ms() // 1000))\n");
    run_for(&f, 98 * 1000);
    assert_not_logged(&f, "it is");
    run_for(&f, 2 * 1000);
    assert_logged(&f, "it is 22:15:00");
    fixture_close(&f);
}

static void zone_is_read_once(void **state)
{
    (void)state;
    struct zones_port zones = {.read = count_reads};
    struct fixture f;
    open_with_zones(&f, &zones);
    reads = 0;
    load(&f, "local mk = require 'moonkeeper'\n"
             "for _ = 1, 3 do\n"
             "  local s = assert(mk.cron.parse('0 12 * * *', { tz = 'Asia/Tokyo' }))\n"
             "  assert(tostring(s) == '0 12 * * *')\n"
             "  mk.log.info(os.date('!%F %R', s:next(1700000000000) // 1000))\n"
             "end\n"
             "mk.log.info('utc ' .. mk.cron.parse('0 12 * * *'):next(1700000000000))\n");
    assert_logged(&f, "2023-11-15 03:00");
    assert_logged(&f, "utc 1700049600000");
    assert_int_equal(reads, 1);
    fixture_close(&f);
}

static void invalid_arguments_have_specific_errors(void **state)
{
    (void)state;
    struct fixture f;
    open_with_zones(&f, system_zones());
    load(&f, "local mk = require 'moonkeeper'\n"
             "local function try(...) mk.log.info(select(2, mk.cron.parse(...))) end\n"
             "try('0 0 31 2 *')\n"
             "try('* * * * *', { tz = 'Europe/Berln' })\n"
             "try('* * * * *', { tz = '../../etc/passwd' })\n"
             "local s = mk.cron.parse('* * * * *')\n"
             "mk.log.info(select(2, s:next(253402300799999)))\n"
             "mk.log.info(select(2, pcall(s.next, s, 1 << 60)))\n"
             "mk.log.info(select(2, pcall(mk.cron.parse, '* * * * *', { zone = 'UTC' })))\n");
    assert_logged(&f, "invalid: cron expression '0 0 31 2 *': day of month: '31' never occurs");
    assert_logged(&f, "not_found: time zone 'Europe/Berln': cannot open");
    assert_logged(&f, "invalid: invalid time zone name '../../etc/passwd'");
    assert_logged(&f, "not_found: schedule has no occurrence before the year 10000");
    assert_logged(&f, "in the years 0 to 9999");
    assert_logged(&f, "unknown option 'zone'; expected tz");
    fixture_close(&f);
}

static void only_utc_is_available_without_zone_port(void **state)
{
    (void)state;
    struct fixture f;
    fixture_open(&f);
    load(&f, "local mk = require 'moonkeeper'\n"
             "assert(mk.cron.parse('@daily'))\n"
             "mk.log.info(select(2, mk.cron.parse('@daily', { tz = 'Asia/Tokyo' })))\n");
    assert_logged(&f, "time zone 'Asia/Tokyo': only UTC is available");
    fixture_close(&f);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(script_sleeps_until_next_occurrence),
        cmocka_unit_test(zone_is_read_once),
        cmocka_unit_test(invalid_arguments_have_specific_errors),
        cmocka_unit_test(only_utc_is_available_without_zone_port),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
