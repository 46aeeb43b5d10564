/* Verifies that the liveness mode of the swarm detects timeouts that are too short. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#include <cmocka.h>

#include "sim/swarm/liveness.h"

static void check_failure(uint64_t seed, const char *settings, const char *rule)
{
    struct swarm_result result;
    struct buffer report = {0};
    swarm_run_liveness(&(struct swarm_options){.seed = seed}, settings, &result, &report);
    if (result.ok || strstr(buffer_text(&report), rule) == NULL) {
        fail_msg("seed %d does not violate \"%s\"\n%s", (int)seed, rule, buffer_text(&report));
    }
    buffer_close(&report);
}

static void short_timeouts_fail_under_each_tolerated_condition(void **state)
{
    (void)state;
    static const char settings[] =
        "return { election_ms = { 150, 300 }, heartbeat_ms = 50, disk_timeout_ms = 300 }";
    check_failure(0, settings, "violated: work runs");
    for (uint64_t seed = 1; seed < SWARM_LIVENESS_TOLERATED_CONDITIONS; seed++) {
        check_failure(seed, settings, "violated: delays do not");
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(short_timeouts_fail_under_each_tolerated_condition),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
