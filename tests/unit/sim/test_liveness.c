/* Verifies that the liveness mode of the swarm detects timeouts that are too short. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#include <cmocka.h>

#include "swarm/liveness.h"

/* Every seed of the condition must fail. The seed determines which symptom is detected first, so
 * several are tried until one violates the given rule. */
static void check_failure(uint64_t condition, const char *settings, const char *rule)
{
    enum { SEEDS_MAX = 12 };
    for (uint64_t i = 0; i < SEEDS_MAX; i++) {
        const struct swarm_options options = {.seed = condition + i * SWARM_LIVENESS_CONDITIONS};
        struct swarm_result result;
        struct buffer report = {0};
        swarm_run_liveness(&options, settings, &result, &report);
        bool is_violated = strstr(buffer_text(&report), rule) != NULL;
        buffer_close(&report);
        assert_false(result.ok);
        if (is_violated) {
            return;
        }
    }
    fail_msg("no seed of condition %d violates \"%s\"", (int)condition, rule);
}

static void short_timeouts_fail_under_each_tolerated_condition(void **state)
{
    (void)state;
    static const char settings[] =
        "return { election_ms = { 150, 300 }, heartbeat_ms = 50, disk_timeout_ms = 300 }";
    check_failure(0, settings, "violated: work runs");
    for (uint64_t condition = 1; condition < SWARM_LIVENESS_TOLERATED_CONDITIONS; condition++) {
        check_failure(condition, settings, "violated: delays do not");
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(short_timeouts_fail_under_each_tolerated_condition),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
