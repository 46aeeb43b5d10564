/* Tests that an app can neither delay other apps nor take their resources. */
#include "host_fixture.h"

#define MK "local mk = require 'moonkeeper' "

/* Returns the time in which an app yields 20 times while another app runs `source`. */
static uint64_t measure_neighbor_ms(const char *source)
{
    struct fixture f;
    fixture_open(&f);
    load_named(&f, "greedy", source);
    load_named(&f, "neighbor",
               MK "mk.task.sleep(200) for _ = 1, 20 do mk.task.sleep(1) end mk.log.info 'done'");
    run_for(&f, 200);
    uint64_t took_ms = 0;
    for (; !was_logged(&f, "done") && took_ms < 1000; took_ms += 10) {
        run_for(&f, 10);
    }
    fixture_close(&f);
    return took_ms;
}

static void many_tasks_get_one_turn(void **state)
{
    (void)state;
    assert_in_range(
        measure_neighbor_ms(MK "for _ = 1, 500 do mk.task.spawn(function()\n"
                               "  while true do for _ = 1, 1e5 do end mk.task.sleep(0) end\n"
                               "end) end"),
        20, 100);
}

static void app_rests_after_code_that_cannot_be_preempted(void **state)
{
    (void)state;
    assert_in_range(
        measure_neighbor_ms(MK "while true do\n"
                               "  table.sort({ 1, 2 }, function() for _ = 1, 6e6 do end end)\n"
                               "  mk.task.sleep(0)\n"
                               "end"),
        20, 400);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(many_tasks_get_one_turn),
        cmocka_unit_test(app_rests_after_code_that_cannot_be_preempted),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
