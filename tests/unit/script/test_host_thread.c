/* Tests the script host on its own thread with the real preemption timer. A misbehaving script must
 * not affect the node's thread. */
#include <stdatomic.h>
#include <unistd.h>

#include "thread_rig.h"

/* ThreadSanitizer defers signals until the next libc call, so in that build the loop must allocate
 * a block that is too large for the pools of the Lua heap. */
#define SPIN (UNDER_TSAN ? "while true do local s = ('x'):rep(4096) end" : "while true do end")

static void post_event(struct rig *rig, const char *name)
{
    script_host_post(rig->host, script_event_new(name));
}

static void expect_killed(const char *body)
{
    struct rig rig = {0};
    struct buffer source = {0};
    buffer_add_format(&source,
                      "local mk = require 'moonkeeper'\n"
                      "mk.on('term_change', function() local function spin() %s end %s\n"
                      "  mk.log.info('it came back') end)\n"
                      "mk.on('term_change', function() mk.log.info('the other hook') end)\n"
                      "mk.log.info('loaded')\n",
                      SPIN, body);
    rig_open(&rig, buffer_text(&source));
    wait_logged(&rig, "loaded");
    post_event(&rig, "term_change");
    wait_logged(&rig, "killed: exceeded the CPU time limit");
    wait_logged(&rig, "the other hook");
    assert_null(strstr(buffer_text(&rig.logged), "it came back"));
    rig_close(&rig);
    buffer_close(&source);
}

static void busy_loop_is_killed(void **state)
{
    (void)state;
    expect_killed("spin()");
    expect_killed("while true do pcall(spin) end");
    expect_killed("xpcall(error, spin)");
    expect_killed("table.sort({3, 1, 2}, spin)");
    expect_killed("coroutine.wrap(spin)()");
    expect_killed("table.sort({3, 1, 2}, function() coroutine.wrap(spin)() end)");
    expect_killed("tostring(setmetatable({}, {__tostring = spin}))");
    expect_killed("local x <close> = setmetatable({}, {__close = spin}) spin()");
    expect_killed("while true do coroutine.wrap(function() end)() end");
    expect_killed("local function f() pcall(f) f() end f()");
}

static void other_threads_can_name_the_running_app(void **state)
{
    (void)state;
    struct rig rig = {0};
    rig_open(&rig, "local mk = require 'moonkeeper'\n"
                   "mk.log.info('running ' .. mk.info().app .. '!')\n"
                   "while true do for _ = 1, 1e4 do end mk.task.checkpoint() end\n");
    wait_logged(&rig, "running ");
    char name[SCRIPT_NAME_MAX] = "", line[2 * SCRIPT_NAME_MAX];
    for (int i = 0; i < 30000 && name[0] == 0; i++) {
        usleep(1000);
        script_host_running_app(rig.host, name);
    }
    snprintf(line, sizeof line, "running %s!", name);
    wait_logged(&rig, line);
    rig_close(&rig);
}

static void preempted_code_is_atomic_within_its_app(void **state)
{
    (void)state;
    struct rig rig = {0};
    rig_open(&rig, "local mk = require 'moonkeeper'\n"
                   "local a, b, reads, torn = 0, 0, 0, 0\n"
                   "mk.timer.every(1, function()\n"
                   "  reads = reads + 1\n"
                   "  if a ~= b then torn = torn + 1 end\n"
                   "end)\n"
                   "while a < 10 or reads == 0 do\n"
                   "  a = a + 1\n"
                   "  local until_s = os.clock() + 0.01\n"
                   "  while os.clock() < until_s do end\n"
                   "  b = b + 1\n"
                   "  mk.task.checkpoint()\n"
                   "end\n"
                   "mk.log.info('finished', { torn = torn })\n");
    wait_logged(&rig, "finished");
    wait_logged(&rig, "torn=0");
    rig_close(&rig);
}

/* A comparator cannot be preempted, so the scheduler cannot check the lease between its slices. */
static void code_that_cannot_yield_is_killed_when_its_lease_expires(void **state)
{
    (void)state;
    struct rig rig = {0};
    struct buffer source = {0};
    buffer_add_format(&source,
                      "local mk, core = require 'moonkeeper', require 'moonkeeper.core'\n"
                      "local _, err = mk.task.spawn(function()\n"
                      "  core.set_expiry(core.current(), mk.time.now_ms() + 10)\n"
                      "  table.sort({ 1, 2 }, function() %s end)\n"
                      "end):join()\n"
                      "mk.log.info(err.message)\n",
                      SPIN);
    rig_open(&rig, buffer_text(&source));
    wait_logged(&rig, "the grace period of its lease has ended");
    rig_close(&rig);
    buffer_close(&source);
}

