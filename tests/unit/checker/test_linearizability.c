/* Tests for the linearizability checker's verdicts, explanations and search cost. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#include "../../lib/generated_history.h"
#include "checker/linearizability.h"
#include "history/history_file.h"

/* ---- Small histories ------------------------------------------------------------------------- */

#define R(text) "INFO  jepsen.util - " text "\n"

static struct lin_verdict run_checker(const char *text)
{
    struct history *h = NULL;
    enum history_format format;
    struct errmsg errmsg;
    struct lin_verdict v;
    if (history_parse(bytes_of_string(text), &h, &format, &errmsg) != ERR_OK) {
        fail_msg("%s", errmsg.text);
    }
    const struct lin_model *m = format == HISTORY_JEPSEN_LOG ? &lin_register : &lin_kv;
    assert_int_equal(linearizable_check(h, m, NULL, &v), ERR_OK);
    history_free(h);
    return v;
}

static void expect_legal(const char *text)
{
    struct lin_verdict v = run_checker(text);
    assert_int_equal(v.result, LIN_LEGAL);
    assert_int_equal(v.explanation.size, 0);
    lin_verdict_close(&v);
}

/* Asserts the length of the shortest illegal prefix and the text of the explanation. */
static void expect_illegal(const char *text, uint32_t events, const char *words)
{
    struct lin_verdict v = run_checker(text);
    assert_int_equal(v.result, LIN_ILLEGAL);
    assert_int_equal(v.events, events);
    assert_string_equal(buffer_text(&v.explanation), words);
    lin_verdict_close(&v);
}

static void read_returns_completed_or_concurrent_write(void **state)
{
    (void)state;
    expect_legal(R("0 :invoke :read nil") R("0 :ok :read nil") R("0 :invoke :write 1")
                     R("1 :invoke :read nil") R("1 :ok :read 1") R("0 :ok :write 1")
                         R("1 :invoke :read nil") R("1 :ok :read 1"));
}

static void stale_read_is_illegal(void **state)
{
    (void)state;
    expect_illegal(
        R("0 :invoke :write 1") R("0 :ok :write 1") R("0 :invoke :write 2") R("0 :ok :write 2")
            R("1 :invoke :read nil") R("1 :ok :read 1") R("0 :invoke :write 1") R("0 :ok :write 1"),
        6,
        "client 1 read \"1\" (line 5 to 6), which is inconsistent with every ordering of the "
        "operations\n"
        "  client 0 wrote \"1\" (line 1 to 2), but afterward client 0 wrote \"2\" (line 3 to 4)\n"
        "  possible values: \"2\"\n"
        "the shortest illegal prefix has 6 of 8 events; it ends at line 6\n");
}

static void overwritten_value_cannot_reappear(void **state)
{
    (void)state;
    expect_illegal(R("0 :invoke :write 1") R("0 :ok :write 1") R("0 :invoke :write 2")
                       R("1 :invoke :read nil") R("1 :ok :read 2") R("1 :invoke :read nil")
                           R("1 :ok :read 1") R("0 :ok :write 2"),
                   7,
                   "client 1 read \"1\" (line 6 to 7), which is inconsistent with every ordering "
                   "of the operations\n"
                   "  possible values: \"2\"\n"
                   "the shortest illegal prefix has 7 of 8 events; it ends at line 7\n");
}

static void reading_unwritten_value_is_illegal(void **state)
{
    (void)state;
    expect_illegal(
        R("0 :invoke :write 1") R("1 :invoke :read nil") R("1 :ok :read 7") R("0 :ok :write 1"), 3,
        "client 1 read \"7\" (line 2 to 3), which is inconsistent with every ordering of the "
        "operations\n"
        "  \"7\" had never been written\n"
        "  possible values: \"1\" or nil\n"
        "the shortest illegal prefix has 3 of 4 events; it ends at line 3\n");
}