/* A C function cannot be preempted, but it must delay only other scripts. */
static void long_c_call_does_not_block_node(void **state)
{
    (void)state;
    struct rig rig = {0};
    rig_open(&rig, "local mk = require 'moonkeeper'\n"
                   "mk.on('term_change', function()\n"
                   "  local t = {} for i = 1, 100000 do t[i] = i end\n"
                   "  mk.log.info('begins')\n"
                   "  for i = 1, 20 do table.sort(t) end table.concat(t)\n"
                   "  mk.log.info('is back')\n"
                   "end)\n"
                   "mk.log.info('loaded')\n");
    wait_logged(&rig, "loaded");
    post_event(&rig, "term_change");
    wait_logged(&rig, "begins");
    struct script_view view = {.role = SCRIPT_LEADER, .term = 1};
    uint64_t longest_us = 0;
    for (int i = 0; i < 2000; i++) {
        uint64_t before_us = clock_now_us(&rig.clock);
        view.last_applied++;
        script_host_set_view(rig.host, &view);
        post_event(&rig, "term_change");
        script_host_reply(rig.host, 12345, ERR_OK, NULL, (struct slice){0});
        uint64_t took_us = clock_now_us(&rig.clock) - before_us;
        longest_us = took_us > longest_us ? took_us : longest_us;
    }
    printf("longest of 2000 deliveries during a C call: %llu us\n", (unsigned long long)longest_us);
    rig_close(&rig);
}

struct ticks {
    struct clock_port clock;
    atomic_uint count;
};

static void tick_slowly(void *arg)
{
    struct ticks *ticks = arg;
    const uint64_t end_us = clock_now_us(&ticks->clock) + 20000;
    while (atomic_load(&ticks->count) < 100 && clock_now_us(&ticks->clock) < end_us) {
    }
    atomic_fetch_add(&ticks->count, 1);
}

/* Ticks take this long on the stack of a runaway recursion. */
static void slow_ticks_leave_time_for_the_thread(void **state)
{
    (void)state;
    struct ticks ticks = {.clock = loop_clock()};
    struct script_timer *timer;
    assert_int_equal(script_timer_new(&timer, NULL), ERR_OK);
    const struct preempt_port *port = script_timer_port(timer);
    port->start(port->ctx, 2000, tick_slowly, &ticks);
    while (atomic_load(&ticks.count) < 2) {
        sched_yield();
    }
    (port->stop)(port->ctx); /* cmocka 2 defines a macro stop(). */
    assert_in_range(atomic_load(&ticks.count), 2, 99);
    script_timer_free(timer);
}

static void requests_and_replies_cross_threads(void **state)
{
    (void)state;
    struct rig rig = {0};
    rig_open(&rig, "local mk = require 'moonkeeper'\n"
                   "local sum = 0\n"
                   "mk.task.map({1, 2, 3, 4, 5, 6, 7, 8}, 4, function()\n"
                   "  for i = 1, 50 do local n = mk.raft.barrier() sum = sum + n end end)\n"
                   "mk.log.info('sum ' .. sum)");
    for (int replied = 0; replied < 400; replied++) {
        struct script_request *request = queue_wait(&rig.requests);
        struct buffer result = {0};
        write_u64(&result, 2);
        script_host_reply(rig.host, request->id, ERR_OK, NULL, slice_copy(buffer_bytes(&result)));
        script_request_free(request);
        buffer_close(&result);
    }
    wait_logged(&rig, "sum 800");
    rig_close(&rig);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(busy_loop_is_killed),
        cmocka_unit_test(other_threads_can_name_the_running_app),
        cmocka_unit_test(preempted_code_is_atomic_within_its_app),
        cmocka_unit_test(code_that_cannot_yield_is_killed_when_its_lease_expires),
        cmocka_unit_test(long_c_call_does_not_block_node),
        cmocka_unit_test(slow_ticks_leave_time_for_the_thread),
        cmocka_unit_test(requests_and_replies_cross_threads),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