static void lost_update_is_illegal(void **state)
{
    (void)state;
    expect_illegal(R("0 :invoke :write 1") R("0 :ok :write 1") R("0 :invoke :cas [1 2]")
                       R("1 :invoke :cas [1 3]") R("0 :ok :cas [1 2]") R("1 :ok :cas [1 3]"),
                   6,
                   "client 1 replaced \"1\" with \"3\" (line 4 to 6), which is inconsistent with "
                   "every ordering of the operations\n"
                   "  possible values: \"2\"\n"
                   "the shortest illegal prefix has 6 of 6 events; it ends at line 6\n");
    expect_illegal("{:process 0, :type :invoke, :f :append, :key \"k\", :value \"a\"}\n"
                   "{:process 1, :type :invoke, :f :append, :key \"k\", :value \"b\"}\n"
                   "{:process 0, :type :ok, :f :append, :key \"k\", :value \"a\"}\n"
                   "{:process 1, :type :ok, :f :append, :key \"k\", :value \"b\"}\n"
                   "{:process 1, :type :invoke, :f :get, :key \"k\", :value nil}\n"
                   "{:process 1, :type :ok, :f :get, :key \"k\", :value \"b\"}\n",
                   6,
                   "key \"k\": client 1 read \"b\" (line 5 to 6), which is inconsistent with every "
                   "ordering of the operations\n"
                   "  missing append: client 0 appended \"a\" (line 1 to 3)\n"
                   "  value in one legal order: \"ab\"\n"
                   "  value read:               \"b\"\n"
                   "  (the first 0 bytes match; the lengths are 2 and 1)\n"
                   "the shortest illegal prefix has 6 of 6 events; it ends at line 6\n");
}

static void failed_operation_has_no_effect(void **state)
{
    (void)state;
    expect_legal(R("0 :invoke :write 1") R("0 :fail :write 1") R("1 :invoke :read nil")
                     R("1 :ok :read nil"));
    expect_illegal(R("0 :invoke :write 1") R("0 :fail :write 1") R("1 :invoke :read nil")
                       R("1 :ok :read 1"),
                   4,
                   "client 1 read \"1\" (line 3 to 4), which is inconsistent with every ordering "
                   "of the operations\n"
                   "  \"1\" had never been written\n"
                   "  possible values: nil\n"
                   "the shortest illegal prefix has 4 of 4 events; it ends at line 4\n");
}

static void failure_response_can_make_history_illegal(void **state)
{
    (void)state;
    expect_illegal(R("0 :invoke :write 1") R("1 :invoke :read nil") R("1 :ok :read 1")
                       R("0 :fail :write 1") R("1 :invoke :read nil"),
                   4,
                   "client 0 did not write \"1\" (line 1 to 4), according to its response; without "
                   "that operation:\n"
                   "client 1 read \"1\" (line 2 to 3), which is inconsistent with every ordering "
                   "of the operations\n"
                   "  \"1\" had never been written\n"
                   "  possible values: nil\n"
                   "the shortest illegal prefix has 4 of 5 events; it ends at line 4\n");
}

static void unknown_operation_takes_effect_at_most_once(void **state)
{
    (void)state;
    /* The write may never take effect. */
    expect_legal(R("0 :invoke :write 1") R("0 :info :write :timed-out") R("1 :invoke :read nil")
                     R("1 :ok :read nil"));
    /* The write may take effect after a read that missed it. */
    expect_legal(R("0 :invoke :write 1") R("0 :info :write :timed-out") R("1 :invoke :read nil")
                     R("1 :ok :read nil") R("1 :invoke :read nil") R("1 :ok :read 1"));
    /* The write cannot take effect twice. */
    expect_illegal(R("0 :invoke :write 1") R("0 :info :write :timed-out") R("1 :invoke :read nil")
                       R("1 :ok :read 1") R("1 :invoke :write 2") R("1 :ok :write 2")
                           R("1 :invoke :read nil") R("1 :ok :read 1"),
                   8,
                   "client 1 read \"1\" (line 7 to 8), which is inconsistent with every ordering "
                   "of the operations\n"
                   "  possible values: \"2\"\n"
                   "the shortest illegal prefix has 8 of 8 events; it ends at line 8\n");
    /* The write cannot take effect before its invocation. */
    expect_illegal(R("1 :invoke :read nil") R("1 :ok :read 1") R("0 :invoke :write 1")
                       R("0 :info :write :timed-out"),
                   2,
                   "client 1 read \"1\" (line 1 to 2), which is inconsistent with every ordering "
                   "of the operations\n"
                   "  \"1\" had never been written\n"
                   "  possible values: nil\n"
                   "the shortest illegal prefix has 2 of 4 events; it ends at line 2\n");
}

static void unknown_write_can_enable_another(void **state)
{
    (void)state;
    expect_legal(R("0 :invoke :write 1") R("0 :info :write :timed-out") R("2 :invoke :cas [1 2]")
                     R("2 :info :cas :timed-out") R("1 :invoke :read nil") R("1 :ok :read 2"));
}

static void keys_are_independent(void **state)
{
    (void)state;
    expect_legal("{:process 0, :type :invoke, :f :put, :key \"a\", :value \"1\"}\n"
                 "{:process 0, :type :ok, :f :put, :key \"a\", :value \"1\"}\n"
                 "{:process 0, :type :invoke, :f :get, :key \"b\", :value nil}\n"
                 "{:process 0, :type :ok, :f :get, :key \"b\", :value \"\"}\n");
}

static void empty_value_equals_nil_only_in_kv_model(void **state)
{
    (void)state;
    struct history *h = history_new("event");
    struct history_call call = {.function = HISTORY_READ};
    uint32_t operation;
    assert_int_equal(history_invoke(h, &call, &operation), ERR_OK);
    assert_int_equal(history_return(h, operation, HISTORY_OK, bytes_of("", 0), 1), ERR_OK);
    struct lin_verdict v;
    assert_int_equal(linearizable_check(h, &lin_kv, NULL, &v), ERR_OK);
    assert_int_equal(v.result, LIN_LEGAL);
    lin_verdict_close(&v);
    assert_int_equal(linearizable_check(h, &lin_register, NULL, &v), ERR_OK);
    assert_int_equal(v.result, LIN_ILLEGAL);
    lin_verdict_close(&v);
    history_free(h);
}

static void model_rejects_unsupported_operations(void **state)
{
    (void)state;
    struct history *h = history_new("event");
    struct history_call call = {
        .function = HISTORY_APPEND, .value = bytes_of("a", 1), .position = 9};
    uint32_t operation;
    assert_int_equal(history_invoke(h, &call, &operation), ERR_OK);
    struct lin_verdict v;
    assert_int_equal(linearizable_check(h, &lin_register, NULL, &v), ERR_INVALID);
    assert_string_equal(buffer_text(&v.explanation),
                        "event 9: the register model does not support append");
    lin_verdict_close(&v);
    history_free(h);
}

static void operation_returns_once(void **state)
{
    (void)state;
    struct history *h = history_new("event");
    struct history_call call = {.function = HISTORY_READ};
    uint32_t operation;
    assert_int_equal(history_invoke(h, &call, &operation), ERR_OK);
    assert_int_equal(history_return(h, operation, HISTORY_UNKNOWN, bytes_of(NULL, 0), 1), ERR_OK);
    assert_int_equal(history_return(h, operation, HISTORY_OK, bytes_of(NULL, 0), 2), ERR_INVALID);
    history_free(h);
}

/* ---- Large histories ------------------------------------------------------------------------- */

/* Search steps are a host-independent measure of time. This many take well under a second. */
enum { QUICK_STEPS = 5000000, SEEDS = 5 };

static enum lin_result check_generated_history(const struct generated_history *generated,
                                               const struct lin_model *m, uint64_t steps_max,
                                               uint32_t *operation)
{
    const struct lin_limits limits = {.steps_max = steps_max};
    struct history *h = convert_history(generated);
    struct lin_verdict v;
    assert_int_equal(linearizable_check(h, m, &limits, &v), ERR_OK);
    enum lin_result reply = v.result;
    *operation = v.operation;
    lin_verdict_close(&v);
    history_free(h);
    return reply;
}

static void check_stale_read_is_detected(struct generator_options options,
                                         const struct lin_model *m)
{
    for (options.seed = 1; options.seed <= SEEDS; options.seed++) {
        struct generated_history h = generate_history(&options);
        uint32_t operation;
        assert_int_equal(check_generated_history(&h, m, QUICK_STEPS, &operation), LIN_LEGAL);
        uint32_t stale = make_read_stale(&h);
        assert_int_equal(check_generated_history(&h, m, 4 * QUICK_STEPS, &operation), LIN_ILLEGAL);
        /* The history before the stale read is unmodified. */
        assert_true(h.operations[operation].returned >= h.operations[stale].invoked);
        generated_history_free(&h);
    }
}

static void stale_register_read_is_found_among_fifty_clients(void **state)
{
    (void)state;
    check_stale_read_is_detected((struct generator_options){.clients = 50,
                                                            .operations = 3750,
                                                            .keys = 1,
                                                            .reads = 0.5,
                                                            .compares = 0.1,
                                                            .failed = 0.05,
                                                            .unknown = 0.05,
                                                            .late = 0.02},
                                 &lin_register);
}

static void stale_kv_read_is_found_among_fifty_clients(void **state)
{
    (void)state;
    check_stale_read_is_detected((struct generator_options){.clients = 50,
                                                            .operations = 3750,
                                                            .keys = 10,
                                                            .reads = 0.5,
                                                            .appends = 0.3,
                                                            .failed = 0.05,
                                                            .unknown = 0.05,
                                                            .late = 0.02},
                                 &lin_kv);
}

/* Each operation with an unknown outcome doubles the naive search space. */
static void checker_scales_to_thousands_of_unknown_operations(void **state)
{
    (void)state;
    const struct generator_options options = {.seed = 1,
                                              .clients = 10,
                                              .operations = 10000,
                                              .keys = 1,
                                              .reads = 0.4,
                                              .unknown = 0.4,
                                              .late = 0.05};
    struct generated_history h = generate_history(&options);
    uint32_t operation;
    assert_int_equal(check_generated_history(&h, &lin_register, QUICK_STEPS, &operation),
                     LIN_LEGAL);
    make_read_stale(&h);
    assert_int_equal(check_generated_history(&h, &lin_register, 8 * QUICK_STEPS, &operation),
                     LIN_ILLEGAL);
    generated_history_free(&h);
}

static void search_stops_at_step_limit(void **state)
{
    (void)state;
    const struct generator_options options = {.seed = 1,
                                              .clients = 50,
                                              .operations = 3750,
                                              .keys = 1,
                                              .values = 50,
                                              .reads = 0.4,
                                              .unknown = 0.2,
                                              .late = 0.01};
    struct generated_history generated = generate_history(&options);
    struct history *h = convert_history(&generated);
    const struct lin_limits few_steps = {.steps_max = 100000};
    const struct lin_limits little_memory = {.memory_max_bytes = 1 << 20};
    const struct lin_limits *limits[] = {&few_steps, &little_memory};
    for (int i = 0; i < 2; i++) {
        struct lin_verdict v;
        assert_int_equal(linearizable_check(h, &lin_register, limits[i], &v), ERR_OK);
        assert_int_equal(v.result, LIN_GAVE_UP);
        assert_true(v.explanation.size > 0);
        lin_verdict_close(&v);
    }
    history_free(h);
    generated_history_free(&generated);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(read_returns_completed_or_concurrent_write),
        cmocka_unit_test(stale_read_is_illegal),
        cmocka_unit_test(overwritten_value_cannot_reappear),
        cmocka_unit_test(reading_unwritten_value_is_illegal),
        cmocka_unit_test(lost_update_is_illegal),
        cmocka_unit_test(failed_operation_has_no_effect),
        cmocka_unit_test(failure_response_can_make_history_illegal),
        cmocka_unit_test(unknown_operation_takes_effect_at_most_once),
        cmocka_unit_test(unknown_write_can_enable_another),
        cmocka_unit_test(keys_are_independent),
        cmocka_unit_test(empty_value_equals_nil_only_in_kv_model),
        cmocka_unit_test(model_rejects_unsupported_operations),
        cmocka_unit_test(operation_returns_once),
        cmocka_unit_test(stale_register_read_is_found_among_fifty_clients),
        cmocka_unit_test(stale_kv_read_is_found_among_fifty_clients),
        cmocka_unit_test(checker_scales_to_thousands_of_unknown_operations),
        cmocka_unit_test(search_stops_at_step_limit),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
